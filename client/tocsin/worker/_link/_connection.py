"""Connects a worker to the leader: dialling, redirects, back-off and detection of dead streams."""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from tocsin import _convert
from tocsin._transport.channel import Pool, SessionStream, StreamBroken, append_logs
from tocsin._transport.link import SUSPECT_AFTER, Link
from tocsin._transport.retry import Again, Failure, Retry
from tocsin.v1 import log_pb2, worker_pb2
from tocsin.worker._lease import CONFIRM_WITHIN, Lease
from tocsin.worker._link._identity import Identity
from tocsin.worker._link._old_links import OldLinks
from tocsin.worker._link._standbys import Standbys
from tocsin.worker._pace import Pace, woken

log = logging.getLogger("tocsin.worker")

HOME = 0  # the shard that every cluster has
FIRST_FRAME_WITHIN = 3.0  # seconds to wait for a node's first frame after dialling it
CROWDED_FIRST_FRAME_WITHIN = 10.0  # the same, while many workers may be returning
PATIENT_LEASE_MIN = 20.0  # seconds; a shorter lease could end during the waits of a crowd
SILENCE_MAX = 3.0  # seconds without a frame, after which another node is dialled
# Seconds between two checks of deadlines, and so the longest that a passed deadline goes unnoticed.
TICK = 0.25
RESTING_TICK = 30.0  # replaces TICK in a paced session that has nothing to do
DIALS_PER_TURN = 4  # after this many failed dials, an idle paced worker waits for its turn again
# A worker that has never had a session assumes a crowd after this many slow dials, and backs off.
SLOW_DIALS_MAX = 2
FIRST_TURN_MAX = 30.0  # seconds
# The longest pause between dials just after a stream has ended. Reconnecting quickly lets a new
# leader confirm the leases that the worker was just assigned.
URGENT_PAUSE_MAX = 0.2
# The range of seconds for which a worker with standbys waits for a call. Its connections are open,
# so nothing else would keep a fleet's dials from delaying the election.
CALL_WITHIN = 1.0, 3.0
# While the leader reports a crowd, this fraction of `Pace.fleet_return` is added to that wait.
# It grows with the fleet, as does the time that a new leader needs to call everyone.
CROWDED_CALL_FRACTION = 0.15, 0.25
# In such a crowd, a silent leader is probably busy, and a successor would call. A worker with all
# its standbys therefore stays for this many seconds, unless a lease has less than the next left.
CROWDED_SILENCE_MAX = 8.0
CROWDED_LEASE_LEFT_MIN = 15.0
GOODBYE_WITHIN = 1.0  # seconds to wait for the node to close the stream after a drain
APPEND_WITHIN = 2.0  # seconds for a node to store log chunks; doubled in a paced fleet
WARN_DISCONNECTED_AFTER = 10.0  # seconds without a session before a warning is logged

# A worker gives up after this many errors with a `_FATAL` code. It retries other errors forever.
# One fatal error is not enough, because nodes of 0.4.0 and earlier reject a valid worker that
# freezes during the handshake.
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
    """Chooses which node to dial and when, and opens the stream. Keeps no state about leases.

    Args:
        is_idle: returns whether the session has no leases, attempts or reports.
        on_call: called when a leader asks for a session.

    Attributes:
        pace: the leader's latest pace. It outlasts its stream, because it governs reconnecting.
        leases: returns the session's leases.
    """

    def __init__(
        self,
        pool: Pool,
        clock: Callable[[], float],
        shard: int,
        identity: Identity,
        *,
        is_idle: Callable[[], bool],
        on_call: Callable[[], None],
    ) -> None:
        self.frame_time = clock()  # when the last frame arrived
        self.pace: Pace | None = None
        self.leases: Callable[[], list[Lease]] = list
        self._identity = identity
        self.standbys = Standbys(pool, identity, self._called)
        self._is_idle, self._on_call = is_idle, on_call
        self._call: Link | None = None  # of a leader whose call is yet to be answered
        self._shortcut: tuple[Link, int] | None = None  # the last that was tried, and in which term
        self._term = 0  # of the latest Welcome or call
        self._leader_id = ""
        self._link: Link | None = None  # of the latest stream
        self._interrupt: Callable[[], object] | None = None  # ends the dial or stream in progress
        self._asked_time: float | None = None  # of the first heartbeat since the last frame
        self._watch = asyncio.Event()  # wakes `watch_silence`
        self._awaits_turn = False
        self._dials_left = 0  # before the next wait for this worker's turn
        self._dial_time = clock()
        self._slow_dials: int | None = 0  # None from the first session on
        self._slow_redials = 0  # since the last session
        self._timed_out: set[str] = set()  # nodes, since the last session
        self._old_links = OldLinks()
        self._left_silent: set[Link] = set()  # those given up just before the latest session
        self._pool = self._first_pool = pool
        self._next_pool: Pool | None = None  # replaces `_pool` when the next stream opens
        self._shard = shard
        self._of_shard = f" of shard {shard}" if shard != HOME else ""
        # The leader's node ID if another process relays the latest stream to the leader. Empty if
        # the stream is direct.
        self._relayed_to = ""
        self._is_pinned = shard != HOME
        pool.logs_leader = False  # `_log_welcome` logs the leader, so the pool need not
        self._clock = clock
        self._retry = Retry()
        self._avoid: str | None = None
        self._welcomed = False  # the leader accepted the latest stream
        self._disconnected_since = clock()
        self._warned = False
        # Whether a warning that the access token is suspended was logged since the last session.
        self._suspended = False
        self._refusals = 0
        self._left: tuple[float, Failure] | None = None  # when the last stream ended, and how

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
        assert self._link is not None, "a plan arrived without a stream"
        self.standbys.follow(plan, self._link, self._leader_id)

    async def append_logs(self, request: log_pb2.AppendLogsRequest) -> list[bool]:
        """Uploads on a connection that is open: a follower's first, which spares the leader."""
        followers = [link for link, node in self.standbys.nodes.items() if node != self._leader_id]
        within = APPEND_WITHIN if self.pace is None else 2 * APPEND_WITHIN
        for link in (*random.sample(followers, min(1, len(followers))), self._link):
            if link is not None and link.calls:
                stored = await append_logs(self._pool, link, request, within)
                if any(stored):
                    return stored
        return []

    def is_called(self) -> bool:
        return self._call in self.standbys.nodes

    def pause_left(self, until: float) -> float:
        """The seconds to wait before the next dial. A leader's call ends the wait."""
        return 0.0 if self.is_called() else until - self._clock()

    def _called(self, link: Link, term: int) -> None:
        """A call of the session's own term is kept, since it can overtake the session's end."""
        if term < self._term:
            return
        is_outdated = term > self._term if self._welcomed else link is not self._link
        self._call, self._term = link, term
        self._old_links.answered(link)
        self._left_silent.discard(link)
        if is_outdated and self._interrupt is not None:
            self._interrupt()
        self._on_call()

    def _open_link(self, *, is_first: bool) -> Link | None:
        """A standby's connection, on which to look for the leader without opening another.

        Those of a minority get only the first dial after a session, as they may be cut off.
        """
        nodes, leader = self.standbys.nodes, self._pool.leader
        live = [each for each in nodes if each.node not in self._timed_out]
        avoided = {self._link, *self._old_links.given_up}
        others = [each for each in live if each not in avoided]
        if is_first and leader in (None, self._leader_id) and not self._relayed_to:
            others = [each for each in others if nodes[each] != self._leader_id]
        elif leader is not None or not self.standbys.are_majority(live):
            return None
        others = [each for each in others if each not in self._left_silent] or others
        return random.choice(others) if others else None  # noqa: S311 - spreads the load

    async def _choose(self, *, is_first: bool = False) -> str:
        """The node to dial if none has called: the most likely leader."""
        if other := self._open_link(is_first=is_first):
            self._pool.adopt(other)
            return other.node
        return await self._pool.choose(self._avoid)

    async def _open_stream(self, *, is_first: bool) -> SessionStream:
        """Answers a call, or else dials."""
        node = "" if self.is_called() else await self._choose(is_first=is_first)
        link, self._call = self._call, None
        if link is None or link not in self.standbys.nodes:
            return self.standbys.open_session(node, has_called=False)
        self._pool.adopt(link)
        self._pool.learn(link.node)
        self._dials_left = DIALS_PER_TURN
        return self.standbys.open_session(link.node, has_called=True)

    def heard(self) -> None:
        self.frame_time, self._asked_time = self._clock(), None

    def sent_heartbeat(self) -> None:
        if self.pace is not None and self._asked_time is None:
            self._asked_time = self._clock()
            self._watch.set()

    def _turn(self) -> float:
        """The seconds by which this worker lets others reach a new leader first."""
        return self.pace.return_after if self.pace is not None and self._is_idle() else 0.0

    def _is_in_crowd(self) -> bool:
        """Whether so many workers may return with this one that impatience would swamp the nodes.

        Each search for a leader, and each dial that times out, costs new TLS handshakes. A worker
        with a standby on every voter needs no search, because any new leader will call it.
        """
        if self._slow_dials is not None:
            return self._slow_dials >= SLOW_DIALS_MAX
        # A worker with the first turn is impatient only until the crowd has caught up with it.
        is_slow = self._slow_redials >= SLOW_DIALS_MAX
        is_crowded = self.pace is not None and (is_slow or self.pace.return_after > 0)
        return (is_crowded or self.standbys.are_complete()) and self._can_wait()

    def _expects_calls(self) -> bool:
        """Whether the next leader will probably call this worker, and its leases allow the wait."""
        return self.standbys.are_majority(self.standbys.nodes) and self._can_wait()

    def _can_wait(self) -> bool:
        return all(each.duration >= PATIENT_LEASE_MIN for each in self.leases())

    def _lease_left(self) -> float:
        """The seconds until the first lease ends, of those that can still be renewed."""
        now = self._clock()
        deadlines = [each.deadline for each in self.leases() if each.deadline > now]
        return min(deadlines, default=math.inf) - now

    def _review_links(self, failure: Failure) -> None:
        """Turns to new connections if the open ones may all have stalled."""
        link, old = self._link, self._old_links
        is_silent = failure.code == "DEADLINE_EXCEEDED" and not failure.superseded
        if link is None or self._slow_dials is not None:
            return  # There has been no session yet.
        if is_silent and not self.is_called():
            old.timed_out(link)
            old.doubt(self._pool.links())
            if self._welcomed:
                old.given_up.add(link)
            if not old.are_worth_a_try(self._lease_left()):
                old.give_up()
                self._pool.reconnect()
        elif self._welcomed:
            old.doubt(each for each in self._pool.links() if each is not self._call)
            if self._call not in (None, link) and self._shortcut != (self._call, self._term):
                old.given_up.add(link)  # Its node has been replaced, and may be frozen.
        elif failure.reason:
            old.answered(link)

    def _keeps_channel(self, failure: Failure) -> bool:
        """Whether to dial on the same connection again, because a crowd competes for new ones.

        A silent session, or a second dial that times out, suggests that the connection is dead.
        """
        if failure.code == "DEADLINE_EXCEEDED" and not self._welcomed:
            is_new = failure.node not in self._timed_out and self._link not in self._left_silent
            may_work = is_new and self._can_wait()
            self._timed_out.add(failure.node)
        else:
            may_work = failure.reason == "NOT_LEADER"
        return may_work and self.pace is not None

    async def close_until_turn(self) -> None:
        """Closes the channels of a worker that now waits for its turn, or gRPC would redial."""
        if self._awaits_turn:
            self._awaits_turn = False
            self._pool.stop_polling()
            await self._pool.close_unused()

    async def dial(self, hello: worker_pb2.Hello) -> Handshake | Failure:
        """Sends Hello to the most likely leader and waits for its first frame."""
        is_first, self._welcomed, self._dial_time = self._welcomed, False, self._clock()
        if self._next_pool is not None:
            self._pool, self._next_pool = self._next_pool, None
            self._is_pinned, self._avoid = True, None
            self.standbys.move_to(self._pool)
        needs_search = not (self.is_called() and self._expects_calls())
        stream = await self._open_stream(is_first=is_first)
        self._link = stream.link
        is_alone = self._slow_dials is None and not self._is_in_crowd()
        stream.suspects_silence = needs_search and is_alone
        is_patient = self._is_in_crowd() and stream.link not in self._left_silent
        within = CROWDED_FIRST_FRAME_WITHIN if is_patient else FIRST_FRAME_WITHIN
        within = self._old_links.dial_timeout(stream.link, within, self._lease_left())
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
        if self.is_called() and self._term > first.welcome.term:
            stream.cancel()
            return stream.failure("UNAVAILABLE", "another node leads")
        if first.welcome.node_id == self._leader_id:  # The connections had failed, not the node.
            self.standbys.drop(self._old_links.given_up - {stream.link})
        if stream.is_parked:  # A new stream's headers name the term.
            stream.link.term = first.welcome.term
        self._left_silent, self._old_links = self._old_links.given_up, OldLinks()
        self._call, self._term, self._leader_id = None, first.welcome.term, first.welcome.node_id
        self.standbys.make_room(stream.link)
        self._welcomed, self._slow_dials, self._slow_redials = True, None, 0
        self._timed_out.clear()
        self._relayed_to = first.welcome.node_id if first.welcome.relayed else ""
        self._log_welcome(first.welcome)
        if first.welcome.queues:
            self._identity.queues = tuple(first.welcome.queues)
            log.info("serving %s, the credential's only queue", ", ".join(first.welcome.queues))
        if first.welcome.host_refusal:
            log.warning(
                "%s; this worker takes no each_host runs until there is room. An admin can remove "
                "unused hosts with: tocsin host remove NAME",
                first.welcome.host_refusal,
            )
        self.heard()
        self.follow(self.pace)  # undoes `stop_polling`
        self._dials_left = 0
        if self._pool.leader is None and not (self._is_pinned and self._relayed_to):
            self._pool.learn(first.welcome.node_id, self._pool.nodes[stream.node], stream.node)
        return Handshake(stream, first.welcome, hello_sent)

    def failed(self, failure: Failure) -> float:
        """Records how a stream ended and returns the seconds to wait before dialling again.

        Raises:
            ApiError: the home shard rejects this worker, so retrying cannot help. Another shard's
                rejection is only logged: its copy of the access rules may be behind.
        """
        if self._welcomed:
            self._disconnected_since, self._warned, self._refusals = self._clock(), False, 0
            self._left, self._suspended = (self._clock(), failure), False
            # Reset the back-off, so that a second leader change soon after is handled just as fast.
            self._retry.succeeded()
        elif failure.reason == "TOKEN_SUSPENDED":
            if not self._suspended:
                log.warning("waiting: %s", failure.message)
            self._suspended = self._warned = True
        elif not self._warned and (
            self._clock() - self._disconnected_since > WARN_DISCONNECTED_AFTER + self._turn()
        ):
            self._warned = True
            asked = ", ".join(dict.fromkeys(self._pool.nodes.values()))
            of_shard = f" of shard {self._shard}" if self._is_pinned else ""
            what = f"no leader{of_shard} for {WARN_DISCONNECTED_AFTER:.0f} s"
            log.warning("%s among %s: %s", what, asked, failure.summary())
        again = self._retry.next(failure)
        self._retry.failures.clear()  # Nothing reads this history, and it would grow forever.
        if again is None:
            self._refusals += failure.code in _FATAL
            if self._refusals == REFUSALS_MAX and failure.code in _FATAL:
                if self._shard == HOME:
                    raise failure.error(None)
                self._warned = True
                log.warning("shard %d rejects this worker: %s", self._shard, failure.summary())
            again = Again(1.0, elsewhere=True)
        self._avoid = self._pool.take_hint(failure, again, keep=self._keeps_channel(failure))
        self._review_links(failure)
        is_slow = self._clock() - self._dial_time >= SUSPECT_AFTER
        self._slow_redials += is_slow and not (self._welcomed or failure.reason)
        if self._slow_dials is not None and is_slow and not (failure.reason or failure.superseded):
            self._slow_dials += 1
            if self._is_in_crowd():
                self._awaits_turn = True
                longest = min(self._slow_dials**2, FIRST_TURN_MAX)
                return random.uniform(again.pause, longest)  # noqa: S311 - jitter
        is_election = self._welcomed or failure.reason == "NO_LEADER"
        least = self._call_wait() if is_election and self._expects_calls() else 0.0
        return max(min(least, self._lease_left() / 2), self._pause_after(failure, again))

    def _call_wait(self) -> float:
        wait = random.uniform(*CALL_WITHIN)  # noqa: S311 - jitter
        if self.pace is not None and self.pace.is_crowded:
            wait += self.pace.fleet_return * random.uniform(*CROWDED_CALL_FRACTION)  # noqa: S311
        return wait

    def _pause_after(self, failure: Failure, again: Again) -> float:
        if self._turn() and failure.reason != "OVERLOADED":
            self._dials_left -= 1
            if self._dials_left <= 0:
                self._dials_left, self._awaits_turn = DIALS_PER_TURN, True
                # A stream can break while the worker already waits on it for its turn.
                since = self._asked_time if self._welcomed else None
                waited = 0.0 if since is None else self._clock() - since
                return max(again.pause, self._turn() - waited)
        just_left = self._left is not None and self._clock() - self._left[0] < CONFIRM_WITHIN
        if just_left and failure.code == "UNAVAILABLE":
            return min(again.pause, URGENT_PAUSE_MAX)
        return again.pause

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
                self.frame_time = max(self.frame_time, now - SILENCE_MAX + 4 * TICK)
                patient_until = now + 4 * TICK
            since = self.frame_time if self.pace is None else self._asked_time
            silence = 0.0 if since is None or now < patient_until else now - since
            if reason := self._reason_to_leave(stream, silence):
                self._dials_left = DIALS_PER_TURN + 1  # dial at once
                return reason
            if self.pace is None:
                continue
            if silence >= SUSPECT_AFTER and not self._is_in_crowd():
                stream.suspect()
            elif since is None:
                # A relayed stream keeps trying to reach the leader directly.
                await self._pool.close_unused(keep=self._pool.leader if self._relayed_to else None)
                if self._first_pool is not self._pool:
                    await self._first_pool.close_unused()
                if self.pace is not None and self._asked_time is None:
                    await woken(self._watch, RESTING_TICK)

    def _reason_to_leave(self, stream: SessionStream, silence: float) -> Failure | None:
        # An idle worker waits for its turn on the old stream, since the leader may only be slow.
        if silence > SILENCE_MAX + self._turn() and not self._bears_with_crowd(silence):
            return stream.failure("DEADLINE_EXCEEDED", "the node stopped responding")
        if reason := stream.unneeded_relay():
            return reason
        if self._relayed_to and self._has_direct_way(stream):
            return stream.failure("UNAVAILABLE", "trying the shard's own port")
        if self._relayed_to and self._take_shortcut(stream):
            return stream.failure("UNAVAILABLE", "another connection leads to the leader")
        return None

    def _take_shortcut(self, stream: SessionStream) -> bool:
        """Chooses the standby on the leader for the next session, at a moment without work.

        If the node that relays a session falls silent, there is no new leader to call the worker.
        """
        if self.pace is None or self.pace.ready_in is not None or not self._is_idle():
            return False
        link = self.standbys.shortcut(stream.link, self._leader_id)
        if link is None or self._shortcut == (link, self._term):
            return False
        self._shortcut = link, self._term
        self._call = link
        return True

    def _bears_with_crowd(self, silence: float) -> bool:
        if self.pace is None or not self.pace.is_crowded or not self.standbys.are_complete():
            return False
        return silence < CROWDED_SILENCE_MAX and self._lease_left() > CROWDED_LEASE_LEFT_MIN

    def _has_direct_way(self, stream: SessionStream) -> bool:
        """Whether a relayed stream of a sharded cluster may be replaced with a direct one."""
        if not self._is_pinned:
            return self._next_pool is not None
        leader = self._pool.learn(self._relayed_to, informant=stream.node)
        return leader not in (None, stream.node) and self._pool.reaches_leader()

    def _log_welcome(self, welcome: worker_pb2.Welcome) -> None:
        """Logs one line per new session, however many nodes were tried to establish it."""
        leader = welcome.node_id + self._of_shard
        if self._left is None:
            log.info("connected to %s, leader of term %d", leader, welcome.term)
            return
        (since, failure), self._left = self._left, None
        log.info(
            "connected to %s, leader of term %d, after %.1f s disconnected (%s: %s)",
            leader,
            welcome.term,
            self._clock() - since,
            failure.node,
            failure.summary(),
        )
