"""Makes each day of a dated, daily job run once when an edit moves its hour or its zone.

    a day's old time    its new time    the day
    has passed          either          is done, so the new time does not fire
    is to come          is to come      runs at the new time
    is to come          has passed      runs at the old time
    either              does not exist  follows the new schedule, so it gets no further run

The old time then stands in the timetable in place of the new one. If a later day would run before
it, or a calendar now excludes it, the day runs at once instead.

A job that returns after a removal is treated as if it had been edited when it was removed. Its gap
then has each day since, once.
"""

from collections.abc import Iterator
from datetime import date, datetime, time, timedelta
from itertools import pairwise

from msgspec.structs import replace

from tocsin_node.admission import every_time
from tocsin_node.core import dates
from tocsin_node.core.model import (
    DAY_MS,
    SECOND_MS,
    FormerZone,
    Job,
    JobSpec,
    KeptTime,
    Moves,
    Outcome,
    ScheduleKind,
)
from tocsin_node.core.rules.by_request.finishing import Busy
from tocsin_node.core.rules.definitions import erasing, retiring
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.ledger import EXCLUDED
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Kind
from tocsin_node.planning import days, deletions, windows
from tocsin_node.planning.exclusions import is_excluded

KEPT_MAX = 16  # the kept times of a job, and likewise its former zones
SECONDS_MAX = 8  # the times of day that identify a former schedule
NEAR_MS = 3 * DAY_MS  # A day's old and new times are closer than this, whatever their zones.
SAMPLED_MS = 200 * DAY_MS  # This much of a schedule shows it with and without daylight saving.
_NO_DAY = EXCLUDED, deletions.DELETED  # A time that was skipped for these reasons decides no day.


def with_days_kept(state: State, job: Job, planned: JobSpec, mark_ms: int) -> JobSpec:
    """Returns an edit's definition with its `Moves`. The job's times up to `mark_ms` are decided.

    Args:
        planned: the new definition, with the versions of its calendars and zones.
    """
    if retiring.leaves_gap(state, job, planned):
        mark_ms = min(mark_ms, state.pauses[job.name].retired_ms)
    return _moved(state, job, planned, mark_ms, _decided(state, job, mark_ms))


def after_return(state: State, name: str, planned: JobSpec, anchor_ms: int) -> JobSpec:
    """Returns a new job's definition with its `Moves`, if a dated job of its name was deleted."""
    deletion = deletions.latest(state, name)
    if deletion is None or deletion.dated is None:
        return planned
    mark_ms = deletions.gap_after_ms(deletion)
    old = Job(name, deletion.dated, 0, 0, 0, 0, deletion.anchor_time_ms, 0, mark_ms)
    after_ms = max(deletion.dated_since_ms, mark_ms - NEAR_MS)
    decided = _days(state, old, old.template, after_ms, mark_ms)
    return _moved(state, old, planned, mark_ms, decided, anchor_ms=anchor_ms)


def _moved(
    state: State,
    job: Job,
    planned: JobSpec,
    mark_ms: int,
    decided: Iterator[tuple[date, int]],
    *,
    anchor_ms: int = 0,
) -> JobSpec:
    """Compares a job's definition with the one that replaces it.

    Args:
        decided: the recent days that have a run, or are listed as undone, and their times.
        anchor_ms: that of the new definition, if it has its own.
    """
    if not planned.schedules:
        return planned
    old, new = job.spec, _with_moves(planned, None)
    before = old.moves or Moves()
    if _gives_runs_the_same(state, job, new):
        return _with_moves(new, old.moves)
    mark_s = mark_ms // SECOND_MS
    # Earlier kept times leave the timetable, but still have their days for a repair.
    kept = {each.day: KeptTime(each.time_s, each.day) for each in before.kept}
    kept = {day: each for day, each in kept.items() if each.time_s <= mark_s}
    former = before.former
    if _means_same_days(old, new) and _is_daily(job, old, mark_ms):
        former += _former_zone(job, mark_ms)
        if _is_daily(job, new, mark_ms):
            edit = _Edit(state, job, new, mark_ms, anchor_ms or job.anchor_time_ms)
            kept |= {each.day: each for each in edit.kept_times(dict(decided))}
    if not (kept or former):
        return new
    in_order = sorted(kept.values(), key=lambda each: each.time_s)
    return _with_moves(new, Moves(tuple(in_order[-KEPT_MAX:]), former[-KEPT_MAX:]))


def note(spec: JobSpec, now_ms: int) -> str:
    """Explains why a job's next run is not at its schedule's next time; "" if it is."""
    now_s = now_ms // SECOND_MS
    for kept in spec.moves.kept if spec.moves else ():
        if kept.time_s > now_s:
            return f"the new time for {kept.day} has passed, so that day still gets one run"
        if kept.replaced_s > now_s:
            return f"it has already been due for {kept.day}, so that day does not run again"
    return ""


def _with_moves(spec: JobSpec, moves: Moves | None) -> JobSpec:
    if all(each.moves == moves for each in spec.schedules):
        return spec
    return replace(spec, schedules=tuple(replace(each, moves=moves) for each in spec.schedules))


def _gives_runs_the_same(state: State, job: Job, new: JobSpec) -> bool:
    """Whether runs get the same times and days. Only a parameter tells them a day in the zone."""
    if job.spec.written_schedules != new.written_schedules:
        return False
    if _has_same_zone(job.spec, new):
        return True
    return not any(map(dates.day_params, [job.spec, new, *_followers(state, job.name)]))


def _followers(state: State, name: str) -> Iterator[JobSpec]:
    """The jobs that run `after` one, also indirectly. They take their days from it."""
    names, seen = [name], {name}
    for upstream in names:
        for follower in state.dependants.get(upstream, ()):
            if follower not in seen and follower in state.jobs:
                seen.add(follower)
                names.append(follower)
                yield state.jobs[follower].template


def _has_same_zone(old: JobSpec, new: JobSpec) -> bool:
    return dates.day_zone(old) == dates.day_zone(new)


def _means_same_days(old: JobSpec, new: JobSpec) -> bool:
    """Whether both definitions tell a run its day, and in the same way apart from the zone."""
    before, after = dates.day_params(old), dates.day_params(new)
    if before and after:
        return before[0].yesterday == after[0].yesterday
    if not (_is_dated(old) and _is_dated(new)):
        return False
    return not (before or after) or _has_same_zone(old, new)


def _is_dated(spec: JobSpec) -> bool:
    # A job with the defaults from before schema 13 has not recorded its placeholder.
    return dates.is_dated(spec) or every_time.has_placeholder(spec.payload)


def _is_daily(job: Job, spec: JobSpec, mark_ms: int) -> bool:
    """Whether a definition repeats, and is due at most once a day."""
    if any(each.kind is ScheduleKind.AT for each in spec.schedules):
        return False
    plain = _with_moves(spec, None)
    times = windows.timetable(job, plain).between(mark_ms - NEAR_MS, mark_ms + SAMPLED_MS)
    return all(
        later - earlier >= DAY_MS
        or days.of_scheduled(plain, earlier) != days.of_scheduled(plain, later)
        for earlier, later in pairwise(times)
    )


def _former_zone(job: Job, mark_ms: int) -> tuple[FormerZone, ...]:
    old = job.template
    times = windows.timetable(job, _with_moves(old, None)).between(mark_ms - SAMPLED_MS, mark_ms)
    seconds = sorted({time_ms // SECOND_MS % dates.DAY_S for time_ms in times})
    if not seconds:
        return ()
    listed = tuple(seconds) if len(seconds) <= SECONDS_MAX else ()
    return (FormerZone(mark_ms // SECOND_MS, dates.day_zone(old), listed),)


def _decided(state: State, job: Job, mark_ms: int) -> Iterator[tuple[date, int]]:
    """The recent days that have a run, or are listed as undone, and their times."""
    after_ms, lists_skips = mark_ms - NEAR_MS, job.template.latest_only is not True
    since_ms = max(after_ms, erasing.dated_since_ms(state, job))
    yield from _days(state, job, job.template, since_ms, min(job.create_time_ms, mark_ms))
    yield from _days_of_gaps(state, job, after_ms, mark_ms)
    for kept in state.ledger[job.name].ranges:
        has_run = kept.outcome in (Outcome.RUN, Outcome.COALESCED)
        if kept.to_ms <= after_ms or kept.reason in _NO_DAY or not (has_run or lists_skips):
            continue
        spec = state.definition(job.name, kept.version)
        if _is_daily(job, spec, kept.to_ms):
            from_ms = max(after_ms, kept.from_ms - 1)
            yield from _days(state, job, spec, from_ms, min(kept.to_ms, mark_ms))
    if lists_skips or not job.paused:
        yield from _days(state, job, job.template, max(after_ms, job.mark_time_ms), mark_ms)


def _days_of_gaps(
    state: State, job: Job, after_ms: int, until_ms: int
) -> Iterator[tuple[date, int]]:
    """The days of a retirement that are listed, or were repaired or dismissed since.

    The ledger cannot give them. It has the times of the definition that was retired, and the gap
    has those of the one that returned.
    """
    busy, results = Busy(state, job), state.retention.of(job.name)
    for day, time_ms in _days(state, job, job.template, after_ms, until_ms):
        has_run = busy.has(time_ms) or results.get(time_ms) is not None
        entry = undone.entry_at(state, job.name, time_ms)
        is_listed = entry is not None and entry.kind is Kind.GAP
        if has_run or is_listed or unrepaired.is_dismissed(state, job.name, time_ms):
            yield day, time_ms


def _days(
    state: State, job: Job, spec: JobSpec, after_ms: int, until_ms: int
) -> Iterator[tuple[date, int]]:
    """A definition's times in (after_ms, until_ms] that no calendar skips, by day."""
    for time_ms in windows.timetable(job, spec).between(after_ms, until_ms):
        if not is_excluded(state, spec, time_ms):
            yield days.of_scheduled(spec, time_ms), time_ms


class _Edit:
    """Compares the old and new times of the days around one edit."""

    def __init__(self, state: State, job: Job, new: JobSpec, mark_ms: int, anchor_ms: int) -> None:
        self._state, self._job, self._new, self._mark_ms = state, job, new, mark_ms
        self._table = windows.timetable(replace(job, anchor_time_ms=anchor_ms), new)

    def kept_times(self, decided: dict[date, int]) -> Iterator[KeptTime]:
        for day, time_ms in decided.items():
            new_ms = self._new_time_ms(day)
            if new_ms is None or new_ms == time_ms:
                continue
            # The newest time stays in any case, or `job reconcile` could cancel its waiting run.
            if new_ms > self._mark_ms or day == max(decided):
                kept = self._kept(day, time_ms)
                # Such a time still stands for its earlier day, which a backfill must find.
                yield replace(kept, from_s=kept.until_s) if self._was_due(new_ms) else kept
        for day, time_ms in self._owed(decided).items():
            yield self._kept(day, time_ms)

    def _was_due(self, time_ms: int) -> bool:
        """Whether a time has passed, and the old schedule had it too."""
        old_ms = windows.timetable(self._job).next_after(time_ms - 1)
        return old_ms == time_ms <= self._mark_ms

    def _owed(self, decided: dict[date, int]) -> dict[date, int]:
        """The days whose old time is to come and whose new time has passed, and when they run."""
        mark_ms = self._mark_ms
        coming = _days(self._state, self._job, self._job.template, mark_ms, mark_ms + NEAR_MS)
        owed = {day: ms for day, ms in coming if day not in decided and self._has_passed(day)}
        next_ms = self._table.next_after(mark_ms)
        if not any(self._cannot_wait(time_ms, next_ms) for time_ms in owed.values()):
            return owed
        soonest_ms = mark_ms - mark_ms % SECOND_MS + SECOND_MS
        in_order = sorted(owed)
        if next_ms is not None and next_ms < soonest_ms + len(owed) * SECOND_MS:
            in_order.append(days.of_scheduled(self._new, next_ms))  # Its own second is taken.
        return {day: soonest_ms + place * SECOND_MS for place, day in enumerate(in_order)}

    def _has_passed(self, day: date) -> bool:
        new_ms = self._new_time_ms(day)
        if new_ms is None or new_ms > self._mark_ms:
            return False
        return not is_excluded(self._state, self._new, new_ms)

    def _cannot_wait(self, time_ms: int, next_ms: int | None) -> bool:
        is_overtaken = next_ms is not None and next_ms <= time_ms
        return is_overtaken or is_excluded(self._state, self._new, time_ms)

    def _new_time_ms(self, day: date) -> int | None:
        from_s, until_s = self._start_s(day), self._start_s(day + timedelta(days=1))
        return next(self._table.between((from_s - 1) * SECOND_MS, (until_s - 1) * SECOND_MS), None)

    def _kept(self, day: date, time_ms: int) -> KeptTime:
        return KeptTime(
            time_ms // SECOND_MS,
            day.isoformat(),
            from_s=self._start_s(day),
            until_s=self._start_s(day + timedelta(days=1)),
            replaced_s=(self._new_time_ms(day) or 0) // SECOND_MS,
            edit_s=self._mark_ms // SECOND_MS,
        )

    def _start_s(self, day: date) -> int:
        zone = days.zone_named(self._new, dates.day_zone(self._new))
        return int(datetime.combine(day, time.min, zone.info).timestamp())
