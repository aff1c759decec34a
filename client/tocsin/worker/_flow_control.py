"""How many assignments a worker has waiting for their begin: as many as it begins in time.

Slots say how many attempts may be under way; they do not say how fast attempts can be begun. A
worker that takes more than it can begin within a second gives them back, the leader hands them out
again, and all are busier than before. So what has not begun yet is bounded by a window, which
halves when something began late, and grows while it is what holds the worker back. Pure: the time
is an argument.
"""

from __future__ import annotations

from collections.abc import Sequence

WINDOW_FIRST = 1_000  # fewer slots than this, and the window holds nothing back at first
WINDOW_MIN = 16
LATE = 0.3  # seconds from the receipt of an assignment to its begin
EARLY = 0.1
CUT_EVERY = 0.5  # seconds; what waited already when the window was cut says nothing new
PORTIONS = 2  # of a full window, so that one is in hand while the next is being granted


class Pace:
    """The window of one worker process.

    Attributes:
        window: how many assignments may wait for their begin.
        is_limiting: the window, and not the slots, limited the last result of `free`.
    """

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self.window = min(slots, WINDOW_FIRST)
        self.is_limiting = False
        self._cut_time = float("-inf")

    def free(self, free_slots: int, unbegun: int) -> int:
        """How many more may come, of so many free slots, while so many wait for their begin."""
        left = max(0, self.window - unbegun)
        self.is_limiting = left < free_slots
        return min(free_slots, left)

    def portion(self) -> int:
        """The least credit that is worth a shard's turn. A slot that is scarce never waits."""
        return max(1, self.window // PORTIONS) if self.is_limiting else 1

    def begun(self, waits: Sequence[float], now: float) -> None:
        """Attempts have begun, so many seconds after their assignments came."""
        if max(waits) > LATE:
            if now - self._cut_time >= CUT_EVERY:
                self.window = max(min(WINDOW_MIN, self._slots), self.window // 2)
                self._cut_time = now
        elif self.is_limiting:
            early_count = sum(waited < EARLY for waited in waits)
            self.window = min(self._slots, self.window + early_count)
