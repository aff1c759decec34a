"""Shares a scan between all callers, and repeats it rarely enough to use about 1 % of a core."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Generic, Protocol, TypeVar

from tocsin_node.runtime.slicing import ElapsedClock
from tocsin_node.runtime.tasks import spawn
from tocsin_node.service._pages import Slices

QUICK_US = 2_000  # a scan that costs at most this much CPU time is repeated for every caller
REST_FACTOR = 100


class Scan(Protocol):
    def steps(self) -> Iterator[None]:
        """Performs the scan, yielding after each step. The state may change between steps."""

    def cost_us(self) -> int:
        """Estimates the CPU time, in microseconds, of running the scan again.

        The time is not measured, because a scan pauses often, so most of its elapsed time is spent
        in other tasks.
        """


_S = TypeVar("_S", bound=Scan)


class Shared(Generic[_S]):
    def __init__(
        self, clock: ElapsedClock, slices: Slices, begin: Callable[[], _S], *, rest_max_ms: int
    ) -> None:
        self._clock, self._slices, self._begin = clock, slices, begin
        self._rest_max_ms = rest_max_ms
        self.last: _S | None = None  # the newest finished scan
        self._end_ms = 0
        self._task: asyncio.Task[_S] | None = None

    async def get(self) -> _S:
        """Returns the last scan if it is recent enough, and otherwise waits for a new one.

        A result older than `_rest_ms` starts a new scan in the background, but is still returned
        until it is twice that old.
        """
        last, age_ms, rest_ms = self.last, self._clock.elapsed_ms() - self._end_ms, self._rest_ms()
        if last is not None and age_ms < rest_ms:
            return last
        task = self._task = self._task or spawn(self._run(), "computing usage")
        if last is not None and age_ms < 2 * rest_ms:
            return last
        # The scan continues if this caller is cancelled, so that its next call finds the result.
        return await asyncio.shield(task)

    def forget(self) -> None:
        """Makes the next caller wait for a new scan."""
        self._task, self._end_ms = None, self._clock.elapsed_ms() - 2 * self._rest_max_ms

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _rest_ms(self) -> int:
        cost_us = 0 if self.last is None else self.last.cost_us()
        return 0 if cost_us <= QUICK_US else min(cost_us * REST_FACTOR // 1000, self._rest_max_ms)

    async def _run(self) -> _S:
        try:
            scan = self._begin()
            await self._slices.begin().run(scan.steps())
            if self._task is asyncio.current_task():
                self.last, self._end_ms = scan, self._clock.elapsed_ms()
            self.last = self.last or scan
            return scan
        finally:
            if self._task is asyncio.current_task():
                self._task = None
