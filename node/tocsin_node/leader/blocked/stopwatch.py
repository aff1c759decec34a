"""Measures how long work has waited, without the time that a pause, outage or move excuses."""

from tocsin_node.core.model import Job, Run
from tocsin_node.core.rules.sharding import halts
from tocsin_node.core.store.baselines import released_time_ms, resumed_time_ms, stopped_periods
from tocsin_node.core.store.state import State


class Stopwatch:
    """Compares times with one instant.

    Attributes:
        next_ms: The earliest time at which one of its answers would change.
    """

    def __init__(self, state: State, now_ms: int) -> None:
        self._state = state
        self.now_ms = now_ms
        self.next_ms: int | None = None

    def has_lasted(self, job: Job, run: Run | None, since_ms: int, length_ms: int) -> bool:
        """A resume restarts the clock of what the pause held. An outage or a shard move stops it.

        Args:
            run: None for work that has no run.
        """
        if not self.has_passed(since_ms + length_ms):
            return False  # An excuse can only make it later.
        state = self._state
        since_ms = max(since_ms, self._restart_ms(job, run))
        end_ms = halts.extended(since_ms, length_ms, stopped_periods(state, job.name))
        move = state.moves.departure
        if move and state.moves.halts(job.name) and end_ms >= move.quiet_time_ms:
            return False
        return self.has_passed(end_ms)

    def has_passed(self, time_ms: int) -> bool:
        if time_ms > self.now_ms:
            self.next_ms = min(time_ms, self.next_ms or time_ms)
        return time_ms <= self.now_ms

    def _restart_ms(self, job: Job, run: Run | None) -> int:
        state = self._state
        if run is None:
            return resumed_time_ms(state, job.name, job.template.queue)
        released_ms = released_time_ms(state, job.name, run.template.queue)
        if run.lease is None:
            return released_ms
        return min(released_ms, run.lease.grant_time_ms)  # No pause holds a running attempt.
