"""Limits how many assignments a worker holds whose handlers have not been called yet.

Slots limit concurrency, but not how fast attempts can start. A worker releases assignments that it
cannot start within a second, and dispatching them again only adds load. A window therefore bounds
the backlog. The window halves when an attempt starts late, and grows while it is the limiting
factor. This module reads no clock.
"""

from __future__ import annotations

from collections.abc import Sequence

WINDOW_FIRST = 1_000  # initial size; it does not limit a worker with fewer slots
WINDOW_MIN = 16
LATE = 0.3  # seconds from assignment to handler call, above which the window shrinks
EARLY = 0.1
CUT_EVERY = 0.5  # seconds between two halvings, so that one backlog does not cause several
# When the window is the limit, it is offered to shards in this many parts, so that one part can
# execute while the next is being assigned.
PORTIONS = 2


class StartWindow:
    """The flow-control window of one worker process.

    Attributes:
        window: the most assignments that may be waiting for their handler to be called.
        is_limiting: the window, and not the slots, limited the last result of `free`.
    """

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self.window = min(slots, WINDOW_FIRST)
        self.is_limiting = False
        self._cut_time = float("-inf")

    def free(self, free_slots: int, unbegun: int) -> int:
        """How many more assignments to accept, given the free slots and the unstarted backlog."""
        left = max(0, self.window - unbegun)
        self.is_limiting = left < free_slots
        return min(free_slots, left)

    def portion(self) -> int:
        """Returns the fewest runs to offer a shard at once: 1, unless the window is the limit."""
        return max(1, self.window // PORTIONS) if self.is_limiting else 1

    def begun(self, waits: Sequence[float], now: float) -> None:
        """Adjusts the window. `waits` are the seconds from assignment to handler call."""
        if max(waits) > LATE:
            if now - self._cut_time >= CUT_EVERY:
                self.window = max(min(WINDOW_MIN, self._slots), self.window // 2)
                self._cut_time = now
        elif self.is_limiting:
            early_count = sum(waited < EARLY for waited in waits)
            self.window = min(self._slots, self.window + early_count)
