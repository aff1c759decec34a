"""Adds the times that get no run to the list of undone work (undone.py)."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import Behind, Decision
from tocsin_node.core.model import (
    Job,
    Outcome,
    Period,
)
from tocsin_node.core.model.periods import single, span
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.ledger import BACKLOG, EXCLUDED
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import TIMES_MAX, Entry, Kind, outside

_EDIT = "edit"  # The ledger has "pause" for these times, as for those of `resume --skip`.
_REPLANNED = "replanned"  # The ledger has `BACKLOG` for these.
_RETIRED = "retired"  # The ledger has either of those.
_DISPLACED = "a definition that was rolled back lacked this time"
# The reasons of skipped times, by the ledger's reason. The ledger's other reasons add no entry.
_SKIPS = {
    "misfire": "missed, and dropped by the misfire policy",
    "overlap": "an earlier run was unfinished",
    "deadline": "the start deadline passed",
    _EDIT: "the job was edited while it was paused",
    _REPLANNED: "the schedule changed while these times waited for earlier runs",
    _RETIRED: "the job was removed before these times had runs",
}


def times_dropped(state: State, job: Job, decision: Decision, reason: str) -> None:
    """Lists the times before a decision's occurrence, which the ledger is about to drop."""
    if not _lists_skips(state, job, reason):
        _close_last(state, job.name, reason)
        return
    if decision.behind_count:
        times = Behind(decision.behind_from_ms, decision.behind_to_ms, decision.behind_count)
        add_times(state, job, times, reason)
    for times in decision.stretches:
        if not times.excluded:
            add_times(state, job, times, reason)


def job_edited(state: State, job: Job, decisions: Iterable[Decision]) -> None:
    """Lists the times of a pause or a backlog that an edit has skipped. Nobody chose that."""
    _list_passed_over(state, job, decisions, _EDIT if job.paused else _REPLANNED)


def job_retired(state: State, job: Job, decisions: Iterable[Decision]) -> None:
    """Likewise, for a job that a deploy removes."""
    _list_passed_over(state, job, decisions, _RETIRED)


def _list_passed_over(state: State, job: Job, decisions: Iterable[Decision], reason: str) -> None:
    if not (job.paused or job.has_backlog):
        return
    in_ledger = "" if job.paused else BACKLOG
    if job.next_time_ms is None or not _lists_skips(state, job, reason):
        return
    for decision in decisions:
        if decision.behind_outcome is not Outcome.SKIPPED or decision.behind_reason != in_ledger:
            continue
        # The decision includes the times that a calendar excludes. The job's next time is not one.
        first_ms, last_ms = max(decision.behind_from_ms, job.next_time_ms), decision.behind_to_ms
        if first_ms > last_ms:
            continue
        if job.template.exclusions:
            times = Behind(first_ms, last_ms, 1)
            add_times(state, job, times, reason, is_exact=first_ms == last_ms)
        else:
            add_times(state, job, Behind(first_ms, last_ms, decision.behind_count), reason)


def time_skipped(state: State, job: Job, time_ms: int, reason: str) -> None:
    if _lists_skips(state, job, reason):
        add_times(state, job, Behind(time_ms, time_ms, 1), reason)
    else:
        _close_last(state, job.name, reason)


def times_displaced(state: State, job: Job, times: Iterable[int]) -> None:
    """Lists times that a bad schedule lacked. Each gets an entry, as other times lie between."""
    stored = undone.all_entries(state, job.name)
    listed = {entry.place_ms for entry in stored if entry.is_displaced}
    entry = Entry(Kind.SKIPPED, None, state.time_ms, _DISPLACED, uid=job.uid, is_displaced=True)
    new = (replace(entry, period=single(each)) for each in times if each not in listed)
    undone.put(state, job.name, [*stored, *new])


def _close_last(state: State, job: str, reason: str) -> None:
    """Follows a skip that is not listed. The ledger may keep it in one range with listed ones."""
    if job not in state.undone or reason not in _SKIPS:
        return
    stored = undone.all_entries(state, job)
    last = stored[-1]
    if last.kind is Kind.SKIPPED and not last.is_closed:
        undone.put_changes(state, job, {len(stored) - 1: [replace(last, is_closed=True)]})


def _lists_skips(state: State, job: Job, reason: str) -> bool:
    is_listed = state.schema >= schemas.UNDONE_WORK and reason in _SKIPS
    return is_listed and not undone.is_latest_only(state, job)


def add_times(state: State, job: Job, times: Behind, reason: str, *, is_exact: bool = True) -> None:
    new = Entry(
        Kind.SKIPPED,
        span(times.from_ms, times.to_ms, times.count),
        state.time_ms,
        reason=_SKIPS[reason],
        uid=job.uid,
        quiet=undone.is_skip_quiet(state, job),
        is_exact=is_exact and times.count < TIMES_MAX,
    )
    stored = undone.all_entries(state, job.name)
    if stored and (both := _joined(state, job, stored[-1], new)) is not None:
        undone.put_changes(state, job.name, {len(stored) - 1: [both]})
    else:
        undone.add(state, job.name, new)


def _joined(state: State, job: Job, last: Entry, new: Entry) -> Entry | None:
    """One entry for two skips, if they are alike and the job had no other time between them."""
    left, right = last.period, new.period
    if left is None or right is None:
        return None
    total = left.count + right.count
    if total >= TIMES_MAX or replace(last, period=right, time_ms=new.time_ms) != new:
        return None
    if offboarding.precedes_handover(state, job.name, last.time_ms):
        return None
    if not _are_neighbours(state, job.name, left, right):
        return None
    return replace(new, period=span(left.from_ms, right.to_ms, total))


def _are_neighbours(state: State, job: str, left: Period, right: Period) -> bool:
    """Whether the ledger shows that only excluded times lie between two periods."""
    ledger = state.ledger[job]
    if not ledger.floor_ms <= left.to_ms < right.from_ms:
        return False
    # The only range that may reach between them is the one that records both.
    for later in ledger.ranges_after(left.to_ms, len(ledger.older) + 1):
        if left.to_ms < later.from_ms < right.from_ms and later.reason != EXCLUDED:
            return False
    own = ledger.range_at(left.to_ms)
    if own is None or left.to_ms < own.to_ms < right.to_ms:
        return False
    edges = state.dismissed.get(job, ())
    return bisect_right(edges, left.to_ms) == bisect_right(edges, right.from_ms)


def divide(state: State, job: str, times: Sequence[int], before_ms: int, after_ms: int) -> None:
    """Gives consecutive times that now have runs an entry of their own, with an exact count.

    An entry whose count is only a lower bound could not tell when its last time has succeeded.

    Args:
        before_ms, after_ms: the job's neighbouring times; 0 if there is none.
    """
    started = span(times[0], times[-1], len(times))
    index, changes = state.undone.index(job), dict[int, list[Entry]]()
    for at in index.near(started):
        entry = index.entries[at]
        if entry.lacks_run and not entry.is_exact and entry.touches(started):
            pieces = outside(entry, before_ms, after_ms or entry.bounds_ms[1] + 1)
            changes[at] = pieces + _counted_piece(entry, times)
    if any(new != [index.entries[at]] for at, new in changes.items()):
        undone.put_changes(state, job, changes)


def _counted_piece(entry: Entry, times: Sequence[int]) -> list[Entry]:
    own = list(filter(entry.has, times))
    if not own:
        return []
    return [replace(entry, period=span(own[0], own[-1], len(own)), settled=(), is_exact=True)]


def backfilled(state: State, job: str, times: Sequence[int]) -> None:
    """Calls `divide` for times that a backfill has just recorded as a range of the ledger."""
    if job not in state.undone:
        return
    before, after = [0], []
    for kept in state.ledger[job].ranges:
        if kept.reason == EXCLUDED:
            continue
        if kept.from_ms < times[0]:
            before.append(min(kept.to_ms, times[0] - 1))
        if kept.to_ms > times[-1]:
            after.append(max(kept.from_ms, times[-1] + 1))
    divide(state, job, times, max(before), min(after, default=0))
