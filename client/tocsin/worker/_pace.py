"""The pace that the leader of a large fleet gives a session, and timers that can sleep long."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from tocsin import _convert
from tocsin.v1 import worker_pb2

INTERVAL_MAX = 30.0  # seconds
RETURN_AFTER_MAX = 120.0  # seconds


class Pace(NamedTuple):
    """See `Pace` in worker.proto. Durations are in seconds."""

    interval: float
    return_after: float
    fleet_return: float
    membership_index: int


def pace_of(answer: worker_pb2.Welcome | worker_pb2.HeartbeatAck) -> Pace | None:
    if not answer.HasField("pace"):
        return None
    pace = answer.pace
    return Pace(
        min(_convert.seconds(pace.interval), INTERVAL_MAX),
        min(_convert.seconds(pace.return_after), RETURN_AFTER_MAX),
        _convert.seconds(pace.fleet_return),
        pace.membership_index,
    )


async def woken(event: asyncio.Event, within: float) -> None:
    """Waits until the event is next set, for at most `within` seconds."""
    event.clear()
    timer = asyncio.get_running_loop().call_later(within, event.set)
    try:
        await event.wait()
    finally:
        timer.cancel()
