"""Appends empty entries to an idle shard's log, so that its cluster time visibly advances.

Feeds that span shards are ordered by cluster time. Only an applied entry proves that no earlier
one can follow, whoever leads next.
"""

import asyncio
import contextlib

from tocsin_node.admission import RequestError
from tocsin_node.runtime.tasks import spawn
from tocsin_node.shards.node import ShardNode
from tocsin_node.shards.procedures import Procedure

IDLE_MS = 1_000  # an open watch advances a log whose last entry is older
WAIT_S = 1.5
POLL_S = 0.01

_TICK = Procedure("spanning.tick", int, int)


class Ticks:
    def __init__(self, node: ShardNode) -> None:
        self._node = node
        self._replica = node.replica
        self._one_entry = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        node.procedures.add(_TICK, self._tick)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def advance_if_idle(self) -> None:
        """Proposes an empty entry if the log is idle, without waiting for it."""
        time_ms = self._replica.state.time_ms
        is_idle = self._replica.clock.now_ms() - time_ms > IDLE_MS
        if is_idle and (self._task is None or self._task.done()):
            self._task = spawn(self.wait_past(time_ms), "advancing an idle shard's time")

    async def wait_past(self, time_ms: int) -> None:
        """Waits until this node has applied an entry after `time_ms`, but gives up after WAIT_S."""
        with contextlib.suppress(RequestError, TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while self._replica.state.time_ms <= time_ms:
                    reached_ms = await self._node.peers.call(self._node.shard_id, _TICK, time_ms)
                    if self._replica.state.time_ms < reached_ms or reached_ms <= time_ms:
                        await asyncio.sleep(POLL_S)

    async def _tick(self, time_ms: int) -> int:
        replica = self._replica
        async with self._one_entry:
            if replica.state.time_ms <= time_ms < replica.clock.now_ms():
                await replica.record_time(timeout=WAIT_S)
        return replica.state.time_ms
