"""Lets tasks proceed together while their amounts fit within a limit.

It is a semaphore of which a task takes several units at once. Tasks enter in the order of their
arrival, so small amounts do not starve a large one.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class Room:
    def __init__(self) -> None:
        self._used = 0
        self._door = asyncio.Lock()  # held by the task that enters next
        self._has_left = asyncio.Event()

    @asynccontextmanager
    async def taking(self, amount: int, *, limit: int) -> AsyncIterator[None]:
        """An amount above the limit enters once the room is empty."""
        async with self._door:
            while self._used and self._used + amount > limit:
                self._has_left.clear()
                await self._has_left.wait()
            self._used += amount
        try:
            yield
        finally:
            self._used -= amount
            self._has_left.set()
