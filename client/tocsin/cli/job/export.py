"""`tocsin job export`: prints stored jobs as job files."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any

import click

from tocsin._owner_labels import from_file
from tocsin._specs.job_words import document_of, dumped, name_for_defaults
from tocsin._specs.times import show_local
from tocsin.cli import _complete, _output
from tocsin.cli._names import check_namespace
from tocsin.cli._options import (
    Settings,
    cluster_options,
    filter_option,
    pass_settings,
)
from tocsin.cli.job.history import as_of_option, jobs_as_of
from tocsin.errors import NotAllowed
from tocsin.types import Job
lazy from tocsin.client import Client


@click.command()
@click.argument("names", nargs=-1, metavar="[JOB...]", shell_complete=_complete.jobs)
@filter_option("jobs", "label.team=pay")
@click.option("--full", is_flag=True, help="Include values that equal the cluster's defaults.")
@as_of_option
@cluster_options
@pass_settings
def export(
    settings: Settings, /, *, names: Sequence[str], filter_: str, full: bool, as_of: datetime | None
) -> None:
    """Print jobs as YAML documents for `tocsin job apply`.

    NAMESPACE/ selects a whole namespace. Without names, all jobs are exported. Applying the output
    to the same cluster changes nothing. Use --full if the target cluster may have different
    defaults. With -o json, the output is one array.

    \b
    Examples:
      tocsin job export hello
      tocsin job export billing/ --full > billing.yaml
      tocsin job export --filter label.team=pay | tocsin job diff -f -
    """
    if as_of and (filter_ or not names):
        raise click.UsageError("--as-of needs a JOB or NAMESPACE/, and takes no --filter")
    show_local(False)
    with settings.client() as client:
        jobs = jobs_as_of(client, names, as_of) if as_of else _named(client, names, filter_)
        if settings.output == "name":
            for job in jobs:
                click.echo(job.name)
            return
        for job in jobs:
            require_payload(job)  # before any output
        documents = _documents(client, jobs, full=full)
        if settings.output == "json":
            _output.echo_json(list(documents), indent=2)
            return
        texts = []
        try:
            for document in documents:
                texts.append(dumped(document))
        finally:  # An error for one job does not hide those before it.
            _output.echo_yaml_documents(texts, start="---\n" if len(jobs) > 1 else "")
    if not jobs:
        _output.note("no jobs")


def require_payload(job: Job) -> None:
    """Refuses a viewer's copy of a job: applying it would erase the payload."""
    if job.payload_hidden:
        role = f"operator:{job.name.partition('/')[0]}"
        raise NotAllowed(
            f"reading the payload of {job.name} needs the role {role}", reason="PERMISSION_DENIED"
        )


def exported(client: Client, job: Job, *, full: bool) -> Mapping[str, Any]:
    """The job as a document; without `full`, defaults are omitted."""
    require_payload(job)
    return next(_documents(client, [job], full=full))


def _documents(client: Client, jobs: Iterable[Job], *, full: bool) -> Iterator[Mapping[str, Any]]:
    defaults: dict[tuple[str, ...], Job | None] = {}
    for job in jobs:
        scope = (job.name.partition("/")[0], job.handler, job.queue, repr(job.notify))
        try:
            if scope not in defaults:
                defaults[scope] = None if full else _defaults(client, job)
            yield document_of(job, defaults[scope])
        except ValueError as error:
            raise click.ClickException(str(error)) from error


def _named(client: Client, names: Sequence[str], filter_: str) -> list[Job]:
    if not names:
        return list(client.list_jobs(filter=filter_))
    found: dict[str, Job] = {}
    for name in names:
        if name.endswith("/"):
            namespace = name.removesuffix("/")
            jobs = list(client.list_jobs(namespace, filter_))
            if not jobs and not filter_:
                check_namespace(client, namespace)
        elif filter_:
            raise click.UsageError(
                "--filter cannot be used with a job name; give NAMESPACE/ or no name"
            )
        else:
            jobs = [client.get_job(name)]
        found.update((job.name, job) for job in jobs)
    return list(found.values())


def _defaults(client: Client, job: Job) -> Job | None:
    """The cluster's defaults for this job; None if the caller is no editor and cannot ask."""
    try:
        # The namespace may have no grant for the default queue, and subscriptions have their own
        # default overlap policy.
        name = name_for_defaults(job.name)
        minimal = Job(name=name, handler=job.handler, queue=job.queue, notify=job.notify)
        defaults = client.apply_job(from_file(minimal), validate_only=True).job
        return replace(defaults, queue="default", notify=None)
    except NotAllowed:
        return None
