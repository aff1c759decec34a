"""Converts between one shard's log indexes and cluster time. Both ways err towards the past."""

from array import array
from bisect import bisect_left, bisect_right

from tocsin_node.core.movement import Arrival, ArrivalStep
from tocsin_node.replica import Changes, Replica

WINDOW_MS = 250  # only the first and last entry of each window are recorded
MARKS_MAX = 50_000


class Timeline:
    """Covers the entries that this process has applied, as the change feed does.

    It is also kept before the first shard is added, for the watches that are open then.

    Attributes:
        arrivals: by namespace, the index at which a move last brought it here.
    """

    def __init__(self, replica: Replica) -> None:
        self.arrivals: dict[str, int] = {}
        self._arrival: Arrival | None = None
        self._indexes, self._times = array("q"), array("q")
        self._is_last_fixed = False
        replica.subscribe(self._on_changes)

    def index_at(self, time_ms: int) -> int:
        """An index up to which no entry is later than this time. 0 if none is known."""
        at = bisect_right(self._times, time_ms)
        return self._indexes[at - 1] if at else 0

    def time_at(self, index: int) -> int:
        """A time up to which no entry has a higher index than this one. 0 if none is known."""
        at = bisect_right(self._indexes, index)
        return max(0, self._times[at - 1] - 1) if at else 0

    def time_from(self, index: int) -> int:
        """The earliest time for which `index_at` is, and stays, at least this applied index."""
        at = min(bisect_left(self._indexes, index), len(self._indexes) - 1)
        self._is_last_fixed |= at == len(self._indexes) - 1
        return self._times[at] if self._times else 0

    def _on_changes(self, changes: Changes) -> None:
        state, indexes, times = changes.state, self._indexes, self._times
        is_fixed, self._is_last_fixed = self._is_last_fixed, False
        if len(times) > 1 and times[-2] // WINDOW_MS == state.time_ms // WINDOW_MS and not is_fixed:
            indexes[-1], times[-1] = state.index, state.time_ms
        else:
            if len(times) >= MARKS_MAX:
                del indexes[1 : MARKS_MAX // 2 : 2], times[1 : MARKS_MAX // 2 : 2]
            indexes.append(state.index)
            times.append(state.time_ms)
        if (arrival := state.moves.arrival) is not self._arrival:
            self._arrival = arrival
            if changes.restored:  # the snapshot may hold several moves
                self.arrivals.update(dict.fromkeys(state.sharding.ownership, state.index))
            elif arrival is not None and arrival.step is ArrivalStep.ACTIVE:
                self.arrivals.update(dict.fromkeys(arrival.namespaces, state.index))
