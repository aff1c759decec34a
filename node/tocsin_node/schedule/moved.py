"""Replans a schedule after its zone's rules change, so that no local time is lost or repeated.

A fixed-time cron schedule names local times. The old and the new rules each map a local time to an
instant, or to none. With M as the job's mark, up to which all occurrences are decided:

    old instant    new instant    the local time
    up to M        up to M        is already decided
    up to M        after M        is already decided, so suppress its new instant (`decided_s`)
    after M        after M        fires at its new instant, or late if that has passed
    after M        up to M        fires late, in the seconds right after M (`late_s`)

A local time that the old rules skipped counts as decided once its gap has passed. Interval-like
schedules, and those that run in both passes of a fold, simply continue from M under the new rules.
So does a schedule with more than `TIMES_MAX` local times to compare.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from tocsin_node.schedule.cron import CronSpec, parse_cron
from tocsin_node.schedule.fires import END_TIME_S, FIRST_TIME_S, resolve_fold, resolve_gap
from tocsin_node.schedule.timetable import ScheduleSpec
from tocsin_node.schedule.wall import DAY_S, wall_at_or_after
from tocsin_node.schedule.zone import Segment, Zone

TIMES_MAX: Final = 200
_AROUND_S: Final = 2 * DAY_S  # window on each side of the mark; offsets and gaps are at most a day


class Moved(NamedTuple):
    """The corrections, in UTC seconds, for a schedule that continues under new zone rules."""

    decided_s: tuple[int, ...]  # new instants to suppress, as their local time was decided
    late_s: tuple[int, ...]  # extra occurrences for new instants that are before the mark
    met: bool = False  # whether this change of rules needs a correction


def moved(
    spec: ScheduleSpec,
    old: Zone,
    new: Zone,
    mark_s: int,
    *,
    decided_s: tuple[int, ...] = (),
    late_s: tuple[int, ...] = (),
) -> Moved:
    """Compares the local times of a schedule around a mark, by old rules and by new ones.

    Args:
        decided_s, late_s: the corrections left by an earlier change of rules.
    """
    late = [time_s for time_s in late_s if time_s > mark_s]
    if spec.kind != "cron" or not FIRST_TIME_S < mark_s < END_TIME_S - 3 * DAY_S:
        return Moved((), tuple(late))
    cron = parse_cron(spec.cron)
    if old is new:
        return Moved(tuple(time_s for time_s in decided_s if time_s > mark_s), tuple(late))
    if cron.interval_like or resolve_fold(cron, spec.dst_fold) == "both":
        return Moved((), tuple(late))
    before = _Clock(cron, old, mark_s, spec.dst_gap, spec.dst_fold)
    after = _Clock(cron, new, mark_s, spec.dst_gap, spec.dst_fold)
    walls = _walls(cron, before, after, mark_s, max([mark_s, *decided_s]))
    if walls is None:
        return Moved((), tuple(late))
    done: set[int] = set()
    open_: set[int] = set()
    for wall_s in walls:
        old_s, _ = before.instant(wall_s)
        new_s, happens = after.instant(wall_s)
        if happens and not _within(spec, new_s):
            continue
        # A decided time that the new rules skip is recorded at its gap, in case the rules change
        # again before the next fire.
        if old_s <= mark_s or old_s in decided_s:
            if new_s > mark_s:
                done.add(new_s)
        elif new_s > mark_s:
            open_.add(new_s)
        elif happens:
            late.append(max([mark_s, *late]) + 1)
    return Moved(tuple(sorted(done - open_)), tuple(late), bool(done or late))


def first_difference_s(old: Zone, new: Zone, after_s: int, until_s: int) -> int | None:
    """The first instant in (after_s, until_s] at which two zones' offsets differ, else None."""
    time_s = after_s + 1
    while time_s <= until_s:
        one, other = old.segment_at(time_s), new.segment_at(time_s)
        if one.offset_s != other.offset_s:
            return time_s
        time_s = min(one.end_time_s, other.end_time_s)
    return None


class _Clock:
    """Maps a schedule's local times near a mark to instants, under one version of a zone."""

    def __init__(self, cron: CronSpec, zone: Zone, mark_s: int, gap: str, fold: str) -> None:
        self._cron, self._gap = cron, gap
        self._fold = resolve_fold(cron, fold)
        self.segments: list[Segment] = []
        time_s = max(mark_s - _AROUND_S, FIRST_TIME_S)
        while time_s < mark_s + _AROUND_S:
            self.segments.append(zone.segment_at(time_s))
            time_s = self.segments[-1].end_time_s

    def instant(self, wall_s: int) -> tuple[int, bool]:
        """A local time's instant and True; or, if it is skipped, its gap's start and False."""
        for segment in self.segments:
            start_s, before_s, offset_s, end_s, after_s = segment
            gap_s = start_s + before_s
            if offset_s > before_s and gap_s <= wall_s < start_s + offset_s:
                rule = resolve_gap(self._cron, segment, self._gap)
                return (wall_s - before_s if rule == "shift" else start_s), rule != "skip"
            low_s = start_s + offset_s
            if offset_s < before_s and self._fold == "first":
                low_s = gap_s
            high_s = end_s + offset_s
            if after_s < offset_s and self._fold == "second":
                high_s = end_s + after_s
            if low_s <= wall_s < high_s:
                return wall_s - offset_s, True
        raise AssertionError(f"no nearby segment contains the local time {wall_s}")


def _walls(
    cron: CronSpec, before: _Clock, after: _Clock, mark_s: int, decided_s: int
) -> list[int] | None:
    """The matching local times that the old and new rules may put on opposite sides of the mark.

    Args:
        decided_s: the latest decided instant under the old rules.

    Returns:
        None if there are more than `TIMES_MAX`.
    """
    offsets = [
        offset_s
        for segment in (*before.segments, *after.segments)
        for offset_s in _offsets(segment, mark_s)
    ]
    least_s, most_s = min(offsets), max(offsets)
    # Also include undecided times that a gap may map to the same new instant as a decided one.
    high_s = decided_s + most_s - least_s + most_s
    found: list[int] = []
    wall_s = wall_at_or_after(cron, mark_s + least_s)
    while wall_s is not None and wall_s <= high_s:
        found.append(wall_s)
        if len(found) > TIMES_MAX:
            return None
        wall_s = wall_at_or_after(cron, wall_s + 1)
    return found


def _offsets(segment: Segment, mark_s: int) -> Iterator[int]:
    yield segment.offset_s
    if segment.start_time_s > mark_s - _AROUND_S:
        yield segment.offset_before_s
    if segment.end_time_s < mark_s + _AROUND_S:
        yield segment.offset_after_s


def _within(spec: ScheduleSpec, time_s: int) -> bool:
    start_ms, end_ms = spec.start_time_ms, spec.end_time_ms
    return (start_ms is None or time_s * 1000 >= start_ms) and (
        end_ms is None or time_s * 1000 <= end_ms
    )
