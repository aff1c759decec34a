"""Summarizes undone work by job, for ListStalls: as a whole, or in the kinds that 0.8.0 had."""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterator
from datetime import UTC
from itertools import islice

from tocsin import _advice, _failed_runs
from tocsin.v1 import job_pb2
from tocsin_node.core.model import Job
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.rules.undone_work.undone import ENTRIES_MAX
from tocsin_node.core.store.state import State
from tocsin_node.planning import advice, undone
from tocsin_node.planning.needs import time_text
from tocsin_node.planning.undone import Row
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service._convert import put_time
from tocsin_node.service.access import hidden_work
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.access.earlier import hides_failed_runs
from tocsin_node.service.job_scope import JobScope
from tocsin_node.service.problems.groups import GROUPS_SHOWN, Group, order
from tocsin_node.service.problems.undone import candidates

SAMPLE_MAX = 20  # failed triggered runs of a job that its advice is based on

# By kind, the message and the fix for a caller who may see counts but no job names.
_UNNAMED = {
    "undone": ("jobs have undone work", "tocsin job list --undone"),
    "undone_earlier": ("jobs have failures from before the upgrade", "tocsin job list --undone"),
    "unrepaired": ("pipelines have unrepaired times", "tocsin job list --filter unrepaired=true"),
    "failed_runs": ("triggered runs are still failed", "tocsin job list --filter failed_runs=true"),
    "dropped_runs": (
        "failed triggered runs were dropped",
        "tocsin job list --filter dropped_runs=true",
    ),
}


async def scan(
    state: State, now_ms: int, scope: JobScope, pace: TimeSlice, *, as_list: bool
) -> job_pb2.ListStallsResponse:
    response, groups, unnamed = job_pb2.ListStallsResponse(), list[Group](), dict[str, Group]()
    caller = scope.caller
    for name in await candidates(state, scope, pace):
        await pace.pause_if_expired()
        job = state.job(name)
        if job is None:
            continue
        if as_list:
            hidden = hidden_work.Hidden()
            await pace.run(hidden.count(state, job, caller))
            stalls = [*_of_list(state, job, caller, hidden), *_of_hidden(job, hidden)]
        else:
            stalls = [*_of_job(state, job), *await _still_failed(state, name, caller, pace)]
        response.job_count += bool(stalls)
        for stall in stalls:
            if caller.sees(name):
                insort(groups, Group(stall=stall, job_count=1, jobs=[name]), key=order)
                del groups[GROUPS_SHOWN:]
            else:
                message, fix = _UNNAMED[stall.kind]
                empty = Group(stall=job_pb2.Stall(kind=stall.kind, message=message, fix=fix))
                group = unnamed.setdefault(stall.kind, empty)
                group.job_count += 1
                group.stall.run_count += stall.run_count
    response.groups.extend(sorted([*groups, *unnamed.values()], key=order)[:GROUPS_SHOWN])
    put_time(response.scan_time, now_ms)
    return response


def _of_hidden(job: Job, hidden: hidden_work.Hidden) -> Iterator[job_pb2.Stall]:
    if hidden.loud:
        message = hidden_work.message(job.name, hidden.loud)
        yield job_pb2.Stall(kind="undone", subject=job.name, message=message, fix=hidden_work.FIX)


def _of_list(
    state: State, job: Job, caller: Caller, hidden: hidden_work.Hidden
) -> Iterator[job_pb2.Stall]:
    total = undone.counts(state, job)
    counts = undone.Counts(max(0, total.loud - hidden.loud), max(0, total.quiet - hidden.quiet))
    if not (counts.loud or counts.quiet):
        return
    rows = (row for row in undone.rows(state, job) if not hidden_work.is_hidden(state, row, caller))
    sample = list(islice(rows, ENTRIES_MAX + SAMPLE_MAX))
    loud = [row for row in sample if not row.quiet]
    if counts.loud and (loud or len(sample) >= SAMPLE_MAX):
        items = _advice.counted(counts.loud, "item")
        stall = job_pb2.Stall(
            kind="undone",
            subject=job.name,
            message=f"job {job.name} has {items} of undone work",
            fix=_fix(state, job, loud),
            run_count=counts.loud,
        )
        put_time(stall.since_time, min((row.time_ms for row in loud), default=None))
        yield stall
    if earlier := [row for row in sample if row.is_earlier]:
        count = sum(row.count for row in earlier)
        failures = _advice.counted(count, "failure")
        yield job_pb2.Stall(
            kind="undone_earlier",
            subject=job.name,
            message=f"job {job.name} has {failures} from before the upgrade",
            fix=_fix(state, job, earlier),
            run_count=count,
        )


def _fix(state: State, job: Job, rows: list[Row]) -> str:
    """The advice for a job's only row. Several can need different advice, which the list has."""
    if len(rows) == 1:
        return str(advice.for_row(state, rows[0]))
    fixes = [str(advice.for_row(state, row)) for row in rows[:SAMPLE_MAX] if not row.is_earlier]
    repairs = [fix for fix in fixes if _advice.is_repair(job.name, fix)]
    return _advice.repair_of_all(job.name, repairs) if repairs else _advice.listing(job.name)


async def _still_failed(
    state: State, job: str, caller: Caller, pace: TimeSlice
) -> list[job_pb2.Stall]:
    count = failed_runs.count(state, job)
    if not count:
        return []
    stall = job_pb2.Stall(kind="failed_runs", subject=job)
    put_time(stall.since_time, failed_runs.first_end_ms(state, job))
    is_outdated = failed_runs.are_outdated(state, state.jobs[job])
    async for hidden in pace.parts(hides_failed_runs(state, job, caller)):
        count -= sum(hidden)
    stall.run_count = count
    stall.message = f"job {job} has {_failed_runs.counted(count)} still failed"
    stall.fix = _failed_runs.retry_command(
        job, stall.since_time.ToDatetime(UTC), current=is_outdated
    )
    return [stall] if count > 0 else []


def _of_job(state: State, job: Job) -> Iterator[job_pb2.Stall]:
    if (times := unrepaired.of(state, job)) is not None:
        first, last, count = time_text(times.first_ms), time_text(times.last_ms), times.time_count
        which = f"time: {first}" if count == 1 else f"times, from {first} to {last}"
        stall = job_pb2.Stall(
            kind="unrepaired",
            subject=job.name,
            message=f"job {job.name} has {count} unrepaired {which}",
            fix=f"tocsin job repair {job.name} --from {first} --to {last}",
            run_count=count,
            repairs_failure=True,
        )
        put_time(stall.repair_from_time, times.first_ms)
        put_time(stall.repair_to_time, times.last_ms)
        yield stall
    if (dropped := state.dropped_runs.get(job.name)) is not None:
        runs = f"{dropped.count} failed triggered run{'s' * (dropped.count != 1)}"
        stall = job_pb2.Stall(
            kind="dropped_runs",
            subject=job.name,
            message=f"job {job.name} lost {runs} to the limits on history",
            fix=f"trigger that work again if it is needed, then: tocsin job dismiss {job.name}",
            run_count=dropped.count,
        )
        put_time(stall.since_time, dropped.time_ms)
        yield stall
