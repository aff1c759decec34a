"""Lets workers' reports and retries share a log entry that is about to be proposed anyway.

That is the next batch of fires under steady load, or the grant that refills the worker's slots. A
small entry costs every node as much as several runs do.

While triggers are frequent, it can also be the next trigger. That one is not certain to come, so a
report *lingers* for it only if nothing waits for the report.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Container

GATHER_MS = 50  # the longest that a retry or a report waits for a batch
REFILL_MS = 2  # the longest that a report waits for the grant that follows it
FREQUENT_MS = 250  # another trigger is expected while two have arrived within this time


class Gathering:
    """Delays small proposals until the next proposal, so that they share its entry.

    Attributes:
        until_ms: the cluster time at which batching ends. The ticker sets it.
        is_crowded: workers wait for their turns, so grants will follow. The dispatcher sets it.
        watched: the names of the runs for which callers wait. `RunWatches` sets it.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self.until_ms = 0
        self.is_crowded = False
        self.watched: Container[str] = ()
        self._trigger_times_ms = deque([0, 0], maxlen=2)
        self._is_lingering = False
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

    def note_trigger(self) -> None:
        self._trigger_times_ms.append(self._now_ms())

    def expects_trigger(self) -> bool:
        """Whether a trigger is the likeliest next proposal."""
        if self._now_ms() - self._trigger_times_ms[0] >= FREQUENT_MS:
            return False
        return not (self.is_crowded or self.is_active())

    async def wait(self, *, expects_grant: bool = False) -> None:
        """Returns when something else is proposed, or at once if nothing is expected."""
        self.end_lingering()
        if self.is_crowded or self.is_active():
            await self._next_release(GATHER_MS)
        elif expects_grant:
            await self._next_release(REFILL_MS)

    def linger(self) -> asyncio.Future[None]:
        """The future is done when something else is proposed, or at `end_lingering`."""
        self._is_lingering = True
        return self._next_release(GATHER_MS)

    def end_lingering(self) -> None:
        """Call this when something may have begun to wait for a report that lingers."""
        if self._is_lingering:
            self.release()

    def _next_release(self, within_ms: int) -> asyncio.Future[None]:
        loop = asyncio.get_running_loop()
        if self._timer is None:
            self._timer = loop.call_later(within_ms / 1_000, self.release)
        self._waiting.append(released := loop.create_future())
        return released

    def release(self) -> None:
        """Called before each proposal, so that those who wait join its entry."""
        if self._timer is None:
            return
        self._timer.cancel()
        self._is_lingering = False
        self._timer, waiting, self._waiting = None, self._waiting, []
        for released in waiting:
            if not released.done():
                released.set_result(None)
