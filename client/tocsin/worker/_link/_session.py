"""The worker's side of the session with one shard's leader: frames, credit, heartbeats, reports.

The session has its own event loop, so that blocking user code cannot starve heartbeats. Methods run
on that loop unless noted. The session manages leases and slots; `Worker` calls the handlers. Credit
is the number of further runs that the leader may assign. A report is kept across reconnects until
the leader acknowledges it. Each stream has its own reading task, so frames from older streams are
ignored.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Sequence

from tocsin import _convert
from tocsin._platform.clock import boottime
from tocsin._transport.channel import Pool, SessionStream
from tocsin._transport.retry import Failure
from tocsin.errors import Cancelled
from tocsin.v1 import worker_pb2
from tocsin.worker._attempts._assigned import Assigned
from tocsin.worker._attempts._reports import (
    REPORT_BYTES_MAX,
    Item,
    Reports,
    log_if_rejected,
)
from tocsin.worker._lease import Key, Lease
from tocsin.worker._link._connection import HOME, RESTING_TICK, TICK, Connection
from tocsin.worker._link._credit import Credit, room
from tocsin.worker._link._heartbeats import Heartbeats
from tocsin.worker._link._identity import Identity, to_be_kept
from tocsin.worker._link._leaseholder import Leaseholder
from tocsin.worker._link._peers import Attempt, Peers
from tocsin.worker._link._recycling import Lifetime
from tocsin.worker._link._sharing import Share
from tocsin.worker._pace import Pace, Stalls, pace_of, woken

log = logging.getLogger("tocsin.worker")

DOZE = 1.0  # replaces TICK in a crowd, while no deadline is near


class Session(Leaseholder):
    """A worker process's stream to one shard's leader. See `Leaseholder` for the arguments."""

    def __init__(
        self,
        worker: Peers,
        shard: int,
        pool: Pool,
        identity: Identity,
        start: Callable[[Sequence[Assigned]], Sequence[Attempt]],
        *,
        clock: Callable[[], float] = boottime,
        lifetime: Lifetime | None = None,
    ) -> None:
        super().__init__(worker, shard, identity, start, clock=clock, lifetime=lifetime)
        self.welcomes = 0  # number of handshakes that a leader has accepted
        self.share = Share()  # this shard's part of the free slots, if the cluster has shards
        self._connection = Connection(
            pool,
            clock,
            shard,
            identity,
            leases=self.table.held,
            is_idle=self._is_idle,
            on_call=self.wake_up,
        )
        self.append_logs = self._connection.append_logs
        self._wake = asyncio.Event()
        self._rest: asyncio.Event | None = None  # while `_watch_deadlines` waits for this event
        self._doze: asyncio.Event | None = None  # likewise, but for at most `DOZE`
        self._stalls = Stalls(clock)
        self._begin_stream()

    def pace(self) -> Pace | None:
        """The leader's latest pace. Any thread may call this."""
        return self._connection.pace

    async def run(self) -> None:
        """Connects to the leader and serves, reconnecting as needed, until drained.

        Raises:
            ApiError: the cluster rejects this worker, so retrying cannot help.
        """
        if self.draining.reason is not None:
            return
        deadlines = asyncio.create_task(self._watch_deadlines())
        try:
            await self._dial_until_done()
        finally:
            self._closed = True
            self.unstarted.take_all()
            deadlines.cancel()
            await asyncio.gather(
                deadlines, self._connection.standbys.close(), return_exceptions=True
            )
            self._abandon()
        if self._unacknowledged:
            log.warning(
                "%d reports were never acknowledged; their runs will be retried",
                len(self._unacknowledged),
            )

    # Sharing the worker with other shards

    def begin_sharing(self, pool: Pool) -> None:
        """Switches the home shard's session to sharing the worker's slots with other shards.

        It is called once the cluster is known to have shards. `pool` holds the addresses of the
        home shard's own nodes.
        """
        self._connection.pin(pool)
        if self.is_connected:
            self._join()

    def _join(self) -> None:
        self.is_connected = True
        if self._worker.sharing is not None:
            self.share = self._worker.sharing.join(self._shard)
            self._take_backlog(ready=self._has_backlog)

    def _leave(self) -> None:
        self.is_connected = False
        if self._worker.sharing is not None:
            self._worker.sharing.leave(self._shard)
            self._worker.balance()

    def taken_slots(self, now: float) -> int:
        """Counts the slots in use. Assignments that the shard is slow to confirm do not count."""
        unconfirmed = self.unstarted.unconfirmed
        taken = len(self._running) + len(self.unstarted) - len(unconfirmed)
        if not unconfirmed or now - unconfirmed[0][0].received < self.share.patience:
            return taken + len(unconfirmed)
        if self._worker.sharing is not None:
            self._worker.sharing.overdue(self.share)
        return taken

    def credit_changed(self) -> None:
        if self.share.silent and self._connection.pace is not None:
            self._heartbeats.hurry()  # no keepalive will show that the shard is alive
        self._wake_if_due()

    def _take_backlog(self, *, ready: bool) -> None:
        self._has_backlog = ready
        if self._worker.sharing is not None:
            self._worker.sharing.reported(self.share, self._clock(), backlog=ready)
            self._worker.balance()

    # Streams

    async def _dial_until_done(self) -> None:
        self._connection.start()
        while not self._is_done():
            failure = await self._run_stream()
            if failure is None or self._is_done():
                return
            until = self._clock() + self._connection.failed(failure)
            await self._connection.close_until_turn()
            while not self._is_done() and (left := self._connection.pause_left(until)) > 0:
                await woken(self._wake, min(left, self._writer_tick()))

    async def _run_stream(self) -> Failure | None:
        """Opens a stream to the leader and serves it until it ends.

        Returns the failure that ended the stream, or None if the worker has drained.
        """
        self._begin_stream()
        hello = self._hello()
        handshake = await self._connection.dial(hello)
        if isinstance(handshake, Failure):
            return handshake
        self._accept(hello, handshake.welcome, handshake.hello_sent)
        self._join()
        try:
            stream = handshake.stream
            return await self._connection.serve(
                stream, self._read(stream), self._write(stream), self._is_done
            )
        finally:
            self._leave()

    def _begin_stream(self) -> None:
        """Resets the per-stream state: sequence numbers and the record of what was sent."""
        self.table.new_stream()
        self.stopping.new_stream()
        self._checkpoints.new_stream()
        self._catch_ups.ask_again()
        self._heartbeats = Heartbeats(self.table)
        self._reports = Reports(self._unacknowledged, self._identity.slots)
        self._credit = Credit(self._prefetch.handlers if self._prefetch else ())
        # When the `_write` task, if it is sleeping, will wake up without a call to `wake_up`.
        self._writer_wake_time = float("-inf")
        self.draining.is_sent = False
        self._has_backlog = False

    def _hello(self) -> worker_pb2.Hello:
        held = to_be_kept(
            self.table, {**self._running, **self._unacknowledged}, self._lost | self._void
        )
        return self._identity.hello(held, self._incarnation, self._forgotten_token)

    def _accept(
        self, hello: worker_pb2.Hello, welcome: worker_pb2.Welcome, hello_sent: float
    ) -> None:
        self.welcomes += 1
        self._heartbeats.welcomed(welcome, hello_sent)
        self._take_pace(welcome)
        if self.stopping.attempts or self._worker.stuck_count():
            self._heartbeats.hurry()
        self._reports.welcomed(welcome, self._worker.logs)
        self._credit.allows_prefetch = welcome.allows_prefetch
        self.table.proven(hello_sent)
        if self._incarnation and welcome.incarnation != self._incarnation:
            self._discard_incarnation()
        self._incarnation = welcome.incarnation
        kept = {_key(item.lease): item for item in welcome.kept}
        for key, item in kept.items():
            self.table.kept(key, _convert.seconds(item.lease_duration), hello_sent)
        for lease in hello.held:
            if _key(lease) not in kept:
                self._lose(_key(lease))
        self._worker.listed(self._shard, welcome.shards)
        self._start_confirmed()

    # Reading

    async def _read(self, stream: SessionStream) -> Failure | None:
        while True:
            stream.suspects_silence = self._connection.pace is None
            frame = await stream.read()
            if frame is None:
                return stream.failure("UNAVAILABLE", "the node ended the session")
            self._notice_stall()
            self._connection.heard()
            if frame.HasField("redirect"):
                return self._connection.redirected(stream, frame)
            self._take(frame)
            self._end_rest()
            if self.share.silent:
                self.share.silent = False
                self._worker.balance()

    def _take(self, frame: worker_pb2.SessionResponse) -> None:
        kind = frame.WhichOneof("msg")
        if kind == "assignments":
            self._take_assignments(frame.assignments)
        elif kind == "confirmed":
            self._take_confirmed(frame.confirmed)
        elif kind == "heartbeat_ack":
            self._take_heartbeat_ack(frame.heartbeat_ack)
        elif kind == "completion_acks":
            self._take_completion_acks(frame.completion_acks)
        elif kind == "several":
            for each in frame.several.frames:
                self._take(each)
        elif kind == "checkpoint_acks":
            self._take_checkpoint_acks(frame.checkpoint_acks)
        elif kind == "log_acks" and self._reports.logs is not None:
            self._reports.logs.answered(frame.log_acks)
        elif kind == "cancel":
            self._take_cancel(frame.cancel)
        elif kind == "drain":
            self._take_drain(frame.drain)
        elif kind == "backlog":
            self._take_backlog(ready=frame.backlog.ready)
        elif kind == "shards":
            self._worker.listed(self._shard, frame.shards)
        # Unknown kinds of frame, from a newer node, are ignored.

    def _take_assignments(self, frame: worker_pb2.Assignments) -> None:
        now = self._clock()
        self._credit.assign_seq = frame.seq
        self._credit.repeat_time = math.inf
        if frame.HasField("log_delay") and self._reports.logs is not None:
            self._reports.logs.postpone(frame)
        leases: list[Lease] = []
        known = self.table.keys(), self._running.keys(), self._unacknowledged.keys()
        for added in self.unstarted.add(frame, known, self._lose, now):
            self._heartbeats.assigned(added)
            leases += added
        if self._worker.sharing is not None:
            for lease in leases:
                lease.shard = self._shard
            self._worker.supersede(self._shard, [lease.key for lease in leases])
            self._worker.sharing.assigned(self.share, len(leases), now)
            self._worker.balance()
        if self.draining.reason is not None:
            self._release_waiting()
        self._wake_if_due()

    def _take_confirmed(self, frame: worker_pb2.Confirmed) -> None:
        if not self.unstarted.confirm(set(frame.fencing_tokens)):
            self._heartbeat_at_once()
        self._start_confirmed()

    def _take_heartbeat_ack(self, ack: worker_pb2.HeartbeatAck) -> None:
        self.table.acknowledged(ack.seq)
        if ack.seq:
            self._take_pace(ack)
        if ack.prompt:
            self._answer_prompt()
        for lease in ack.lost:
            self._lose(_key(lease))
        for cancel in ack.cancels:
            self._take_cancel(cancel)
        self._catch_ups.answered(ack.seq)
        if self._catch_ups.need_heartbeat():
            self.wake_up()
        if self.unstarted.unconfirmed:
            self._start_confirmed()

    def _answer_prompt(self) -> None:
        """Any frame shows that the worker is alive, and a Credit needs no reply."""
        if self._heartbeats.is_ready(now := self._clock()):
            self._credit.repeat_time = now
            self.wake_up()
        else:
            self._heartbeat_at_once()

    def _take_pace(self, answer: worker_pb2.Welcome | worker_pb2.HeartbeatAck) -> None:
        pace = self._heartbeats.pace = pace_of(answer)
        if pace is not None or self._connection.pace is not None:
            ready_in = pace.ready_in if pace else None
            self._credit.repeat_time = self._clock() + (ready_in or math.inf)
            self._connection.follow(pace)
            if pace is None or answer.pace.HasField("standbys"):
                self._connection.stand_by(answer.pace.standbys)
            self.wake_up()

    def _take_cancel(self, cancel: worker_pb2.Cancel) -> None:
        key = _key(cancel.lease)
        if key in self._running:
            self._stop(key, Cancelled(cancel.reason or "cancelled"))
        elif (lease := self.table.get(key)) is not None and self.unstarted.withdraw(lease):
            self._report(lease, Item(lease=cancel.lease, cancelled=True))
            self.wake_up()

    def _take_completion_acks(self, frame: worker_pb2.CompletionAcks) -> None:
        sent = self._reports.answered(frame.seq)
        for item in frame.items:
            key = _key(item.lease)
            self.table.drop(key)
            self._lost.discard(key)
            if self._unacknowledged.pop(key, None) is not None:
                log_if_rejected(item)
        if frame.rest_applied:
            keys = [lease.key for lease, _ in sent]
            self.table.drop(*keys)
            if self._lost:
                self._lost.difference_update(keys)
            for key in keys:
                self._unacknowledged.pop(key, None)
        self._wake_if_due()

    def _take_drain(self, drain: worker_pb2.Drain) -> None:
        within, until = "", None
        if drain.HasField("deadline"):
            seconds = _convert.seconds(drain.deadline)
            within, until = f" within {seconds:g} s", self._clock() + seconds
        log.info("the cluster asked this worker to drain%s: %s", within, drain.reason)
        self.draining.is_sent = False  # the leader expects a reply to every drain request
        self._worker.drain(drain.reason, until)
        self.wake_up()

    # Writing

    async def _write(self, stream: SessionStream) -> Failure | None:
        """Sends frames as they become due, most urgent first. Returns None once drained."""
        while True:
            # The process may have been suspended, so handle expired leases before sending any
            # report.
            self._stop_overdue()
            frame = self._next_frame()
            if frame is not None:
                await stream.write(frame)
                continue
            if self._is_done():
                self._worker.wake_up()  # so that the other shards' sessions close their streams too
                await stream.finish()
                return None
            now = self._clock()
            within = min(self._writer_tick(), max(0.0, self._next_due() - now))
            self._writer_wake_time = now + within
            await woken(self._wake, within)
            self._writer_wake_time = float("-inf")

    def _writer_tick(self) -> float:
        """Running attempts need no polling, because `_watch_deadlines` wakes the writer."""
        if self._connection.pace is None or self.draining.reason is not None:
            return TICK
        return self.tick() if self._worker.start_window.is_limiting else RESTING_TICK

    def _next_frame(self) -> worker_pb2.SessionRequest | None:
        now = self._clock()
        is_draining = self.draining.reason is not None
        if is_draining and not self.draining.is_sent:
            if self.stopping.attempts:
                self._heartbeats.hurry()
            return worker_pb2.SessionRequest(drain=self.draining.next_frame(now))
        if catches_up := self._catch_ups.need_heartbeat():
            self._heartbeats.hurry()
        if now >= self._heartbeats.due():
            heartbeat = self._heartbeats.next_frame(self._running, now)
            if heartbeat is not None:
                if catches_up:
                    self._catch_ups.sent(heartbeat.seq)
                self.stopping.describe(heartbeat, now, is_draining=is_draining)
                heartbeat.stuck = self._worker.stuck_count()
                self._connection.sent_heartbeat()
                return worker_pb2.SessionRequest(heartbeat=heartbeat)
        credit = self._credit
        if now >= self._reports_due() and (reports := self._reports.next_frame(now)) is not None:
            if credit.has_changed(slots := self._current_credit()):
                # A separate frame for the credit would take as much CPU time as several runs.
                reports.credit.CopyFrom(credit.next_frame(slots, now))
            return worker_pb2.SessionRequest(completions=reports)
        if self._checkpoints.pending and self._checkpoints.has_unsent():
            checkpoints = self._checkpoints.next_frame(self._reports.batch_max, REPORT_BYTES_MAX)
            return worker_pb2.SessionRequest(checkpoints=checkpoints)
        if now >= self._credit_due():
            return worker_pb2.SessionRequest(credit=credit.next_frame(self._current_credit(), now))
        return None

    def _next_due(self) -> float:
        return_time = self.unstarted.return_time(self._prefetch)
        return min(self._heartbeats.due(), self._credit_due(), self._reports_due(), return_time)

    def _reports_due(self) -> float:
        if not self._reports.unsent:
            return math.inf
        refill = math.ceil(self._depth() / 2)
        if self.unstarted.prefetched and len(self._reports.unsent) < refill:
            return math.inf  # half of the queue is refilled at once, while the rest runs
        is_busy = self._worker.start_window.is_limiting and self.unstarted.count_unbegun() > 0
        return self._reports.due(is_busy=is_busy, running=self._count_running(), refill=refill)

    def _count_running(self) -> int:
        """Counts the attempts that are running, or that will once their leases are confirmed."""
        return len(self._running) + len(self.unstarted.unconfirmed)

    # Checkpoints

    def _take_checkpoint_acks(self, frame: worker_pb2.CheckpointAcks) -> None:
        self._checkpoints.reject(frame)
        for item in frame.items:
            key = _key(item.lease)
            if item.outcome in (
                worker_pb2.COMPLETION_OUTCOME_FENCED,
                worker_pb2.COMPLETION_OUTCOME_RUN_NOT_FOUND,
            ):
                self._lose(key)
            else:
                self._checkpoints.acknowledge(key, frame.seq)
        self.wake_up()

    # Credit

    def _credit_due(self) -> float:
        return self._credit.due(
            self._current_credit(),
            is_shared=self._worker.sharing is not None,
            reports_follow=self._reports.held_slots(self._count_running()) > 0,
        )

    def _current_credit(self) -> int:
        """Returns how many more slots the leader may fill, and updates the credit beyond them."""
        if self.draining.reason is not None:
            self._credit.prefetch = 0
            return 0
        unstarted, unsent = len(self.unstarted), len(self._reports.unsent)
        taken = len(self._running) + unstarted
        most = room(taken + len(self._unacknowledged), unsent)
        if self._credit.allows_prefetch:
            self._credit.prefetch = max(0, min(self._depth() - unstarted - unsent, most))
            most -= self._credit.prefetch
        if self._worker.sharing is not None:
            return max(0, min(self.share.credit, most))
        taken += self._reports.held_slots(self._count_running())
        free = max(0, min(self._identity.slots - taken, most))
        return self._worker.start_window.free(free, self.unstarted.count_unbegun() + unstarted)

    def _depth(self) -> int:
        """Returns how many runs of this shard may wait for a slot."""
        now, sharing = self._clock(), self._worker.sharing
        has_turn = sharing is None or sharing.may_prefetch(self.share, now)
        return self._prefetch.depth(now) if self._prefetch and has_turn else 0

    # Clocks

    def _notice_stall(self) -> None:
        """If the loop was blocked, sends a heartbeat to learn which leases are still valid."""
        stall = self._stalls.check(0.0 if self._doze is None else DOZE)
        if stall is not None and self._rest is None:
            held = len(self.table)
            then = f"Revalidating {held} leases with the leader" if held else "It holds no leases"
            if held or self._shard == HOME:
                log.warning("the worker stalled for %.1f s: %s. %s", *stall, then)
            self._heartbeat_at_once()

    def _heartbeat_at_once(self) -> None:
        self._heartbeats.hurry()
        self.wake_up()

    async def _watch_deadlines(self) -> None:
        """Stops overdue attempts, whether or not the session is connected."""
        while True:
            self._notice_stall()
            self._stop_overdue()
            self._stop_drained()
            self._name_awaited()
            self.find_stuck()
            if self._reports.unsent:
                self._wake_if_due()
            left = self.table.next_check - self._clock()
            if self._may_doze():
                self._doze = asyncio.Event()
                await woken(self._doze, DOZE)
                self._notice_stall()
                self._doze = None
            else:
                await asyncio.sleep(min(TICK, max(0.001, left)))
            if self._may_rest():
                self._rest = asyncio.Event()
                await self._rest.wait()

    def _may_doze(self) -> bool:
        """Whether the checks can pause. Workers that share a machine then leave it more time."""
        pace = self._connection.pace
        if pace is None or not pace.is_crowded or self.draining.reason is not None:
            return False
        if self.unstarted.waiting or self.unstarted.prefetched or self.stopping.attempts:
            return False
        return not self._is_idle() and self.table.next_check > self._clock() + DOZE

    def _is_idle(self) -> bool:
        return not (self.table or self._running or self._unacknowledged)

    def _may_rest(self) -> bool:
        is_paced = self._connection.pace is not None
        return is_paced and self.draining.reason is None and self._is_idle()

    def _end_rest(self) -> None:
        if self._doze is not None and not self._may_doze():
            self._doze.set()
        if self._rest is not None and not self._may_rest():
            self._notice_stall()  # restarts its clock
            self._rest.set()
            self._rest = None
            self._wake.set()

    def tick(self) -> float:
        """The longest that a timer of this session may sleep."""
        return RESTING_TICK if self._may_rest() else TICK

    def _is_done(self) -> bool:
        return self.draining.reason is not None and self._worker.is_drained()

    def is_drained(self) -> bool:
        return self._closed or self.draining.is_over(
            self._clock(),
            is_working=len(self._running) > len(self.stopping.stuck) or bool(self.unstarted),
            has_reports=bool(self._unacknowledged),
            heard=self._connection.frame_time,
        )

    def _wake_if_due(self) -> None:
        """Wakes the `_write` task if a frame is due before the task would wake up by itself.

        Waking it after every change would waste loop iterations, because many runs can start and
        end between two frames. While the worker drains, the task is always woken.
        """
        is_asleep = self._writer_wake_time > float("-inf") and not self._wake.is_set()
        is_draining = self.draining.reason is not None
        if is_draining or (is_asleep and self._next_due() < self._writer_wake_time):
            self.wake_up()

    def wake_up(self) -> None:
        self._wake.set()
        self._end_rest()


def _key(lease: worker_pb2.Lease) -> Key:
    return lease.run, lease.fencing_token
