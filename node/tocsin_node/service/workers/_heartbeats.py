"""Renews leases on heartbeats.

A heartbeat is answered only after a majority has confirmed that this node still leads. One such
round of confirmation serves all the heartbeats that wait for it.
"""

import asyncio
import logging
import math
from typing import NamedTuple, Protocol

from tocsin.v1 import run_pb2, worker_pb2
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.leases import Leases
from tocsin_node.leader.loop import Wake
from tocsin_node.raft.errors import RaftError
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import SHARED_SLICE_MS, TimeSlice, serve_others
from tocsin_node.runtime.tasks import cancel_and_wait, keep_running

# After answering a batch of heartbeats, the leader pauses 1 ms per this many connected workers.
# More heartbeats then collect, and share the next round of confirming leadership.
SESSIONS_PER_PAUSE_MS = 10
PAUSE_MS_MAX = 40
RENEWED_AT_ONCE = 2_000  # leases, which takes up to 10 ms
STOPPING_MAX = 32  # attempts that one heartbeat may describe
MESSAGE_BYTES_MAX = 1024
STACK_BYTES_MAX = 8 * 1024

log = logging.getLogger(__name__)


class Sender(Protocol):
    """The worker's stream that a heartbeat came from, and that sends the reply."""

    def acknowledge(self, ack: worker_pb2.HeartbeatAck, *, urgent: bool) -> None: ...
    def fail(self, error: Exception, what: str) -> None: ...


class _Unanswered(NamedTuple):
    """A heartbeat whose reply waits until a majority confirms that this node still leads."""

    sender: Sender
    instance_id: str
    seq: int
    leases: list[worker_pb2.Lease]
    named: list[tuple[str, int]]  # the run name and fencing token of each of `leases`
    renewed: list[bool]


class Heartbeats:
    """Renews leases for the heartbeats of all this node's workers, and answers them in batches."""

    def __init__(self, replica: Replica, dispatcher: Dispatcher, leases: Leases) -> None:
        self._replica = replica
        self._dispatcher = dispatcher
        self._leases = leases
        self._waiting: list[_Unanswered] = []
        self._task: asyncio.Task[None] | None = None
        self._hurried = Wake()

    async def take(self, sender: Sender, instance_id: str, heartbeat: worker_pb2.Heartbeat) -> None:
        """Renews the heartbeat's leases now, and replies once leadership is confirmed.

        It is safe to renew before the confirmation, because a renewal can only delay an expiry.
        """
        items, progress = heartbeat.items[:], self._dispatcher.progress
        leases = [item.lease for item in items]
        named = [(lease.run, lease.fencing_token) for lease in leases]
        renewed = await self.renew(named, instance_id) if named else []
        for item, (run, _), kept in zip(items, named, renewed, strict=True):
            if kept and (item.progress or progress) and math.isfinite(item.progress):
                self._dispatcher.holders.note_progress(run, min(max(item.progress, 0.0), 1.0))
        for each in heartbeat.stopping:
            message = each.message.encode()[:MESSAGE_BYTES_MAX].decode(errors="ignore")
            stack = each.stack.encode()[-STACK_BYTES_MAX:].decode(errors="ignore")
            # Like any traceback, it ends with the error, because clients print only one of the two.
            traceback = stack and f"{stack.rstrip()}\nstuck: {message}\n"
            details = run_pb2.AttemptDetails(traceback=traceback).SerializeToString()
            error, lease = (message or "the handler did not stop", details), each.lease
            self._leases.note_stopping(
                lease.run, lease.fencing_token, instance_id, error, is_overrun=not each.interrupted
            )
        self._waiting.append(
            _Unanswered(sender, instance_id, heartbeat.seq, leases, named, renewed)
        )
        if self._task is None or self._task.done():
            self._task = keep_running(self._run, "answering heartbeats")

    async def renew(self, named: list[tuple[str, int]], instance_id: str) -> list[bool]:
        """As `Leases.renew`, with pauses if there are many."""
        renewed = self._leases.renew(named[:RENEWED_AT_ONCE], instance_id)
        for first in range(RENEWED_AT_ONCE, len(named), RENEWED_AT_ONCE):
            await serve_others()
            renewed += self._leases.renew(named[first : first + RENEWED_AT_ONCE], instance_id)
        return renewed

    def hurry(self) -> None:
        """Skips the pause before the next batch, because a run waits for one of its replies."""
        if not self._dispatcher.is_crowded():  # A crowd gains more by sharing the rounds.
            self._hurried.set()

    async def clear(self) -> None:
        """Drops the unanswered heartbeats, once the last session has ended."""
        task, self._task, self._waiting = self._task, None, []
        if task is not None:
            await cancel_and_wait(task)

    async def _run(self) -> None:
        while self._waiting:
            batch, self._waiting = self._waiting, []
            try:
                await self._leases.confirm()
                # Use a time slice as long as the one for reading workers' frames. With a shorter
                # one, heartbeats could be read faster than they are answered.
                time_slice = TimeSlice(self._replica.clock, SHARED_SLICE_MS)
                for heard in batch:
                    await time_slice.pause_if_expired()
                    heard.sender.acknowledge(self._answer(heard), urgent=bool(heard.named))
            except RaftError as error:
                # A worker that gets no reply assumes that its leases were not renewed. It sends
                # another heartbeat, or is redirected to the new leader.
                log.info("could not acknowledge %d heartbeats: %s", len(batch), error)
            except Exception as error:
                for heard in batch:
                    heard.sender.fail(error, "heartbeats")
            if pause_ms := len(self._dispatcher.sessions) // SESSIONS_PER_PAUSE_MS:
                await self._hurried.wait(min(pause_ms, PAUSE_MS_MAX))

    def _answer(self, heard: _Unanswered) -> worker_pb2.HeartbeatAck:
        ack = worker_pb2.HeartbeatAck(seq=heard.seq)
        runs, holds = self._replica.state.runs, self._leases.holds
        for lease, (run, token), kept in zip(heard.leases, heard.named, heard.renewed, strict=True):
            # Check the lease again, because it may have ended since it was renewed.
            if not kept or not holds(run, token, heard.instance_id):
                ack.lost.append(lease)
            elif runs[run].stage.must_stop:
                ack.cancels.add(lease=lease, reason=runs[run].reason)
        return ack
