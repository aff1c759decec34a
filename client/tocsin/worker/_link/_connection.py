"""Connects a worker to the leader: opens streams, follows redirects and detects dead streams.

`DialPolicy` decides which node to dial and when. This module does the I/O.
"""

import asyncio
import logging
import random
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from tocsin import _convert
from tocsin._transport.channel import Pool, SessionStream, StreamBroken, append_logs
from tocsin._transport.link import SUSPECT_AFTER, Link
from tocsin._transport.retry import Again, Failure, Retry
from tocsin.v1 import log_pb2, worker_pb2
from tocsin.worker._lease import Lease
from tocsin.worker._link import _dial_policy
from tocsin.worker._link._dial_policy import DialPolicy, State
from tocsin.worker._link._identity import Identity
from tocsin.worker._link._standbys import Standbys
from tocsin.worker._pace import Pace, woken

log = logging.getLogger("tocsin.worker")

HOME = 0  # the shard that every cluster has
# Seconds between two checks of deadlines, and so the longest that a passed deadline goes unnoticed.
TICK = 0.25
RESTING_TICK = 30.0  # replaces TICK in a paced session that has nothing to do
GOODBYE_WITHIN = 1.0  # seconds to wait for the node to close the stream after a drain
APPEND_WITHIN = 2.0  # seconds for a node to store log chunks; doubled in a paced fleet
WARN_DISCONNECTED_AFTER = 10.0  # seconds without a session before a warning is logged

# A worker gives up after this many errors with a `_FATAL` code. It retries other errors forever.
# The worker protocol asks a worker to exit only if such an error repeats.
REFUSALS_MAX = 2
_FATAL = frozenset(
    {"INVALID_ARGUMENT", "UNAUTHENTICATED", "PERMISSION_DENIED", "UNIMPLEMENTED", "DATA_LOSS"}
)

_Task = Coroutine[Any, Any, Failure | None]


class Handshake(NamedTuple):
    """A stream that the leader has accepted."""

    stream: SessionStream
    welcome: worker_pb2.Welcome
    hello_sent: float


class Connection:
    """Opens and watches the streams of one session. Keeps no state about leases.

    Args:
        leases: returns the session's leases.
        is_idle: returns whether the session has no leases, attempts or reports.
        on_call: called when a leader asks for a session.

    Attributes:
        pace: the leader's latest pace. It outlasts its stream, because it governs reconnecting.
    """

    def __init__(
        self,
        pool: Pool,
        clock: Callable[[], float],
        shard: int,
        identity: Identity,
        *,
        leases: Callable[[], list[Lease]],
        is_idle: Callable[[], bool],
        on_call: Callable[[], None],
    ) -> None:
        self._clock = clock
        self._shard = shard
        self._identity = identity
        self._on_call = on_call
        self.pace: Pace | None = None
        self.standbys = Standbys(pool, identity, self._called)
        self._policy = DialPolicy(
            clock, self.standbys, pace=lambda: self.pace, leases=leases, is_idle=is_idle
        )

        self._pool = self._first_pool = pool
        pool.logs_leader = False  # `_log_welcome` logs the leader, so the pool need not
        self._next_pool: Pool | None = None  # replaces `_pool` when the next stream opens
        self._is_pinned = shard != HOME
        self._retry = Retry()
        self._avoid: str | None = None
        self._refusals = 0
        self._awaits_turn = False

        self.frame_time = clock()  # when the last frame arrived
        self._asked_time: float | None = None  # of the first heartbeat since the last frame
        self._watch = asyncio.Event()  # wakes `watch_silence`
        self._interrupt: Callable[[], object] | None = None  # ends the dial or stream in progress

        # For the log, since the last session:
        self._disconnected_since = clock()
        self._ended_by: Failure | None = None
        self._warned = False
        self._warned_of_suspension = False

    def start(self) -> None:
        """Starts timing the search for a leader, and logs it for the home shard."""
        self._disconnected_since = self._clock()
        if self._shard == HOME:
            log.info("looking for the leader among %s", ", ".join(self._pool.nodes.values()))

    def pin(self, pool: Pool) -> None:
        """Makes later streams use `pool`, which holds the addresses of this shard's own nodes.

        If the current stream is relayed to the leader by another process, `watch_silence` ends it.
        That process may belong to another shard, on which this session must not depend.
        """
        self._next_pool, pool.logs_leader = pool, False
        self._watch.set()

    def follow(self, pace: Pace | None) -> None:
        if (pace is None) != (self.pace is None):
            self._watch.set()
        self.pace = pace
        for pool in (self._first_pool, self._pool):
            pool.follow_members(None if pace is None else pace.membership_index)

    def stand_by(self, plan: worker_pb2.StandbyPlan) -> None:
        link = self._policy.link
        assert link is not None, "a plan arrived without a stream"
        self.standbys.follow(plan, link, self._policy.leader_id)

    async def append_logs(self, request: log_pb2.AppendLogsRequest) -> list[bool]:
        """Uploads on a connection that is open: a follower's first, which spares the leader."""
        leader_id = self._policy.leader_id
        followers = [link for link, node in self.standbys.nodes.items() if node != leader_id]
        within = APPEND_WITHIN if self.pace is None else 2 * APPEND_WITHIN
        for link in (*random.sample(followers, min(1, len(followers))), self._policy.link):
            if link is not None and link.calls:
                stored = await append_logs(self._pool, link, request, within)
                if any(stored):
                    return stored
        return []

    def pause_left(self, until: float) -> float:
        """The seconds to wait before the next dial. A leader's call ends the wait."""
        return 0.0 if self._policy.is_called() else until - self._clock()

    def _called(self, link: Link, term: int) -> None:
        if self._policy.is_outdated(term):
            return
        interrupts = self._policy.called(link, term)
        if interrupts and self._interrupt is not None:
            self._interrupt()
        self._on_call()

    async def _choose(self, *, is_first: bool = False) -> str:
        """The node to dial if none has called: the most likely leader."""
        if other := self._policy.standby_to_ask(self._pool.leader, is_first=is_first):
            self._pool.adopt(other)
            return other.node
        return await self._pool.choose(self._avoid)

    async def _open_stream(self, *, is_first: bool) -> SessionStream:
        """Answers a call, or else dials."""
        node = "" if self._policy.is_called() else await self._choose(is_first=is_first)
        link = self._policy.take_call()  # A call can arrive while a node is being chosen.
        if link is None:
            return self.standbys.open_session(node, has_called=False)
        self._pool.adopt(link)
        self._pool.learn(link.node)
        return self.standbys.open_session(link.node, has_called=True)

    def heard(self) -> None:
        self.frame_time, self._asked_time = self._clock(), None

    def sent_heartbeat(self) -> None:
        if self.pace is not None and self._asked_time is None:
            self._asked_time = self._clock()
            self._watch.set()

    async def close_until_turn(self) -> None:
        """Closes the channels of a worker that now waits for its turn, or gRPC would redial."""
        if self._awaits_turn:
            self._awaits_turn = False
            self._pool.stop_polling()
            await self._pool.close_unused()

    async def dial(self, hello: worker_pb2.Hello) -> Handshake | Failure:
        """Sends Hello to the most likely leader and waits for its first frame."""
        is_first = self._policy.begin_dial()
        if self._next_pool is not None:
            self._pool, self._next_pool = self._next_pool, None
            self._is_pinned, self._avoid = True, None
            self.standbys.move_to(self._pool)
        trusts_call = self._policy.trusts_call()
        stream = await self._open_stream(is_first=is_first)
        stream.suspects_silence = not trusts_call and self._policy.may_search()
        within = self._policy.dialled(stream.link)
        if self.pace is not None:
            hello.fleet_return.FromSeconds(round(self.pace.fleet_return))
        try:
            async with asyncio.timeout(within) as patience:
                self._interrupt = lambda: None if patience.expired() else patience.reschedule(0)
                hello_sent = self._clock()
                first = await stream.greet(worker_pb2.SessionRequest(hello=hello))
        except TimeoutError:
            stream.cancel()
            return stream.failure("DEADLINE_EXCEEDED", "the node did not respond")
        except StreamBroken as broken:
            stream.cancel()
            return broken.failure
        finally:
            self._interrupt = None
        if first is None:
            stream.cancel()
            return stream.failure("UNAVAILABLE", "the node ended the session")
        if not first.HasField("welcome"):
            stream.cancel()
            return self.redirected(stream, first)
        if first.welcome.shard != self._shard:
            stream.cancel()
            return stream.failure("UNAVAILABLE", f"the node is in shard {first.welcome.shard}")
        if self._policy.is_called() and self._policy.is_outdated(first.welcome.term):
            stream.cancel()
            return stream.failure("UNAVAILABLE", "another node leads")
        self._accept(stream, first.welcome)
        return Handshake(stream, first.welcome, hello_sent)

    def _accept(self, stream: SessionStream, welcome: worker_pb2.Welcome) -> None:
        stalled = self._policy.welcomed(welcome.node_id, welcome.term, is_relayed=welcome.relayed)
        self.standbys.drop(stalled)
        if stream.is_parked:  # A new stream's headers name the term.
            stream.link.term = welcome.term
        self.standbys.make_room(stream.link)
        self._log_welcome(welcome)
        if welcome.queues:
            self._identity.queues = tuple(welcome.queues)
            log.info("serving %s, the credential's only queue", ", ".join(welcome.queues))
        if welcome.host_refusal:
            log.warning(
                "%s; this worker takes no each_host runs until there is room. An admin can remove "
                "unused hosts with: tocsin host remove NAME",
                welcome.host_refusal,
            )
        self.heard()
        self.follow(self.pace)  # undoes `stop_polling`
        if self._pool.leader is None and not (self._is_pinned and welcome.relayed):
            self._pool.learn(welcome.node_id, self._pool.nodes[stream.node], stream.node)

    def failed(self, failure: Failure) -> float:
        """Records how a stream ended and returns the seconds to wait before dialling again.

        Raises:
            ApiError: the home shard rejects this worker, so retrying cannot help. Another shard's
                rejection is only logged: its copy of the access rules may be behind.
        """
        self._log_failure(failure)
        again = self._next_try(failure)
        keep = self._policy.keeps_channel(failure)
        self._avoid = self._pool.take_hint(failure, again, keep=keep)
        if self._policy.gives_up_links(failure, self._pool.links()):
            self._pool.reconnect()
        unanswered = 0.0 if self._asked_time is None else self._clock() - self._asked_time
        pause = self._policy.pause_after(failure, again, unanswered=unanswered)
        self._awaits_turn = pause.awaits_turn
        return pause.seconds

    def _next_try(self, failure: Failure) -> Again:
        """The usual back-off after a failure. Raises as `failed` does."""
        if self._policy.state is State.CONNECTED:
            # Reset the back-off, so that a second leader change soon after is handled just as fast.
            self._retry.succeeded()
            self._refusals = 0
        again = self._retry.next(failure)
        self._retry.failures.clear()  # Nothing reads this history, and it would grow forever.
        if again is not None:
            return again
        self._refusals += failure.code in _FATAL
        if self._refusals == REFUSALS_MAX and failure.code in _FATAL:
            if self._shard == HOME:
                raise failure.error(None)
            self._warned = True
            log.warning("shard %d rejects this worker: %s", self._shard, failure.summary())
        return Again(1.0, elsewhere=True)

    def redirected(self, stream: SessionStream, frame: worker_pb2.SessionResponse) -> Failure:
        """Converts a Redirect frame, or an unexpected first frame, to a `Failure`."""
        if not frame.HasField("redirect"):
            kind = frame.WhichOneof("msg") or "of an unknown kind"
            return stream.failure("INTERNAL", f"the first frame was {kind}, not welcome")
        to = frame.redirect
        return Failure(
            node=stream.node,
            address=self._pool.nodes[stream.node],
            code="UNAVAILABLE",
            reason="NOT_LEADER" if to.leader_id else "NO_LEADER",
            message="this node is not the leader",
            metadata={"leader_id": to.leader_id, "leader_address": to.leader_address},
            retry_after=_convert.seconds(to.retry_after) if to.HasField("retry_after") else None,
        )

    async def serve(
        self, stream: SessionStream, read: _Task, write: _Task, is_done: Callable[[], bool]
    ) -> Failure | None:
        """Runs a stream's reader and writer until one of them ends, or the node falls silent."""
        called: asyncio.Future[Failure | None] = asyncio.get_running_loop().create_future()
        outdated = stream.failure("UNAVAILABLE", "another node leads")
        self._interrupt = lambda: None if called.done() else called.set_result(outdated)
        tasks = [*map(asyncio.create_task, (read, write, self.watch_silence(stream))), called]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            # Let the reader finish. After a drain or a failed write, acknowledgements may still be
            # unread.
            if is_done() or tasks[1] in done:
                await asyncio.wait(tasks[:1], timeout=GOODBYE_WITHIN)
        finally:
            self._interrupt = None
            self.standbys.stop_opening()
            stream.cancel()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        # The reading task is first in `tasks`. If both reading and writing failed, this returns the
        # error that the node sent, which says more than the failed write.
        for task in tasks:
            if task in done:
                error = task.exception()
                if error is None:
                    return task.result()
                if isinstance(error, StreamBroken):
                    return error.failure
                raise error
        raise AssertionError("no stream task has finished")

    async def watch_silence(self, stream: SessionStream) -> Failure | None:
        """Waits until the stream should be replaced, and returns the reason.

        That happens when the node has been silent for too long, or when the stream is relayed and
        the leader can be reached directly. If this process was itself suspended, the session first
        gets a second to read the frames that arrived meanwhile.
        """
        patient_until = 0.0
        while True:
            before = self._clock()
            await asyncio.sleep(TICK)
            now = self._clock()
            if now - before > 4 * TICK:
                self.frame_time = max(self.frame_time, now - _dial_policy.SILENCE_MAX + 4 * TICK)
                patient_until = now + 4 * TICK
            since = self.frame_time if self.pace is None else self._asked_time
            silence = 0.0 if since is None or now < patient_until else now - since
            if reason := self._reason_to_leave(stream, silence):
                self._policy.skip_turn()
                return reason
            if self.pace is None:
                continue
            if silence >= SUSPECT_AFTER and self._policy.may_search():
                stream.suspect()
            elif since is None:
                # A relayed stream keeps trying to reach the leader directly.
                keep = self._pool.leader if self._policy.is_relayed else None
                await self._pool.close_unused(keep=keep)
                if self._first_pool is not self._pool:
                    await self._first_pool.close_unused()
                if self.pace is not None and self._asked_time is None:
                    await woken(self._watch, RESTING_TICK)

    def _reason_to_leave(self, stream: SessionStream, silence: float) -> Failure | None:
        if self._policy.is_too_silent(silence):
            return stream.failure("DEADLINE_EXCEEDED", "the node stopped responding")
        if reason := stream.unneeded_relay():
            return reason
        if not self._policy.is_relayed:
            return None
        if self._has_direct_way(stream):
            return stream.failure("UNAVAILABLE", "trying the shard's own port")
        if self._policy.take_shortcut(stream.link):
            return stream.failure("UNAVAILABLE", "another connection leads to the leader")
        return None

    def _has_direct_way(self, stream: SessionStream) -> bool:
        """Whether a relayed stream of a sharded cluster may be replaced with a direct one."""
        if not self._is_pinned:
            return self._next_pool is not None
        leader = self._pool.learn(self._policy.leader_id, informant=stream.node)
        return leader not in (None, stream.node) and self._pool.reaches_leader()

    def _log_failure(self, failure: Failure) -> None:
        """Warns once in each outage, if the token is suspended or no leader is found in time."""
        if self._policy.state is State.CONNECTED:
            self._disconnected_since = self._clock()
            self._ended_by = failure
            self._warned = self._warned_of_suspension = False
            return
        if failure.reason == "TOKEN_SUSPENDED":
            if not self._warned_of_suspension:
                log.warning("waiting: %s", failure.message)
            self._warned = self._warned_of_suspension = True
            return
        disconnected = self._clock() - self._disconnected_since
        if not self._warned and disconnected > WARN_DISCONNECTED_AFTER + self._policy.turn():
            self._warned = True
            asked = ", ".join(dict.fromkeys(self._pool.nodes.values()))
            of_shard = f" of shard {self._shard}" if self._is_pinned else ""
            what = f"no leader{of_shard} for {WARN_DISCONNECTED_AFTER:.0f} s"
            log.warning("%s among %s: %s", what, asked, failure.summary())

    def _log_welcome(self, welcome: worker_pb2.Welcome) -> None:
        """Logs one line per new session, however many nodes were tried to establish it."""
        of_shard = f" of shard {self._shard}" if self._shard != HOME else ""
        leader = welcome.node_id + of_shard
        failure, self._ended_by = self._ended_by, None
        if failure is None:
            log.info("connected to %s, leader of term %d", leader, welcome.term)
            return
        log.info(
            "connected to %s, leader of term %d, after %.1f s disconnected (%s: %s)",
            leader,
            welcome.term,
            self._clock() - self._disconnected_since,
            failure.node,
            failure.summary(),
        )
