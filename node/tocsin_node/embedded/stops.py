"""Tells when a request to stop has reached a handler that sleeps in cluster time.

The request cancels the handler's task on another thread. Until then, the handler still counts as
asleep, and time would run on for as long as that thread happens to be delayed.
"""

import asyncio
from collections.abc import Callable

# A cancellation takes an iteration of the loop for each task between the handler and its sleep.
LOOP_ITERATIONS = 10


class StopDelivery:
    """The stop requests of one worker. Methods run on the nodes' event loop.

    Args:
        stopping: returns the worker's attempts that were asked to stop.
        loop: the event loop of its async handlers.
    """

    def __init__(
        self, stopping: Callable[[], list[object]], loop: asyncio.AbstractEventLoop
    ) -> None:
        self._stopping = stopping
        self._loop = loop
        self._seen: set[object] = set()
        self._delivery: asyncio.Future[None] | None = None

    def waits(self) -> bool:
        """Whether the handlers' loop has yet to act on a request."""
        stopping = set(self._stopping())
        if stopping - self._seen and self._loop.is_running():
            turns = asyncio.run_coroutine_threadsafe(_take_turns(), self._loop)
            self._delivery = asyncio.wrap_future(turns)
        self._seen = stopping
        return self._delivery is not None and not self._delivery.done()


async def _take_turns() -> None:
    for _ in range(LOOP_ITERATIONS):
        await asyncio.sleep(0)
