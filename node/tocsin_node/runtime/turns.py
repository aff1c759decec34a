"""Limits concurrent work, and shares the slots fairly among callers."""

import asyncio
import contextlib
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator


class Turns:
    """A semaphore that serves its callers round-robin, and each caller's waits in order.

    Args:
        slots: how many may be held at once.
        slots_each: how many one caller may hold. Fewer than `slots` keeps room for others while
            one caller's work is slow.
    """

    def __init__(self, slots: int, slots_each: int | None = None) -> None:
        self._free = slots
        self._slots_each = slots_each or slots
        self._held = Counter[str]()
        self._waiting: dict[str, OrderedDict[asyncio.Future[None], None]] = {}
        self._next: OrderedDict[str, None] = OrderedDict()  # callers that wait and may hold more

    def try_acquire(self, caller: str) -> bool:
        """Takes a slot if that needs no wait."""
        if not self._free or self._held[caller] >= self._slots_each:
            return False
        self._free -= 1
        self._held[caller] += 1
        return True

    async def acquire(self, caller: str) -> None:
        if self.try_acquire(caller):
            return
        granted = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(caller, OrderedDict())[granted] = None
        self._line_up(caller)
        try:
            await granted
        except asyncio.CancelledError:
            if granted.cancelled():
                self._waiting.get(caller, OrderedDict()).pop(granted, None)
                self._line_up(caller)
            else:
                self.release(caller)
            raise

    def release(self, caller: str) -> None:
        self._free += 1
        self._held[caller] -= 1
        if not self._held[caller]:
            del self._held[caller]
        self._line_up(caller)
        while self._free and self._next:
            chosen, _ = self._next.popitem(last=False)
            granted, _ = self._waiting[chosen].popitem(last=False)
            if not granted.cancelled():
                self.try_acquire(chosen)
                granted.set_result(None)
            self._line_up(chosen)

    @contextlib.asynccontextmanager
    async def slot(self, caller: str) -> AsyncIterator[None]:
        await self.acquire(caller)
        try:
            yield
        finally:
            self.release(caller)

    def _line_up(self, caller: str) -> None:
        if not self._waiting.get(caller):
            self._waiting.pop(caller, None)
            self._next.pop(caller, None)
        elif self._held[caller] < self._slots_each:
            self._next.setdefault(caller)
