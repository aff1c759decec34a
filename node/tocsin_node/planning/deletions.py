"""What a job's latest deletion means for a job of its name that is created again."""

from math import lcm

from msgspec.structs import replace

from tocsin_node.core.model import Job, JobSpec, ScheduleKind
from tocsin_node.core.rules.definitions import erasing, retiring
from tocsin_node.core.store.removed import Removed
from tocsin_node.core.store.state import State

DELETED = "deleted"  # stands in for the ledger's reason, for a time in a gap


def latest(state: State, name: str) -> Removed | None:
    """The record of a job's latest deletion, unless that job was an earlier team's."""
    # Before schema 11, only a deletion that kept its archived runs left a record.
    kept = [each for each in state.removed.of(name) if not each.is_lost]
    records = (*state.deleted_schedules.of(name), *kept[-1:])
    found = max(records, key=lambda each: each.time_ms, default=None)
    return None if found is None or state.access.is_earlier(name, found.time_ms) else found


def with_gap(state: State, name: str) -> Removed | None:
    """Like `latest`, if the job would have run had it not been deleted."""
    found = latest(state, name)
    return None if found is None or found.was_paused or found.was_finished else found


def of_retired(state: State, job: Job) -> Removed | None:
    """Like `with_gap`, for a job that is retired. Its times have stopped as if it was deleted."""
    if not retiring.leaves_gap(state, job, job.template):
        return None
    retired_ms = state.pauses[job.name].retired_ms
    is_replanned = job.mark_time_ms > retired_ms  # Its next time is then after the gap.
    record = Removed(job.name, job.uid, retired_ms, 0 if is_replanned else job.next_time_ms or 0)
    record = replace(record, awaited=state.pauses[job.name].awaited)
    record = erasing.with_status(state, job, record)
    return None if record.was_finished else record


def before_return(state: State, name: str) -> Removed | None:
    """The removal that begins the gap of a job which is about to be created or resumed."""
    job = state.job(name)
    return with_gap(state, name) if job is None else of_retired(state, job)


def continued(state: State, name: str, spec: JobSpec) -> Removed | None:
    """The job that a deploy removed, if a new one has its name and schedule and so continues it."""
    found = latest(state, name)
    if found is None or found.schedule_digest != retiring.schedule_digest(spec):
        return None
    return found


def anchor_ms(earlier: Removed | None, spec: JobSpec, now_ms: int) -> int:
    """The latest anchor that keeps a continued job's intervals in phase; 0 if none is needed."""
    intervals = [
        each.every_ms for each in spec.schedules if each.every_ms and not each.start_time_ms
    ]
    if earlier is None or not earlier.anchor_time_ms or not intervals:
        return 0
    return now_ms - max(0, now_ms - earlier.anchor_time_ms) % lcm(*intervals)


def undecided(state: State, name: str, spec: JobSpec) -> JobSpec:
    """A new job's definition, without the `at` times that the job which it continues has had."""
    if (earlier := continued(state, name, spec)) is None:
        return spec
    schedules = (
        each
        for each in spec.schedules
        if each.kind is not ScheduleKind.AT or each.at_time_ms > earlier.mark_time_ms
    )
    return replace(spec, schedules=tuple(schedules))


def gap_after_ms(deletion: Removed) -> int:
    """The instant after which a scheduled job's gap begins. A prune may have paused it earlier."""
    after_ms = deletion.next_time_ms - 1 if deletion.next_time_ms else deletion.time_ms
    if deletion.dated is None:
        return after_ms
    # It may return with an earlier hour, and then owes that day too.
    return min(after_ms, deletion.removal_time_ms or deletion.time_ms)


def gap_until_ms(state: State, job: Job) -> int:
    # A restored job has its earlier anchor, and its ledger begins when it returned.
    return min(job.create_time_ms, max(job.anchor_time_ms, state.ledger[job.name].floor_ms))
