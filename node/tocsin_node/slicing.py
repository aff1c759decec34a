"""Time slicing for loops over user-sized data.

Raft shares the event loop with everything else, so a leader that computes for an election timeout
is deposed. Any loop whose length depends on users' data must yield through a `TimeSlice`. The
replicated state may change during each pause.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from itertools import islice
from typing import Protocol, TypeVar

SLICE_MS = 4  # of work between two turns of the event loop
STEPS_PER_CHECK = 32  # cheap steps between two clock readings

_T = TypeVar("_T")


class ElapsedClock(Protocol):
    def elapsed_ms(self) -> int: ...


class TimeSlice:
    """The time that one task may compute before it yields. Starts when it is created."""

    def __init__(self, clock: ElapsedClock) -> None:
        self._elapsed_ms = clock.elapsed_ms
        self._end_ms = self._elapsed_ms() + SLICE_MS

    def expired(self) -> bool:
        return self._elapsed_ms() >= self._end_ms

    async def pause(self) -> None:
        """Lets other tasks run, then starts the next slice."""
        await self._yield()
        self._end_ms = self._elapsed_ms() + SLICE_MS

    async def pause_if_expired(self) -> None:
        if self.expired():
            await self.pause()

    async def parts(self, items: Iterable[_T], size: int = 0) -> AsyncIterator[list[_T]]:
        """Yields the items in short lists, and pauses between lists when the slice has expired.

        Args:
            items: must tolerate the pauses, so pass a copy of a dict that may change.
            size: items per list; `STEPS_PER_CHECK` by default.
        """
        remaining = iter(items)
        while part := list(islice(remaining, size or STEPS_PER_CHECK)):
            yield part
            await self.pause_if_expired()

    async def run(self, steps: Iterable[object]) -> None:
        """Exhausts a generator that yields after each cheap step of its work."""
        for count, _ in enumerate(steps, start=1):
            if count % STEPS_PER_CHECK == 0 and self.expired():
                await self.pause()

    async def _yield(self) -> None:
        await asyncio.sleep(0)
