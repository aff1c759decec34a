"""Time slicing for loops over user-sized data.

Raft shares the event loop with everything else, so a leader that computes for an election timeout
is deposed. Any loop whose length depends on users' data must yield through a `TimeSlice`. The
replicated state may change during each pause.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from itertools import islice
from operator import itemgetter
from typing import Protocol, TypeVar

SLICE_MS = 4  # of work between two turns of the event loop
LONG_STEP_MS = 10  # a slice that runs over by this much is followed by a longer pause
SHARED_SLICE_MS = 20  # the same for all tasks of a `SharedSlice` together
RESUMED_MAX = 100  # of its tasks in one turn; waking more than fit would only cost time
HEAD_START = 5_000  # earlier arrivals that an urgent task passes; finite, so that none starves
STEPS_PER_CHECK = 32  # cheap steps between two clock readings

_T = TypeVar("_T")


class ElapsedClock(Protocol):
    def elapsed_ms(self) -> int: ...


async def serve_others() -> None:
    """Pauses for two turns of the loop. After one, a task resumes ahead of timers and sockets."""
    await asyncio.sleep(0)
    await asyncio.sleep(0)


class TimeSlice:
    """The time that one task may compute before it yields. Starts when it is created."""

    def __init__(self, clock: ElapsedClock, length_ms: int = 0) -> None:
        self._elapsed_ms = clock.elapsed_ms
        self._length_ms = length_ms or SLICE_MS
        self._end_ms = self._elapsed_ms() + self._length_ms

    def expired(self) -> bool:
        return self._elapsed_ms() >= self._end_ms

    async def pause(self) -> None:
        """Lets other tasks run, then starts the next slice."""
        if self._elapsed_ms() >= self._end_ms + LONG_STEP_MS:
            await asyncio.sleep(0)  # See `serve_others`.
        await self._yield()
        self._end_ms = self._elapsed_ms() + self._length_ms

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


class SharedSlice:
    """Limits the time that many tasks together compute in one turn of the event loop.

    Each task awaits `admit` before a bounded step, such as handling one frame.
    """

    def __init__(self, clock: ElapsedClock) -> None:
        self._elapsed_ms = clock.elapsed_ms
        self._end_ms: int | None = None  # None until the first step of a turn
        self._arrivals = self._full_since_ms = 0
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []

    async def admit(self, *, urgent: bool = False) -> None:
        """Returns in a turn that has time left. Waiting tasks resume in order of arrival."""
        self._arrivals += 1
        arrival = self._arrivals - HEAD_START * urgent
        is_behind = bool(self._waiting)
        while is_behind or (self._end_ms is not None and self._elapsed_ms() >= self._end_ms):
            is_behind = False
            next_turn = asyncio.get_running_loop().create_future()
            self._waiting.append((arrival, next_turn))
            await next_turn
        if self._end_ms is None:
            self._end_ms = self._full_since_ms = self._elapsed_ms() + SHARED_SLICE_MS
            asyncio.get_running_loop().call_soon(self._end_turn)

    def full_for_ms(self) -> int:
        """For how long every turn has left tasks waiting."""
        return 0 if self._end_ms is None else max(0, self._elapsed_ms() - self._full_since_ms)

    def _end_turn(self) -> None:
        self._waiting.sort(key=itemgetter(0))
        waiting, self._waiting = self._waiting[:RESUMED_MAX], self._waiting[RESUMED_MAX:]
        if not waiting:
            self._end_ms = None
            return
        # The slice stays expired until just before they resume, so no newcomer can use it up.
        self._end_ms = self._elapsed_ms()
        asyncio.get_running_loop().call_soon(self._resume)
        for _, next_turn in waiting:
            if not next_turn.done():
                next_turn.set_result(None)

    def _resume(self) -> None:
        self._end_ms = self._elapsed_ms() + SHARED_SLICE_MS
        asyncio.get_running_loop().call_soon(self._end_turn)


class TurnOf(TimeSlice):
    """The slice of an admitted task whose step is long. A pause waits to be admitted again.

    Plain slices would let many such tasks fill one turn of the event loop together.
    """

    def __init__(self, shared: SharedSlice, clock: ElapsedClock) -> None:
        super().__init__(clock)
        self._shared = shared

    async def _yield(self) -> None:
        await asyncio.sleep(0)
        await self._shared.admit()
