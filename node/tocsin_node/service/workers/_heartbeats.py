"""Renews leases on heartbeats.

A heartbeat is answered only after a majority has confirmed that this node still leads. One such
round of confirmation serves all the heartbeats that wait for it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from typing import NamedTuple, Protocol

from tocsin.v1 import worker_pb2
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.leases import Leases
from tocsin_node.raft.errors import RaftError
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import SHARED_SLICE_MS, TimeSlice
from tocsin_node.runtime.tasks import keep_running

# After each confirmation of leadership, wait 1 ms per this many workers, so that more heartbeats
# share the next one.
SESSIONS_PER_PAUSE_MS = 10
PAUSE_MS_MAX = 40

log = logging.getLogger(__name__)


class Sender(Protocol):
    """The stream that a heartbeat came from."""

    def acknowledge(self, ack: worker_pb2.HeartbeatAck, *, urgent: bool) -> None: ...
    def fail(self, error: Exception, what: str) -> None: ...


class _Unanswered(NamedTuple):
    """A heartbeat that waits for confirmation of leadership, and which leases it renewed."""

    sender: Sender
    instance_id: str
    seq: int
    leases: list[worker_pb2.Lease]
    named: list[tuple[str, int]]  # `leases` as run name and token
    renewed: list[bool]


class Heartbeats:
    """The unanswered heartbeats of one node's sessions."""

    def __init__(self, replica: Replica, dispatcher: Dispatcher, leases: Leases) -> None:
        self._replica = replica
        self._dispatcher = dispatcher
        self._leases = leases
        self._waiting: list[_Unanswered] = []
        self._task: asyncio.Task[None] | None = None

    def take(self, sender: Sender, instance_id: str, heartbeat: worker_pb2.Heartbeat) -> None:
        """Renews the leases now, and acknowledges them once leadership is confirmed.

        An unconfirmed renewal is safe: it can only delay an expiry.
        """
        items, progress = heartbeat.items[:], self._dispatcher.progress
        leases = [item.lease for item in items]
        named = [(lease.run, lease.fencing_token) for lease in leases]
        renewed = self._leases.renew(named, instance_id) if named else []
        for item, (run, _), kept in zip(items, named, renewed, strict=True):
            if kept and (item.progress or progress) and math.isfinite(item.progress):
                progress[run] = min(max(item.progress, 0.0), 1.0)
        self._waiting.append(
            _Unanswered(sender, instance_id, heartbeat.seq, leases, named, renewed)
        )
        if self._task is None or self._task.done():
            self._task = keep_running(self._run, "answering heartbeats")

    async def clear(self) -> None:
        """Drops the unanswered heartbeats, once the last session has ended."""
        task, self._task, self._waiting = self._task, None, []
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _run(self) -> None:
        while self._waiting:
            batch, self._waiting = self._waiting, []
            try:
                await self._leases.confirm()
                # Work for as long between pauses as the reading of workers' frames does, so that
                # heartbeats are answered as fast as they are read.
                time_slice = TimeSlice(self._replica.clock, SHARED_SLICE_MS)
                for heard in batch:
                    await time_slice.pause_if_expired()
                    heard.sender.acknowledge(self._answer(heard), urgent=bool(heard.named))
            except RaftError as error:
                # Without an answer, workers assume no renewal. They are redirected or try again.
                log.info("could not acknowledge %d heartbeats: %s", len(batch), error)
            except Exception as error:
                for heard in batch:
                    heard.sender.fail(error, "heartbeats")
            if pause_ms := len(self._dispatcher.sessions) // SESSIONS_PER_PAUSE_MS:
                await asyncio.sleep(min(pause_ms, PAUSE_MS_MAX) / 1_000)

    def _answer(self, heard: _Unanswered) -> worker_pb2.HeartbeatAck:
        ack = worker_pb2.HeartbeatAck(seq=heard.seq)
        runs, holds = self._replica.state.runs, self._leases.holds
        for lease, (run, token), kept in zip(heard.leases, heard.named, heard.renewed, strict=True):
            # the lease may have ended since its renewal
            if not kept or not holds(run, token, heard.instance_id):
                ack.lost.append(lease)
            elif runs[run].cancel_requested:
                ack.cancels.add(lease=lease, reason=runs[run].reason)
        return ack
