"""The timers that all worker sessions share: keepalives, silence checks and delayed sends."""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

from tocsin_node.runtime.slicing import SHARED_SLICE_MS, ElapsedClock, TimeSlice
from tocsin_node.runtime.tasks import cancel_and_wait, keep_running

PULSE_S = 0.5  # interval between checks for a silent worker
# A stream that has sent nothing for this long sends a keepalive frame. Normally the replies to a
# worker's heartbeats are frequent enough to make that unnecessary.
KEEPALIVE_MS = 900
KEEPALIVE_STEP_MS = 25  # the shortest sleep of that timer, so that it checks many streams at once
HOLD_CHECK_S = 0.02
# A stream may delay frames to send them together with new assignments, but only until this long
# after its last write. A worker that hears nothing for 1 s tries another node.
HOLD_MS_MAX = 700


class Timed(Protocol):
    """The methods of a worker's `SessionStream` that the timers call."""

    def pulse(self) -> None: ...
    def keep_alive(self) -> None: ...
    def expects_runs(self) -> bool: ...
    def flush(self) -> None: ...
    def fail(self, error: Exception, what: str) -> None: ...


class SessionTimers:
    """Runs the timers of all streams in three shared tasks, which stop when no stream is left.

    A paced stream rests between its heartbeats. No timer visits it meanwhile.
    """

    def __init__(self, clock: ElapsedClock) -> None:
        self._clock = clock
        # When each stream that is not resting last began a write, least recent first.
        self._written_ms: OrderedDict[Timed, int] = OrderedDict()
        self._pulses = 0
        self._resting: dict[Timed, int] = {}  # the pulse at which each rest ends
        self._rest_ends: dict[int, dict[Timed, None]] = {}  # the same, by pulse
        self._held: dict[Timed, None] = {}
        self._any_held = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    def __len__(self) -> int:
        return len(self._written_ms) + len(self._resting)

    def add(self, stream: Timed) -> None:
        self._written_ms[stream] = self._clock.elapsed_ms()
        if not self._tasks:
            steps = self._pulse, self._keep_alive, self._release
            self._tasks = [
                keep_running(partial(self._repeat, step), "a worker session timer")
                for step in steps
            ]

    async def remove(self, stream: Timed) -> None:
        self.rouse(stream)
        del self._written_ms[stream]
        self._held.pop(stream, None)
        if not self:
            tasks, self._tasks = self._tasks, []
            await cancel_and_wait(*tasks)

    def rest(self, stream: Timed, length_ms: int) -> None:
        del self._written_ms[stream]
        end = self._resting[stream] = self._pulses + math.ceil(length_ms / 1_000 / PULSE_S)
        self._rest_ends.setdefault(end, {})[stream] = None

    def rouse(self, stream: Timed) -> None:
        """Ends a stream's rest, if it has one."""
        if (end := self._resting.pop(stream, None)) is not None:
            del self._rest_ends[end][stream]
            self._written_ms[stream] = self._clock.elapsed_ms()

    def writes(self, stream: Timed) -> None:
        """Records that a stream starts to write its queued frames."""
        if stream in self._written_ms:
            self._written_ms[stream] = self._clock.elapsed_ms()
            self._written_ms.move_to_end(stream)
        self._held.pop(stream, None)

    def hold(self, stream: Timed) -> None:
        """Delays a stream's queued frames, to send them with assignments that are expected soon."""
        self._held[stream] = None
        self._any_held.set()

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                await step()
            except Exception as error:
                for stream in self._written_ms:
                    stream.fail(error, "timers")

    async def _pulse(self) -> None:
        await asyncio.sleep(PULSE_S)
        self._pulses += 1
        for stream in list(self._rest_ends.get(self._pulses, ())):
            self.rouse(stream)
        self._rest_ends.pop(self._pulses, None)
        async for streams in TimeSlice(self._clock).parts(list(self._written_ms)):
            for stream in streams:
                stream.pulse()

    async def _keep_alive(self) -> None:
        written_ms, now_ms = self._written_ms, self._clock.elapsed_ms()
        left_ms = next(iter(written_ms.values()), now_ms) + KEEPALIVE_MS - now_ms
        await asyncio.sleep(max(left_ms, KEEPALIVE_STEP_MS) / 1_000)
        idle_ms = self._clock.elapsed_ms() - KEEPALIVE_MS
        time_slice = TimeSlice(self._clock, SHARED_SLICE_MS)
        while written_ms and written_ms[stream := next(iter(written_ms))] <= idle_ms:
            self.writes(stream)
            stream.keep_alive()
            await time_slice.pause_if_expired()

    async def _release(self) -> None:
        await self._any_held.wait()
        await asyncio.sleep(HOLD_CHECK_S)
        overdue_ms = self._clock.elapsed_ms() - HOLD_MS_MAX
        async for streams in TimeSlice(self._clock).parts(list(self._held)):
            for stream in filter(self._held.__contains__, streams):
                if (
                    self._written_ms.get(stream, overdue_ms) <= overdue_ms
                    or not stream.expects_runs()
                ):
                    del self._held[stream]
                    stream.flush()
        if not self._held:
            self._any_held.clear()
