"""The times that never ran because their job was deleted, and then created again.

They are in no ledger, so only `backfill --again` runs them. A time leaves the gap once it has a run
or a result. Only a job's latest deletion is known, because its results are deleted with it.
"""

import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from tocsin_node.core.command import Decision
from tocsin_node.core.model import (
    SECOND_MS,
    Condition,
    Job,
    JobSpec,
    Run,
    ScheduleKind,
    namespace_of,
)
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store import after_results
from tocsin_node.core.store.removed import Removed
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind
from tocsin_node.planning import advice, deletions, windows
from tocsin_node.planning.needs import time_text
from tocsin_node.planning.timeline import skipping_calendars
from tocsin_node.schedule import BadSchedule, Exclusion, Timetable

COUNTED_MAX = 200  # times of one stretch
STRETCHES_MAX = 3  # that one answer names for a job
UPSTREAM_MAX = 20  # jobs that are followed to the schedule that starts an `after` job
_END_MS = 2**53
FINISHED = (
    "a job of this name had finished its work when it was deleted at {time}; the new job starts "
    "afresh, so leave it out or create it paused if that work must not run again"
)


class Stretch(NamedTuple):
    """Consecutive times that never ran. Both ends are inclusive."""

    first_ms: int
    last_ms: int
    size: int
    is_exact: bool  # otherwise there are more than `size`


class Report(NamedTuple):
    time_count: int = 0  # a lower bound if a note says so
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Gap:
    """The times of a timetable in (after_ms, until_ms], without those that have run since.

    Attributes:
        source: the job whose backfill runs them, or "" if none can.
        filled: sorted intervals of times that have a run or result, both ends inclusive.
        is_restored: the job came back from a backup, with the anchor of the deleted one.
        is_removed: a deploy has removed the job again, so its definition should not run.
        created: some jobs that the deleting deploy created, which may have done the work.
        listed: the intervals that are on the list of undone work, so that a repair runs them.
        rivals: like `created`, for all of the job's gaps on that list.
        upstream: for an `after` job, the job from which it inherits the times.
    """

    job: str
    source: str
    after_ms: int
    until_ms: int
    table: Timetable
    exclusion: Exclusion | None
    filled: Sequence[tuple[int, int]]
    is_restored: bool = False
    is_removed: bool = False
    created: tuple[str, ...] = ()
    listed: tuple[tuple[int, int], ...] = ()
    rivals: tuple[str, ...] = ()
    upstream: str = ""

    def has(self, upstream_run: Run) -> bool:
        """Whether all the times of a run are among these."""
        period = upstream_run.origin.period
        if period is None or upstream_run.job != self.upstream:
            return False
        if period.from_ms <= self.after_ms or period.to_ms > self.until_ms:
            return False
        return not any(a <= period.to_ms and period.from_ms <= b for a, b in self.filled)

    def without(self, entries: Iterable[Entry]) -> Gap:
        """Leaves out the times that have the row of an upstream run."""
        own = [entry for entry in entries if entry.run and entry.upstream_job == self.upstream]
        return dataclasses.replace(self, filled=sorted([*self.filled, *_intervals(own)]))

    def stretches(self, first_ms: int = 0, last_ms: int = _END_MS) -> Iterator[Stretch]:
        after_ms, until_ms = max(self.after_ms, first_ms - 1), min(self.until_ms, last_ms)
        for from_ms, to_ms in (*self.filled, (_END_MS, _END_MS)):
            if after_ms >= until_ms:
                return
            if to_ms <= after_ms:
                continue
            if (stretch := self._stretch(after_ms, min(from_ms - 1, until_ms))) is not None:
                yield stretch
            after_ms = to_ms

    def report(self, first_ms: int = 0, last_ms: int = _END_MS) -> Report:
        found = list(islice(self.stretches(first_ms, last_ms), STRETCHES_MAX + 1))
        notes = [self._note(each) for each in found[:STRETCHES_MAX]]
        if len(found) > STRETCHES_MAX:
            notes.append(f"further times from {time_text(found[-1].first_ms)} on never ran either")
        return Report(sum(each.size for each in found), tuple(notes))

    def _stretch(self, after_ms: int, until_ms: int) -> Stretch | None:
        examined = list(islice(self.table.between(after_ms, until_ms), COUNTED_MAX + 1))
        times = examined
        if self.exclusion is not None:
            times = [ms for ms in examined if not self.exclusion.excluded(ms // SECOND_MS)]
        if len(examined) > COUNTED_MAX:
            last_ms = self.table.latest_at_or_before(until_ms, after_ms) or until_ms
            return Stretch(examined[0], last_ms, len(times), is_exact=False)
        return Stretch(times[0], times[-1], len(times), is_exact=True) if times else None

    def _note(self, stretch: Stretch) -> str:
        first, last = time_text(stretch.first_ms), time_text(stretch.last_ms)
        count = str(stretch.size) if stretch.is_exact else f"at least {stretch.size}"
        times = f"its time {first}" if first == last else f"{count} times from {first} to {last}"
        fact = f"it was deleted, so {times} never ran"
        if self.is_removed:
            return f"{fact}; a deploy has removed it again"
        if any(
            from_ms <= stretch.last_ms and stretch.first_ms <= to_ms
            for from_ms, to_ms in self.listed
        ):
            return f"{fact}; {advice.for_gap(self.job, self.created, self.rivals)}"
        return (
            f"{fact}; {advice.for_unlisted_gap(self.created, can_backfill=self.source == self.job)}"
        )


def report(state: State, job: Job, first_ms: int = 0, last_ms: int = _END_MS) -> Report:
    """What never ran of a stored job between two instants, inclusive."""
    gap = of_job(state, job)
    return Report() if gap is None else gap.report(first_ms, last_ms)


def of_job(state: State, job: Job) -> Gap | None:
    deletion = deletions.with_gap(state, job.name)
    current = state.job(job.name)
    if deletion is None or current is None or current.uid != job.uid:
        return None
    until_ms = deletions.gap_until_ms(state, job)
    gap = _gap(state, deletion, current.template, anchor_ms=job.anchor_time_ms, until_ms=until_ms)
    is_removed = holds.is_removed(state, job.name)
    listed = _intervals(undone.entries(state, job.name))
    return gap and dataclasses.replace(
        gap,
        is_removed=is_removed,
        created=deletion.created,
        listed=listed,
        rivals=advice.rivals(state, job.name),
    )


def _intervals(entries: Sequence[Entry]) -> tuple[tuple[int, int], ...]:
    periods = (entry.period for entry in entries if entry.kind is Kind.GAP)
    return tuple((period.from_ms, period.to_ms) for period in periods if period)


def of_returning_job(
    state: State, name: str, spec: JobSpec, *, anchor_ms: int, now_ms: int
) -> Gap | None:
    """The gap that a job has if it is created now, or returns now from its retirement."""
    deletion = deletions.before_return(state, name)
    if deletion is None or (calendars := state.current_calendars(spec)) is None:
        return None
    spec = replace(spec, calendars=calendars)
    return _gap(state, deletion, spec, anchor_ms=anchor_ms, until_ms=now_ms)


def in_ledger(decisions: Iterable[Decision]) -> tuple[Decision, ...]:
    """Marks the times that a retired job skips, so that no repair takes them for a pause's."""
    return tuple(
        replace(each, behind_reason=each.behind_reason or deletions.DELETED) for each in decisions
    )


def return_warnings(
    state: State,
    name: str,
    spec: JobSpec,
    now_ms: int,
    *,
    created: tuple[str, ...] = (),
    entries: Sequence[Entry] = (),
) -> tuple[str, ...]:
    """The notes about a job that is defined now, if it was deleted or is retired.

    Args:
        entries: those that its gap adds to the list of undone work.
    """
    stored, deletion = state.job(name), deletions.latest(state, name)
    if stored is None and deletion and deletion.was_finished and not deletion.schedule_digest:
        return (FINISHED.format(time=time_text(deletion.time_ms)),)
    anchor_ms = now_ms if stored is None else stored.anchor_time_ms
    gap = of_returning_job(state, name, spec, anchor_ms=anchor_ms, now_ms=now_ms)
    rivals, notes = advice.rivals(state, name), list[str]()
    if gap is not None:
        gap = dataclasses.replace(gap, created=created, listed=_intervals(entries), rivals=rivals)
        notes += gap.without(entries).report().notes
    if count := sum(entry.is_missed_follower for entry in entries):
        runs = "1 run" if count == 1 else f"{count:,} runs"
        fact = f"it was deleted, so it did not follow {runs}"
        notes.append(f"{fact}; {advice.for_gap(name, created, rivals)}")
    return tuple(notes)


def _gap(
    state: State, deletion: Removed, spec: JobSpec, *, anchor_ms: int, until_ms: int
) -> Gap | None:
    try:
        if spec.schedules:
            return _of_schedules(state, deletion, spec, anchor_ms=anchor_ms, until_ms=until_ms)
        return _of_follower(state, deletion, spec, until_ms)
    except BadSchedule:
        return None


def _of_schedules(
    state: State, deletion: Removed, spec: JobSpec, *, anchor_ms: int, until_ms: int
) -> Gap | None:
    name = source = deletion.name
    # A past `at` time runs when its job is created.
    schedules = tuple(each for each in spec.schedules if each.kind is not ScheduleKind.AT)
    if not schedules:
        return None
    after_ms = deletions.gap_after_ms(deletion)
    is_restored = anchor_ms <= min(after_ms, deletion.time_ms)
    intervals = [each.every_ms for each in schedules if each.every_ms and not each.start_time_ms]
    if intervals and deletion.anchor_time_ms and deletions.continued(state, name, spec):
        anchor_ms, source = deletion.anchor_time_ms, ""
    elif len(intervals) == len(schedules) and not is_restored:
        # The new job counts from its own creation, so these are the deleted job's times.
        anchor_ms = deletion.next_time_ms - min(intervals) if deletion.next_time_ms else after_ms
        source = ""
    stored = state.retention.of(name)
    after_ms = max(after_ms, stored.floor_ms or 0)  # Up to there, a backfill may be forgotten.
    ended = ((time_ms, time_ms) for time_ms in stored.times())
    filled = sorted([*ended, *_unfinished_periods(state, name)])
    table = Timetable.build(schedules, anchor_time_ms=anchor_ms)
    exclusion = skipping_calendars(state, spec)
    if 0 < deletion.runs_left <= COUNTED_MAX and exclusion is None:
        allowed = islice(
            table.between(deletions.gap_after_ms(deletion), until_ms), deletion.runs_left
        )
        until_ms = max(allowed, default=until_ms)
    return Gap(name, source, after_ms, until_ms, table, exclusion, filled, is_restored)


def _of_follower(state: State, deletion: Removed, spec: JobSpec, until_ms: int) -> Gap | None:
    """An `after` job lacks the times of the first scheduled job above it in its namespace."""
    name = deletion.name
    upstream = source = _upstream(state, name, spec)
    for _ in range(UPSTREAM_MAX):
        if source is not None and not source.template.schedules:
            source = _upstream(state, name, source.template)
    if upstream is None or source is None or not source.template.schedules:
        return None
    stored = after_results.of(state, name, upstream.name)
    after_ms = max(deletion.removal_time_ms or deletion.time_ms, stored.floor_ms)
    filled = [(row.first_ms - row.reach[0], row.last_ms + row.reach[1]) for row in stored.series]
    filled.append(_absence(state, upstream, until_ms))
    # A time whose upstream run is unfinished will still start the job.
    for job in {name, upstream.name, source.name}:
        filled += _unfinished_periods(state, job)
    # So will the repair of an upstream job that was retired too.
    for job in {upstream.name, source.name}:
        filled += _intervals(undone.entries(state, job))
    table, exclusion = windows.timetable(source), skipping_calendars(state, source.template)
    until_ms = min(until_ms, source.mark_time_ms)
    # A retired job above it has not had its later times. Its own gap gets them when it returns.
    for job in upstream.name, source.name:
        if holds.is_retired(state, job):
            until_ms = min(until_ms, state.pauses[job].retired_ms)
    gap = Gap(name, source.name, after_ms, until_ms, table, exclusion, sorted(filled))
    return dataclasses.replace(gap, upstream=upstream.name)


def _absence(state: State, upstream: Job, until_ms: int) -> tuple[int, int]:
    """The interval before an upstream job's creation that is no part of its follower's gap.

    If the upstream job was deleted during that gap, its own gap has the times until its return.
    """
    deletion = deletions.latest(state, upstream.name)
    if deletion is None or until_ms < upstream.create_time_ms:
        return 0, upstream.create_time_ms
    return min(deletions.gap_after_ms(deletion), deletion.time_ms) + 1, upstream.create_time_ms


def _upstream(state: State, name: str, spec: JobSpec) -> Job | None:
    for after in spec.after:
        is_own = namespace_of(after.job) == namespace_of(name)
        if is_own and after.condition is not Condition.FAILURE:
            return state.job(after.job)
    return None


def _unfinished_periods(state: State, job: str) -> Iterator[tuple[int, int]]:
    for run in (*state.untriggered.get(job, ()), *state.active.get(job, ())):
        if (period := state.runs[run].origin.period) is not None:
            yield period.from_ms, period.to_ms
