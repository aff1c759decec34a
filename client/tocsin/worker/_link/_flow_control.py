"""Limits how many assignments a worker holds whose handlers have not been called yet.

Slots limit concurrency, but not how fast attempts can start. A worker returns an assignment to the
leader if it cannot start it within a second, and dispatching the run again only adds load. The
number of waiting assignments therefore has a limit, called the window. The window halves when an
attempt starts late, and grows when attempts start promptly while it holds back free slots. This
module reads no clock.
"""

from collections.abc import Sequence

WINDOW_FIRST = 1_000  # the initial window; a worker with fewer slots starts at its slot count
WINDOW_MIN = 16
LATE = 0.3  # the window halves if an attempt waits more seconds than this for its handler call
EARLY = 0.1
CUT_EVERY = 0.5  # seconds between two halvings, so that one backlog does not cause several
# When the window limits the worker more than its slots do, shards are offered runs in batches of
# the window divided by this number. One batch can then execute while the next is being assigned.
PORTIONS = 2


class StartWindow:
    """Limits how many assignments may wait in this worker for their handlers to be called.

    Attributes:
        window: the most assignments that may be waiting for their handler to be called.
        cap: a further limit, during and after a block of the handlers' loop.
        is_limiting: whether the last call of `free` returned less than the free slots because of
            the window.
    """

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self.window = min(slots, WINDOW_FIRST)
        self.cap: int | None = None
        self.is_limiting = False
        self._cut_time = float("-inf")

    def free(self, free_slots: int, unbegun: int) -> int:
        """Returns how many more assignments to accept, when `unbegun` are waiting to start."""
        most = self.window if self.cap is None else min(self.window, self.cap)
        left = max(0, most - unbegun)
        self.is_limiting = left < free_slots
        return min(free_slots, left)

    def portion(self) -> int:
        """Returns the fewest slots to offer a shard at once.

        That is 1, or a fraction of the window while the window holds back free slots.
        """
        return max(1, self.window // PORTIONS) if self.is_limiting and self.cap is None else 1

    def begun(self, waits: Sequence[float], now: float) -> None:
        """Resizes the window from `waits`, the seconds that attempts waited for their handlers."""
        if max(waits) > LATE:
            if now - self._cut_time >= CUT_EVERY:
                self.window = max(min(WINDOW_MIN, self._slots), self.window // 2)
                self._cut_time = now
        elif self.is_limiting:
            early_count = sum(waited < EARLY for waited in waits)
            self.window = min(self._slots, self.window + early_count)
