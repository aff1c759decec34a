"""`tocsin job list`."""

from collections.abc import Sequence

import click

from tocsin._specs.times import shown_instant
from tocsin._urls import without_passwords
from tocsin.cli import _complete, _output, _problems
from tocsin.cli._json import as_json
from tocsin.cli._names import check_namespace
from tocsin.cli._options import (
    Settings,
    filter_option,
    global_options,
    partial_option,
    pass_settings,
    stale_option,
)
from tocsin.cli._output import Column
from tocsin.cli.job import undone
from tocsin.cli.job._summary import shown_labels, shown_next, shown_starts
from tocsin.types import Job
lazy from tocsin.client import Client

WATCH_EVERY_S = 2.0


@click.command("list")
@click.argument("namespace", default="", shell_complete=_complete.namespaces)
@filter_option("jobs", "label.team=pay problem=blocked result=FAILED paused=true")
@click.option(
    "--undone", "is_undone", is_flag=True, help="List the work that is still undone instead."
)
@click.option("--watch", is_flag=True, help="Refresh every two seconds until Ctrl-C.")
@stale_option
@partial_option
@global_options
@pass_settings
def list_(
    settings: Settings,
    /,
    *,
    namespace: str,
    filter_: str,
    is_undone: bool,
    watch: bool,
    stale: bool,
) -> None:
    """List the jobs in NAMESPACE (billing or billing/), or in all namespaces, sorted by name.

    NAMESPACE may also be one job, as billing/report, or as report if you see no such namespace.

    With --undone, it lists the runs and times that failed, are stuck, or were cancelled or skipped,
    until they succeed or are dismissed. Over 20 failures of a job appear as a count for each cause;
    -o wide lists each one.

    \b
    Examples:
      tocsin job list
      tocsin job list billing/ --filter 'label.team=pay'
      tocsin job list billing/ --undone
      tocsin job list --filter problem=blocked
      tocsin job list -o name | xargs -n1 tocsin job pause
      tocsin job list -o wide --local --watch
    """
    if is_undone and filter_:
        raise click.UsageError("--undone and --filter cannot be used together")
    with settings.client() as client:
        parent = namespace.removesuffix("/")
        if namespace and "/" not in namespace:
            parent = client._namespace_or_job(namespace, stale_ok=stale)

        def show_undone() -> None:
            rows = client.list_undone(
                parent if "/" in parent else f"{parent}/",
                group_above=undone.GROUP_ABOVE if settings.output == "table" else 0,
                stale_ok=stale,
            )
            if parent and "/" not in parent and not rows:
                check_namespace(client, parent, stale=stale)
            undone.show(settings, rows)

        def show_jobs() -> None:
            _show_jobs(settings, _jobs(client, parent, filter_, stale=stale))

        show = show_undone if is_undone else show_jobs
        if watch:
            _output.again(show, every_s=WATCH_EVERY_S)
        else:
            show()


def _jobs(client: Client, parent: str, terms: str, *, stale: bool) -> list[Job]:
    namespace, _, name = parent.partition("/")
    if name:
        client.get_job(parent, stale_ok=stale)
        terms = f"job={parent} {'' if terms.strip() == '*' else terms}"
    jobs = list(client.list_jobs(parent=namespace, filter=terms, stale_ok=stale))
    if namespace and not jobs:
        check_namespace(client, namespace, stale=stale)
    return jobs


def _show_jobs(settings: Settings, jobs: Sequence[Job]) -> None:
    later = Column[Job]("LATER", lambda job: str(job.deferred_run_count), right=True)
    problems = Column[Job]("PROBLEMS", lambda job: _problems.summary(job) or "-")
    success = Column[Job]("LAST SUCCESS", lambda job: shown_instant(job.last_success_time))
    _output.show_list(
        settings,
        jobs,
        [
            Column("JOB", lambda job: job.name),
            Column("SCHEDULE", shown_starts),
            Column("RESULT", lambda job: job.last_run_state or "-"),
            *([problems] if any(map(_problems.summary, jobs)) else []),
            Column("LAST RUN", lambda job: shown_instant(job.last_run_time)),
            Column("NEXT", shown_next),
            Column("ACTIVE", lambda job: str(job.active_run_count), right=True),
            *([later] if any(job.deferred_run_count for job in jobs) else []),
            Column("HANDLER", lambda job: job.handler),
            Column("QUEUE", lambda job: job.queue),
            *([success] if any(job.last_success_time for job in jobs) else []),
            Column("PRIORITY", lambda job: str(job.priority), right=True, wide=True),
            Column("OVERLAP", lambda job: job.overlap_policy.lower(), wide=True),
            Column("LABELS", shown_labels, wide=True),
            Column("UPDATED", lambda job: shown_instant(job.update_time), wide=True),
            Column("DESCRIPTION", _description, wide=True),
        ],
        to_json=as_json,
        name=lambda job: job.name,
        empty="no jobs",
        spare=("QUEUE", "HANDLER", "ACTIVE", "LAST RUN", "LAST SUCCESS"),
    )
    if settings.output in ("table", "wide"):
        _problems.note(jobs)


def _description(job: Job) -> str:
    return without_passwords(job.description).strip() or "-"
