"""Which upstream times a run needs, from the schedules alone. All windows are (after, until]."""

from bisect import bisect_left
from datetime import datetime, time, timedelta

from msgspec.structs import replace

from tocsin_node.core import dates
from tocsin_node.core.model import DAY_MS, SECOND_MS, Job, JobSpec, Need, Range
from tocsin_node.core.store.state import State
from tocsin_node.schedule import Timetable, load_zone
from tocsin_node.schedule.zone import Zone

EARLIEST_MS = 0
LOOK_BACK_MS = 9 * 366 * DAY_MS  # the longest gap of a cron expression, between two leap days


def timetable(job: Job, spec: JobSpec | None = None) -> Timetable:
    return Timetable.build((spec or job.template).schedules, anchor_time_ms=job.anchor_time_ms)


def shifted_ms(spec: JobSpec, need: Need, time_ms: int) -> int:
    """An end of a job's window, moved by the need's offset.

    Whole days are calendar days in the zone of the job's first schedule. With 24 hours, a daily job
    would be paired with the wrong day whenever the clocks change. A need that matches by day ends
    with the last second of that day.
    """
    if need.same_day:
        return _day_start_ms(spec, time_ms, need.offset_ms // DAY_MS + 1) - SECOND_MS
    if not need.offset_ms or need.offset_ms % DAY_MS or not spec.schedules:
        return time_ms + need.offset_ms
    local = zone_of(spec).local(time_ms // SECOND_MS) + timedelta(milliseconds=need.offset_ms)
    return int(local.timestamp()) * SECOND_MS


def reaching_ms(spec: JobSpec, need: Need, upstream_ms: int) -> int:
    """The earliest time of a job whose window can end at or after an upstream time."""
    if need.same_day:
        return _day_start_ms(spec, upstream_ms, -need.offset_ms // DAY_MS)
    return shifted_ms(spec, replace(need, offset_ms=-need.offset_ms), upstream_ms)


def zone_of(spec: JobSpec) -> Zone:
    """The zone in which a job's days are counted, with the rules that its schedule uses."""
    rules = spec.schedules[0].rules if spec.schedules else ""
    return load_zone(dates.schedule_zone(spec), rules)


def _day_start_ms(spec: JobSpec, time_ms: int, days: int) -> int:
    """The first instant of the local day that is `days` after the day of a time."""
    zone = zone_of(spec)
    day = zone.local(time_ms // SECOND_MS).date() + timedelta(days=days)
    return int(datetime.combine(day, time.min, zone.info).timestamp()) * SECOND_MS


def planned_before(job: Job, until_ms: int) -> int | None:
    """The newest time up to an instant by a job's current schedules, also before its creation."""
    return timetable(job).latest_at_or_before(until_ms, max(EARLIEST_MS, until_ms - LOOK_BACK_MS))


def decided_before(state: State, job: Job, until_ms: int) -> int | None:
    """The newest time up to an instant in a job's ledger, under the version that decided it."""
    ledger = state.ledger[job.name]
    if not ledger.count:
        return None
    if ledger.to_ms <= until_ms:
        return ledger.to_ms
    if (kept := ledger.range_at(until_ms)) is not None:
        return range_timetable(state, job, kept).latest_at_or_before(until_ms, kept.from_ms - 1)
    at = bisect_left(ledger.older, until_ms, key=lambda older: older.to_ms)
    return ledger.older[at - 1].to_ms if at else None


def range_timetable(state: State, job: Job, kept: Range) -> Timetable:
    return timetable(job, state.definition(job.name, kept.version))


def previous_ms(state: State, job: Job, time_ms: int) -> int | None:
    """Where the window of a nominal time begins: the job's time before it."""
    return decided_before(state, job, time_ms - 1) or planned_before(job, time_ms - 1)


def window(
    spec: JobSpec, need: Need, after_ms: int | None, time_ms: int, first_ms: int | None = None
) -> tuple[int, int]:
    """The window of a need. It is empty if only the newest upstream time is needed.

    Args:
        after_ms: the job's time before the run's.
        first_ms: the earliest time of a run that covers several.
    """
    until_ms = shifted_ms(spec, need, time_ms)
    if need.same_day and not need.only_last:
        start_ms = _day_start_ms(spec, first_ms or time_ms, need.offset_ms // DAY_MS) - SECOND_MS
        previous_end_ms = start_ms if after_ms is None else shifted_ms(spec, need, after_ms)
        return min(start_ms, previous_end_ms), until_ms
    if after_ms is None:
        after_ms = _before_start_ms(spec, first_ms or time_ms)
    if after_ms is None or need.only_last:
        return until_ms, until_ms
    return min(shifted_ms(spec, need, after_ms), until_ms), until_ms


def with_kept_time(
    spec: JobSpec, need: Need, upstream: JobSpec, previous_ms: int | None, until_ms: int
) -> int:
    """A window's end, moved to the upstream time that an edit has kept in place of one in it."""
    if upstream.moves is None or previous_ms is None:
        return until_ms
    after_s, until_s = shifted_ms(spec, need, previous_ms) // SECOND_MS, until_ms // SECOND_MS
    for kept in reversed(upstream.moves.kept):
        if after_s < kept.replaced_s <= kept.edit_s < until_s < kept.time_s:
            return kept.time_s * SECOND_MS
    return until_ms


def _before_start_ms(spec: JobSpec, first_ms: int) -> int | None:
    """The time that would precede a job's first one if its schedules had started earlier."""
    crons = [replace(each, start_time_ms=None) for each in spec.schedules if each.cron]
    table = Timetable.build(crons, anchor_time_ms=EARLIEST_MS)
    times = [first_ms - each.every_ms for each in spec.schedules if each.every_ms]
    by_cron_ms = table.latest_at_or_before(first_ms - 1, max(EARLIEST_MS, first_ms - LOOK_BACK_MS))
    return max((ms for ms in (*times, by_cron_ms or 0) if ms > EARLIEST_MS), default=None)


def planned_pair(
    job: Job, need: Need, upstream: Job, time_ms: int, most: int
) -> tuple[int, int, int] | None:
    """The first and last upstream time that a time needs by the current schedules, and their count.

    The count stops at `most`.
    """
    after_ms, until_ms = window(job.template, need, planned_before(job, time_ms - 1), time_ms)
    last_ms = planned_before(upstream, until_ms)
    if last_ms is None:
        return None
    if last_ms <= after_ms:
        return last_ms, last_ms, 1
    table = timetable(upstream)
    return (
        table.next_after(after_ms) or last_ms,
        last_ms,
        table.count_between(after_ms, until_ms, most)[0],
    )
