"""Names the waiting runs of changed and removed jobs, in the output of a deploy or a resume."""

from collections.abc import Iterable, Iterator
from itertools import islice

from tocsin._transport import partial
from tocsin.errors import ApiError
from tocsin.types import Job, QueueKind, ReconciledJob, Reconciliation
lazy from tocsin.client import Client

JOBS_SHOWN = 20
RUNS_SHOWN = 3
# A queue's resume examines this many of its jobs, and of their namespaces.
QUEUE_JOBS_MAX = 1_000
NAMESPACES_MAX = 20


def removal_warnings(client: Client, removed: Iterable[str]) -> Iterator[str]:
    """Names the step for the waiting runs of jobs that were removed during a pause, and stay."""
    by_namespace: dict[str, set[str]] = {}
    for name in removed:
        by_namespace.setdefault(name.partition("/")[0], set()).add(name)
    for namespace, jobs in by_namespace.items():
        found = [each for each in _survey(client, namespace).jobs if each.removed]
        found = [each for each in found if each.job in jobs]
        step = f"run: tocsin job reconcile {namespace}/"
        if names := [each.job for each in found if not each.job_held]:
            problem = "removed, but waiting runs would still start; before you resume"
            yield f"{_some(names, len(names))}: {problem}, {step}"
        if names := [each.job for each in found if each.job_held and each.changed_count]:
            problem = "removed, with scheduled runs that wait and are listed; to cancel them"
            yield f"{_some(names, len(names))}: {problem}, {step}"


def job_resume_warnings(client: Client, job: Job) -> list[str]:
    """Call it before the resume, which lets the runs start."""
    if not (job.held and job.active_run_count):
        return []
    return [_starting(each) for each in _survey(client, job.name).jobs]


def resume_warnings(client: Client, name: str, kind: QueueKind) -> list[str]:
    """The same for a namespace or a queue."""
    if not is_paused(client, name, kind):
        return []
    if kind is QueueKind.NAMESPACE:
        return _of_namespace(name, _survey(client, name))
    try:
        with partial.collecting(None):
            jobs = islice(client.list_jobs(filter=f"queue={name}"), QUEUE_JOBS_MAX)
            busy = {job.name for job in jobs if job.active_run_count}
    except ApiError:
        return []
    warnings = []
    for namespace in sorted({job.partition("/")[0] for job in busy})[:NAMESPACES_MAX]:
        own = tuple(each for each in _survey(client, namespace).jobs if each.job in busy)
        warnings += _of_namespace(namespace, Reconciliation(jobs=own, job_count=len(own)))
    return warnings


def _of_namespace(namespace: str, found: Reconciliation) -> list[str]:
    shown = sorted(found.jobs, key=lambda each: each.job_held)[:JOBS_SHOWN]
    lines = [f"{each.job}: {_held(each) if each.job_held else _starting(each)}" for each in shown]
    if more := found.job_count - len(shown):
        lines.append(f"and {more:,} more jobs")
    if not all(each.job_held for each in shown):
        lines.append(
            f"to update or cancel those that still wait: tocsin job reconcile {namespace}/"
        )
    return lines


def _starting(job: ReconciledJob) -> str:
    if not (job.changed_count or job.held_count or job.row_count):
        return "the times that its earlier schedule lacked are not listed, and will not run"
    if not (job.changed_count or job.held_count):
        return "its undone work has times that its schedule lacks, and a repair will run them"
    how = "although the job was removed" if job.removed else "as an earlier deploy left them"
    return f"{_runs(job)} will execute {how}"


def _held(job: ReconciledJob) -> str:
    return f"stays paused, with {_runs(job)}"


def _runs(job: ReconciledJob) -> str:
    count = job.changed_count + job.held_count
    names = [name.rpartition("/")[2] for name in (*job.changed, *job.held)]
    return f"{count:,} {'run' if count == 1 else 'runs'} ({_some(names, count)})"


def _some(names: list[str], count: int) -> str:
    return ", ".join(names[:RUNS_SHOWN]) + (", ..." if count > RUNS_SHOWN else "")


def _survey(client: Client, parent: str) -> Reconciliation:
    """A failed survey never refuses the command."""
    try:
        return client.reconcile_runs(parent, validate_only=True)
    except ApiError:
        return Reconciliation()


def is_paused(client: Client, name: str, kind: QueueKind) -> bool:
    try:
        return client.get_queue(name, kind).paused
    except ApiError:
        return False
