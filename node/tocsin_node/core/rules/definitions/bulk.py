"""Bulk operations: changes to many jobs or runs, applied in bounded log entries.

Each has a record with its subject, start time and progress, so a new leader can continue it. The
leader finds the affected jobs (leader/bulk.py) and proposes one step at a time. To "replan" a job
is to compute its next occurrence again, for example with a changed calendar. An operation "holds"
each affected job that it has not replanned yet: until then, the job may neither fire nor be edited.
Stored names and error messages call these operations "wide changes".

To add a kind:

1. Add it to `WideKind`, with a command whose rule calls `begin`. The `subject` says what it
   concerns, such as a tzdata release.

2. If jobs must not fire before it reaches them, add a function to `_HOLDS` that tests whether a job
   still waits. The step must make it false, for example by giving the job a new version. Operations
   apply to a job in order of id. If the leader needs to fire or edit a job that still waits, it
   applies that job's step early.

3. In leader/bulk.py, list the affected names in order, and build the command for one step. Its rule
   calls `count` for each finished item.
"""

from collections.abc import Callable

from msgspec.structs import replace

from tocsin_node.core.command import AdvanceWide, EndWide
from tocsin_node.core.model import BulkOperation, Job, ScheduleKind, WideKind
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.store.state import State

ENDED_MAX = 100  # how many ended bulk operations are kept for status queries


def begin(
    state: State, kind: WideKind, subject: str, *, total: int, walk: bool = False
) -> BulkOperation:
    """Stores and returns the record of a new bulk operation.

    The operation's id is the log index, so a log entry can begin only one. `settle_until_ms` says
    which occurrences of the affected jobs are still decided without the change.

    Args:
        total: how many jobs or runs it will process. If 0, it ends at once, unless `walk` is set.
        walk: `total` may be too low, so the leader must search for affected jobs even if it is 0.
    """
    ended_ms = None if total or walk else state.time_ms
    change = BulkOperation(
        state.index, kind, subject, state.time_ms, total=total, end_time_ms=ended_ms
    )
    state.put_wide(change)
    _forget(state)
    return change


def holding(state: State, job: Job) -> BulkOperation | None:
    """The oldest active bulk operation that has yet to update a job's schedule, if any."""
    for change in state.wide_active.values():
        holds = _HOLDS.get(change.kind)
        if holds is not None and holds(state, change, job):
            return change
    return None


def going_on(state: State, kind: WideKind, subject: str) -> BulkOperation | None:
    """The active operation with this kind and subject, if any."""
    for change in state.wide_active.values():
        if (change.kind, change.subject) == (kind, subject):
            return change
    return None


def latest(state: State, kind: WideKind, subject: str) -> BulkOperation | None:
    """The newest operation with this kind and subject, active or ended."""
    for change in reversed(state.wide.values()):
        if (change.kind, change.subject) == (kind, subject):
            return change
    return None


def settle_until_ms(change: BulkOperation, job: Job) -> int:
    """The time up to which a job's occurrences are decided as if `change` had not happened.

    That is when the operation began, or the job's mark if that is later. For a tzdata update it is
    always the mark, because new time zone rules apply to every undecided time.
    """
    if change.kind is WideKind.TZDATA:
        return job.mark_time_ms
    return max(change.time_ms, job.mark_time_ms)


def calendars_after(state: State, change: BulkOperation, job: Job) -> tuple[int, ...]:
    """The calendar versions that a job will use after bulk operation `change` has updated it."""
    if change.kind is WideKind.TZDATA:
        return tuple(
            change.id if state.calendars[name].version == change.id else version
            for name, version in zip(job.template.exclusions, job.template.calendars, strict=True)
        )
    return tuple(
        change.id if name == change.subject else version
        for name, version in zip(job.template.exclusions, job.template.calendars, strict=True)
    )


def count(state: State, id_: int) -> None:
    """Counts one more finished job or run of an operation."""
    change = state.wide_active.get(id_)
    if change is not None:
        state.put_wide(replace(change, done=change.done + 1))


def advance(state: State, command: AdvanceWide) -> Result:
    change = state.wide_active.get(command.change)
    if change is None:
        return _over(command.change)
    # Never move the cursor back: the command may be a repeat, or come from an earlier leader.
    if command.cursor > change.cursor:
        state.put_wide(replace(change, cursor=command.cursor))
    return Applied()


def end(state: State, command: EndWide) -> Result:
    change = state.wide_active.get(command.change)
    if change is None:
        return _over(command.change)
    state.put_wide(replace(change, end_time_ms=state.time_ms))
    _forget(state)
    return Applied()


def _forget(state: State) -> None:
    ended = [id_ for id_, change in state.wide.items() if change.end_time_ms is not None]
    for id_ in ended[: max(0, len(ended) - ENDED_MAX)]:
        state.drop_wide(id_)


def _over(id_: int) -> Rejected:
    return Rejected(Reason.STALE_PLAN, f"wide change {id_} has ended")


def _calendar_holds(state: State, change: BulkOperation, job: Job) -> bool:
    """Whether a job still uses an older version of the calendar that `change` is about.

    Versions can be compared with `change.id`, because a changed calendar's version is the id of the
    operation that replans its jobs.
    """
    spec = job.template
    if change.subject not in spec.exclusions or job.deleted:
        return False
    return spec.calendars[spec.exclusions.index(change.subject)] < change.id


def _tzdata_holds(state: State, change: BulkOperation, job: Job) -> bool:
    if job.deleted:
        return False
    spec, release = job.template, change.subject
    for schedule in spec.schedules:
        is_cron = schedule.kind is ScheduleKind.CRON
        if is_cron and schedule.rules != release == state.zones.get(schedule.time_zone):
            return True
    for name, version in zip(spec.exclusions, spec.calendars, strict=True):
        if version < change.id and state.calendars[name].version == change.id:
            return True
    return False


_HOLDS: dict[WideKind, Callable[[State, BulkOperation, Job], bool]] = {
    WideKind.CALENDAR: _calendar_holds,
    WideKind.TZDATA: _tzdata_holds,
}
