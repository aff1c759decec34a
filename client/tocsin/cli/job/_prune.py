"""`tocsin job apply --prune`: deletes the jobs in a scope that the files do not define."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from tocsin._specs.job_documents import Document, comes_after
from tocsin._specs.job_owners import is_paused_by_a_person, kept_line
from tocsin.cli import _output, _plan
from tocsin.cli._files import BadInput
from tocsin.cli._progress import Progress
from tocsin.errors import Conflict, FailedPrecondition, NotAllowed, NotFound
from tocsin.types import Job, JobResult

if TYPE_CHECKING:
    from tocsin.client import Client


def plan(
    client: Client, documents: Sequence[Document], namespace: str, labels: Mapping[str, str]
) -> list[Job]:
    """Returns the jobs to delete. Raises BadInput if a remaining job runs after one of them."""
    defined = {document.name: document.job for document in documents}
    stored = {job.name: job for job in client.list_jobs(namespace)}
    obsolete = {
        name: job
        for name, job in stored.items()
        if name not in defined and labels.items() <= job.labels.items()
    }
    for name, job in (stored | defined).items():
        for other in comes_after(job):
            if other in obsolete and name not in obsolete:
                raise BadInput(
                    f"--prune would delete {other}, but {name} runs after it; "
                    f"define {other} in the files, or remove the dependency"
                )
    for job in list(filter(is_paused_by_a_person, obsolete.values())):
        _output.note(f"warning: {kept_line(obsolete.pop(job.name))}")
    for name in obsolete:
        # Another team's job must not block this team's deployment.
        with contextlib.suppress(NotFound):
            for other in client.dependants_of(name):
                if other not in stored:
                    _output.note(f"warning: --prune deletes {name}, but {other} runs after it")
    return list(obsolete.values())


def confirm(obsolete: Sequence[Job], results: Sequence[JobResult], *, yes: bool) -> None:
    """Prints the plan, and ends the command unless the user accepts it."""
    steps = [
        f"{'create' if result.created else 'update'} {result.name}"
        for result in results
        if result.created or result.changed
    ]
    _plan.review([*steps, *(f"delete {job.name}" for job in obsolete)], yes=yes, required=True)


def delete(client: Client, obsolete: Sequence[Job], *, dry_run: bool) -> list[JobResult]:
    """Deletes each job, unless it has unfinished runs or has changed since the plan."""
    results = []
    progress = Progress("pruned", len(obsolete))
    for job in obsolete:
        reason = message = ""
        try:
            if not dry_run:
                client.delete_job(job.name, etag=job.etag)
        except NotFound:
            pass  # Someone else deleted it.
        except (Conflict, FailedPrecondition, NotAllowed) as error:
            reason, message = error.reason or "REFUSED", str(error)
            _output.note(f"error: {job.name} was not deleted: {message}")
        results.append(
            JobResult(
                name=job.name, reason=reason, message=message, created=False, changed=not reason
            )
        )
        progress.advance()
    return results
