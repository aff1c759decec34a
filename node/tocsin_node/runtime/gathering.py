"""Lets workers' reports and retries share the next log entry while fires are being batched.

Under steady load the leader commits an entry for each batch of fires anyway, and a small entry
costs every node as much as several runs do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

GATHER_MS = 50  # the longest that a fire or a report waits for a batch


class Gathering:
    """Delays small proposals until the next proposal, so that they share its entry.

    Attributes:
        until_ms: the cluster time at which batching ends. The ticker sets it.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self.until_ms = 0
        self._waiting: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None

    def is_active(self) -> bool:
        return self._now_ms() < self.until_ms

    def last_tick_ms(self, time_ms: int) -> int:
        """Rounds an instant down to a multiple of GATHER_MS, if batching is active then."""
        return time_ms - time_ms % GATHER_MS if time_ms < self.until_ms else time_ms

    def next_tick_ms(self, time_ms: int) -> int:
        """As `last_tick_ms`, but rounds up."""
        return time_ms + -time_ms % GATHER_MS if time_ms < self.until_ms else time_ms

    async def wait(self) -> None:
        """Returns when something else is proposed, or at once if the cluster is quiet."""
        if not self.is_active():
            return
        loop = asyncio.get_running_loop()
        if self._timer is None:
            self._timer = loop.call_later(GATHER_MS / 1_000, self.release)
        self._waiting.append(released := loop.create_future())
        await released

    def release(self) -> None:
        """Called before each proposal, so that those who wait join its entry."""
        if self._timer is None:
            return
        self._timer.cancel()
        self._timer, waiting, self._waiting = None, self._waiting, []
        for released in waiting:
            if not released.done():
                released.set_result(None)
