"""Bounds the calls that a client has in flight. The others wait here, in order.

A node reads calls one at a time, and gRPC cancels those beyond about a thousand unread ones. Sent
all at once, a burst would fail, be retried, and delay every other caller.
"""

from __future__ import annotations

import asyncio
import time

from tocsin._transport import retry
from tocsin.errors import ApiError, DeadlineExceeded

IN_FLIGHT_MAX = 32


class CallQueue:
    """The slots of one pool, on one event loop.

    A call keeps its slot between tries, so an outage is not met by thousands of retries.
    """

    def __init__(self, size: int) -> None:
        self.failure: retry.Failure | None = None  # the latest, unless a call succeeded since
        self._slots = asyncio.Semaphore(size)
        self._usual_s = 0.0  # a moving average of how long a call holds its slot

    async def enter(self, deadline: float, timeout: float) -> bool:
        """Takes a slot. Returns False if none is free while the call could still finish.

        Without that margin, a queue that stays full would send every call just as it expires.
        """
        if not self._slots.locked():
            return await self._slots.acquire()
        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                await self._slots.acquire()
        except TimeoutError:
            return False
        if deadline - time.monotonic() < min(2 * self._usual_s, timeout / 2):
            self._slots.release()
            return False
        return True

    def leave(self, held_s: float) -> None:
        self._usual_s += (held_s - self._usual_s) / 16
        self._slots.release()

    def expired(self, what: str, timeout: float) -> ApiError:
        """The error of a call that was never sent. In an outage it is that of the calls ahead."""
        if self.failure is not None:
            return retry.out_of_time([self.failure], what=what, timeout=timeout, request_id=None)
        return DeadlineExceeded(
            f"{what} was not sent within {timeout:g} s, because this client's earlier calls "
            "had not finished",
            hint="raise the timeout, make fewer calls at once, or use a batch call like apply_jobs",
        )
