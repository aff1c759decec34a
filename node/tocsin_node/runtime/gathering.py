"""Lets workers' reports and retries share a log entry that is about to be proposed anyway.

That is the next batch of fires under steady load, or the grant that refills the worker's slots. A
small entry costs every node as much as several runs do.
"""

import asyncio
from collections.abc import Callable

GATHER_MS = 50  # the longest that a retry or a report waits for a batch
REFILL_MS = 2  # the longest that a report waits for the grant that follows it


class Gathering:
    """Delays small proposals until the next proposal, so that they share its entry.

    Attributes:
        until_ms: the cluster time at which batching ends. The ticker sets it.
        is_crowded: workers wait for their turns, so grants will follow. The dispatcher sets it.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self.until_ms = 0
        self.is_crowded = False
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

    async def wait(self, *, expects_grant: bool = False) -> None:
        """Returns when something else is proposed, or at once if nothing is expected."""
        is_active = self.is_crowded or self.is_active()
        if not (is_active or expects_grant):
            return
        loop = asyncio.get_running_loop()
        if self._timer is None:
            wait_ms = GATHER_MS if is_active else REFILL_MS
            self._timer = loop.call_later(wait_ms / 1_000, self.release)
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
