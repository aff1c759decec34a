"""Finds the times at which a need pairs a job with an upstream time that is probably unintended."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date

from tocsin_node.core.model import DAY_MS, SECOND_MS, JobSpec, Need
from tocsin_node.planning import windows
from tocsin_node.schedule import Timetable

_HOUR_MS = 3_600_000
_SHORTEST_DAY_MS = 23 * _HOUR_MS
_LONGEST_CHANGE_MS = 2 * _HOUR_MS
_UPCOMING = 7  # times of the job that are checked for an input from an earlier day
_TIMES_PER_CHANGE = 40  # covers a daily job with the largest offset


class Timeline:
    """The planned times of a definition."""

    def __init__(self, spec: JobSpec, anchor_time_ms: int) -> None:
        self.spec, self.zone = spec, windows.zone_of(spec)
        self.anchor_time_ms = anchor_time_ms
        self._table = Timetable.build(spec.schedules, anchor_time_ms=anchor_time_ms)

    def following(self, after_ms: int) -> int | None:
        return self._table.next_after(after_ms)

    def newest(self, until_ms: int) -> int | None:
        return self._table.latest_at_or_before(until_ms, max(0, until_ms - windows.LOOK_BACK_MS))

    def times(self, after_ms: int, most: int) -> Iterator[int]:
        for _ in range(most):
            if (time_ms := self.following(after_ms)) is None:
                return
            yield (after_ms := time_ms)

    def day(self, time_ms: int) -> date:
        return self.zone.local(time_ms // SECOND_MS).date()

    def utc_offset_ms(self, time_ms: int) -> int:
        return self.zone.offset_s(time_ms // SECOND_MS) * SECOND_MS

    def clock_changes(self, after_ms: int) -> Iterator[int]:
        """The next two changes of the zone's offset."""
        time_s = after_ms // SECOND_MS
        for _ in range(2):
            segment = self.zone.segment_at(time_s)
            if segment.offset_after_s == segment.offset_s:
                return
            yield (time_s := segment.end_time_s) * SECOND_MS


@dataclass(frozen=True, slots=True)
class Pairing:
    job: Timeline
    need: Need
    upstream: Timeline

    def uses_an_earlier_day(self, now_ms: int) -> bool:
        """Whether a job is due before that day's only upstream time, and so takes an older one."""
        job, upstream = self.job, self.upstream
        if self.need.same_day or self.need.offset_ms:
            return False
        for time_ms in job.times(now_ms, _UPCOMING):
            used_ms, missed_ms = upstream.newest(time_ms), upstream.following(time_ms)
            if (
                used_ms is not None
                and missed_ms is not None
                and job.day(used_ms) < job.day(time_ms) == job.day(missed_ms)
                and missed_ms - used_ms >= _SHORTEST_DAY_MS
                and time_ms - (job.newest(time_ms - 1) or 0) >= _SHORTEST_DAY_MS
                and (job.following(time_ms) or missed_ms) >= missed_ms
            ):
                return True
        return False

    def moved_day(self, now_ms: int) -> date | None:
        """The day of the job's first run whose input a clock change replaces with another."""
        job, upstream, offset_ms = self.job, self.upstream, self.need.offset_ms
        if job.zone.key == upstream.zone.key and not offset_ms % DAY_MS:
            return None
        usual_ms = upstream.utc_offset_ms(now_ms) - job.utc_offset_ms(now_ms)
        for change_ms in sorted({*job.clock_changes(now_ms), *upstream.clock_changes(now_ms)}):
            start_ms = max(now_ms, change_ms - max(offset_ms, 0) - DAY_MS)
            for time_ms in job.times(start_ms, _TIMES_PER_CHANGE):
                if self._is_moved(time_ms, usual_ms) or self._is_day_cut_elsewhere(time_ms):
                    return job.day(time_ms)
                if time_ms > change_ms - min(offset_ms, 0) + DAY_MS:
                    break
        return None

    def _is_day_cut_elsewhere(self, time_ms: int) -> bool:
        """Whether an offset in hours ends a daily or rarer window at an unusual local time."""
        job, upstream, until_ms = self.job, self.upstream, time_ms + self.need.offset_ms
        drift_ms = job.utc_offset_ms(until_ms) - job.utc_offset_ms(time_ms)
        if not (drift_ms and self.need.offset_ms % DAY_MS):
            return False
        actual_ms, intended_ms = upstream.newest(until_ms), upstream.newest(until_ms - drift_ms)
        is_frequent = 0 < abs((actual_ms or 0) - (intended_ms or 0)) <= _LONGEST_CHANGE_MS
        return is_frequent and time_ms - (job.newest(time_ms - 1) or 0) >= _SHORTEST_DAY_MS

    def _is_moved(self, time_ms: int, usual_ms: int) -> bool:
        """Whether a window ends at an unusual time of the upstream's clock, and that matters.

        Args:
            usual_ms: how far the upstream's clock is normally ahead of the job's.
        """
        job, upstream = self.job, self.upstream
        until_ms = windows.shifted_ms(job.spec, self.need, time_ms)
        origin_ms = time_ms if self.need.offset_ms % DAY_MS else until_ms
        drift_ms = upstream.utc_offset_ms(until_ms) - job.utc_offset_ms(origin_ms) - usual_ms
        if not drift_ms:
            return False
        actual_ms, intended_ms = upstream.newest(until_ms), upstream.newest(until_ms - drift_ms)
        if actual_ms is None or intended_ms is None:
            return False
        # The times of a frequent job have no local meaning, so elapsed hours suit it.
        return abs(actual_ms - intended_ms) > _LONGEST_CHANGE_MS
