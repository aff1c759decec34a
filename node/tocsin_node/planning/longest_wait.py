"""Finds the longest wait between two runs of a definition, with a bounded amount of work.

A year of a frequent schedule has too many times to list. A schedule rests for some seconds,
minutes, hours, days or months, so it is sampled in each of those steps. The result is a wait that
really occurs, but an irregular schedule may have a longer one.
"""

from collections.abc import Sequence
from heapq import nlargest

from tocsin_node.core.model import DAY_MS, SECOND_MS, CalendarSpec, OnExcluded
from tocsin_node.planning.pairing import Timeline
from tocsin_node.schedule import exclusion_of

_MINUTE_MS = 60 * SECOND_MS
# The distance between samples, and their number.
_STEPS = ((_MINUTE_MS, 60), (60 * _MINUTE_MS, 24), (DAY_MS, 35), (28 * DAY_MS, 14))
_FINE_SAMPLES = 30  # half as far apart as the shortest wait of interest
_MEASURED = 3  # samples whose previous run is looked up, which is slow


class Waits:
    """The waits of a definition from now on.

    Args:
        calendars: those that the definition names, as far as they are known.
    """

    def __init__(self, timeline: Timeline, calendars: Sequence[CalendarSpec], now_ms: int) -> None:
        self._timeline, self._now_ms = timeline, now_ms
        self._spec = timeline.spec
        self._exclusion = exclusion_of(calendars) if calendars else None

    def longest_ms(self, *, at_least_ms: int) -> int:
        """The longest wait that was found. One shorter than `at_least_ms` is easily missed."""
        if self._spec.fixed_delay_ms:
            return self._spec.fixed_delay_ms
        ahead_ms: dict[int, int] = {}  # from each sample to the next run
        run_ms: int | None = 0
        for time_ms in self._samples(at_least_ms):
            if run_ms is not None and run_ms <= time_ms:
                run_ms = self._run_after(time_ms)
                ahead_ms[time_ms] = 0 if run_ms is None else run_ms - time_ms
        farthest = nlargest(_MEASURED, ahead_ms, key=ahead_ms.__getitem__)
        return max(map(self._wait_at, (*farthest, *self._timeline.clock_changes(self._now_ms))))

    def _samples(self, at_least_ms: int) -> list[int]:
        """They are multiples of their step, so that jobs share the cache of cron times."""
        times = {self._now_ms}
        for step_ms, count in ((at_least_ms // 2, _FINE_SAMPLES), *_STEPS):
            if step_ms >= at_least_ms // 2:
                first_ms = self._now_ms - self._now_ms % step_ms + step_ms
                times.update(range(first_ms, first_ms + count * step_ms, step_ms))
        # A sample at a run sees all of the wait after it.
        times.update(filter(None, map(self._timeline.following, list(times))))
        return sorted(times)

    def _wait_at(self, time_ms: int) -> int:
        """The length of the wait that includes an instant; 0 after the last run."""
        start_ms = self._run_before(time_ms)
        end_ms = self._run_after(start_ms)
        return 0 if end_ms is None else end_ms - start_ms

    def _run_after(self, after_ms: int) -> int | None:
        """No run is due earlier. It looks past one excluded stretch only."""
        time_ms = self._timeline.following(after_ms)
        if time_ms is None or self._exclusion is None:
            return time_ms
        allowed_s = self._exclusion.next_allowed(time_ms // SECOND_MS)
        if allowed_s is None:
            return None
        if self._spec.on_excluded is OnExcluded.NEXT:
            return allowed_s * SECOND_MS
        return self._timeline.following((allowed_s - 1) * SECOND_MS)

    def _run_before(self, until_ms: int) -> int:
        """The last scheduled time before an instant and its excluded stretch, or else now."""
        if self._exclusion is not None:
            now_s = self._now_ms // SECOND_MS
            allowed_s = self._exclusion.last_allowed(until_ms // SECOND_MS, now_s)
            until_ms = (allowed_s or now_s) * SECOND_MS
        return max(self._timeline.newest(until_ms) or 0, self._now_ms)
