"""The pace that the leader of a large fleet gives a session, and timers that sleep or stall."""

import asyncio
import time
from collections.abc import Callable
from typing import NamedTuple

from tocsin import _convert
from tocsin.v1 import worker_pb2

INTERVAL_MAX = 30.0  # seconds
RETURN_AFTER_MAX = 120.0  # seconds
STALL = 1.0  # an event loop that was blocked for more than this many seconds has stalled


class Pace(NamedTuple):
    """See `Pace` in worker.proto. Durations are in seconds."""

    interval: float
    return_after: float
    fleet_return: float
    membership_index: int
    ready_in: float | None = None
    is_crowded: bool = False


def pace_of(answer: worker_pb2.Welcome | worker_pb2.HeartbeatAck) -> Pace | None:
    if not answer.HasField("pace"):
        return None
    pace = answer.pace
    return Pace(
        min(_convert.seconds(pace.interval), INTERVAL_MAX),
        min(_convert.seconds(pace.return_after), RETURN_AFTER_MAX),
        _convert.seconds(pace.fleet_return),
        pace.membership_index,
        _convert.seconds(pace.ready_in) if pace.HasField("ready_in") else None,
        pace.crowded,
    )


async def woken(event: asyncio.Event, within: float) -> None:
    """Waits until the event is next set, for at most `within` seconds."""
    event.clear()
    timer = asyncio.get_running_loop().call_later(within, event.set)
    try:
        await event.wait()
    finally:
        timer.cancel()


class Stalls:
    """Detects that an event loop was blocked, from the times at which it calls `check`."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock  # unlike `time.monotonic`, it advances while the machine sleeps
        self._checked = time.monotonic(), clock()

    def check(self, asleep: float = 0.0) -> tuple[float, str] | None:
        """Returns the length and cause of the stall since the previous call, if there was one.

        Args:
            asleep: the further seconds for which the caller may have slept on purpose.
        """
        monotonic_before, before = self._checked
        _, now = self._checked = time.monotonic(), self._clock()
        if (blocked := now - before) <= STALL + asleep:
            return None
        # This span encloses the other, so a pause between two readings cannot look like sleep.
        awake = time.monotonic() - monotonic_before
        if blocked - awake > STALL:
            return blocked, "the machine was suspended"
        return blocked, "this process was stopped or starved of CPU"
