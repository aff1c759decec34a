"""Warns when job files replace jobs that came from elsewhere."""

from collections.abc import Iterable, Sequence
from contextlib import suppress

from tocsin._deploy.owners import edit_warnings
from tocsin._imports import kubernetes_origin
from tocsin._imports.report import LABEL as IMPORT_LABEL
from tocsin._owner_labels import APP_LABEL
from tocsin._specs.job_documents import Document
from tocsin.errors import NotFound, TocsinError
from tocsin.types import Applied, Job
lazy from tocsin.client import Client


def replaced_by_imports(client: Client, answers: Iterable[Applied]) -> list[str]:
    """A warning for each imported job that has the name of a stored job from elsewhere."""
    warnings = []
    for answer in answers:
        name, source = answer.job.name, answer.job.labels.get(IMPORT_LABEL)
        if source and answer.changed and not answer.created:
            with suppress(NotFound):  # deleted since it was validated
                if client.get_job(name).labels.get(IMPORT_LABEL) != source:
                    warnings.append(
                        f"the stored job {name} was not imported from {source}, and this file "
                        "replaces it; to keep both, import with --prefix"
                    )
    return warnings


def of_cron_jobs(
    client: Client, documents: Sequence[Document], pruned: Sequence[Job] = ()
) -> list[str]:
    """A warning for each CronJob with two jobs, and each job that changes its CronJob."""
    if not any(kubernetes_origin.origin_of(document.job) for document in documents):
        return []
    warnings: list[str] = []
    stored: dict[str, Job] = {}
    try:
        imported = client.list_jobs(filter=f"label.{IMPORT_LABEL}={kubernetes_origin.SOURCE}")
        stored = {job.name: job for job in imported}
    except TocsinError as error:
        warnings.append(f"could not look for other jobs of the same CronJobs: {error}")
    for job in pruned:
        stored.pop(job.name, None)
    warnings += kubernetes_origin.conflicts({each.name: each.job for each in documents}, stored)
    return warnings


def owned_by_code(client: Client, answers: Iterable[Applied]) -> list[str]:
    """A warning for each changed job that an application declares."""
    warnings: list[str] = []
    for answer in answers:
        # Other jobs are not read, to save calls: a declared handler is APP.FUNCTION by default.
        if answer.changed and (APP_LABEL in answer.job.labels or "." in answer.job.handler):
            with suppress(NotFound):  # deleted since it was validated
                warnings += edit_warnings(client.get_job(answer.job.name), answer.job)
    return warnings
