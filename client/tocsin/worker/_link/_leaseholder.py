"""Starts, stops and reports the attempts whose leases a worker holds from one shard.

This state outlasts the streams to the leader, which `Session` adds. Methods run on the session's
event loop unless noted.
"""

import abc
import concurrent.futures
import logging
from collections.abc import Callable, Collection, Sequence
from operator import itemgetter

from tocsin.errors import ControlFlow, Draining, LeaseLost, TimedOut
from tocsin.worker._attempts._assigned import Assigned
from tocsin.worker._attempts._drain import DRAINING, LEASE_LOST, Drain
from tocsin.worker._attempts._reports import (
    Ended,
    Item,
    Report,
    Reports,
    is_success,
    wire_lease,
)
from tocsin.worker._attempts._stuck import StoppingAttempts
from tocsin.worker._lease import START_WITHIN, End, Key, Lease, LeaseTable
from tocsin.worker._link._catch_ups import CatchUps
from tocsin.worker._link._checkpoints import Checkpoints
from tocsin.worker._link._connection import HOME
from tocsin.worker._link._identity import Identity
from tocsin.worker._link._peers import Attempt, Peers
from tocsin.worker._link._recycling import Lifetime
from tocsin.worker._link._unstarted import Unstarted

log = logging.getLogger("tocsin.worker")

# Two shards can both assign a run for the same free slot. A confirmed run that finds its slot taken
# waits this many seconds for another, and is then returned to its leader.
CROSSED_WITHIN = 0.25
AWAITED_SHOWN = 10  # runs that a draining worker names in one line


class Leaseholder(abc.ABC):
    """The leases that a worker process holds from one shard, and their attempts.

    Args:
        worker: the object that holds this process's sessions, one for each shard.
        start: starts attempts, and is called on the session's loop. When an attempt ends, its
            report must be passed to `ended`.
        clock: returns the time in seconds. It must keep advancing while the process is suspended.
        lifetime: the limits at which the worker drains itself.
    """

    _reports: Reports  # of the current stream

    def __init__(
        self,
        worker: Peers,
        shard: int,
        identity: Identity,
        start: Callable[[Sequence[Assigned]], Sequence[Attempt]],
        *,
        clock: Callable[[], float],
        lifetime: Lifetime | None,
    ) -> None:
        self.table = LeaseTable()
        self.unstarted = Unstarted(self.table, worker.start_window, clock)
        self.stopping = StoppingAttempts()
        self.is_connected = False
        self._worker, self._prefetch = worker, worker.prefetch
        self._shard = shard
        self._closed = False
        self._identity = identity
        self._start = start
        self._lifetime = lifetime
        self._clock = clock
        self._running: dict[Key, Attempt] = {}
        self._unacknowledged: dict[Key, Ended] = {}
        self._checkpoints = Checkpoints()
        self._catch_ups = CatchUps()
        self._lost: set[Key] = set()  # attempts still running whose lease the leader has ended
        # The highest fencing token of a lease that was lost while its attempt was running. Hello
        # sends it, so that the leader does not treat that attempt as one that never started.
        self._forgotten_token = 0
        self._incarnation = ""  # the cluster incarnation that granted the current leases
        # Running attempts that were granted before the cluster was restored or recreated. Their
        # outcomes are never reported.
        self._void: set[Key] = set()
        self.draining = Drain()

    @abc.abstractmethod
    def wake_up(self) -> None:
        """Sends the frames that are due."""

    @abc.abstractmethod
    def _wake_if_due(self) -> None:
        """Like `wake_up`, but cheaper if no frame is due."""

    @abc.abstractmethod
    def _heartbeat_at_once(self) -> None:
        """Sends a heartbeat without waiting for its interval."""

    # Methods that any thread may call

    def running(self) -> list[str]:
        """Returns the names of the runs whose handlers are executing, or are about to start."""
        return [run for run, _ in list(self._running)]

    def pending(self) -> bool:
        """Whether there are unstarted assignments, or unacknowledged reports or checkpoints."""
        return bool(self._unacknowledged or self.unstarted or self._checkpoints.pending)

    def drain(self, reason: str, until: float | None = None) -> None:
        """Stops taking runs. `run` returns once all attempts have ended and been acknowledged.

        It does not wait for stuck attempts. Others that still run at the time `until` are stopped.
        Without a leader, the last reports are dropped after `REPORT_WITHIN` seconds.
        """
        if self.draining.begin(reason, until):
            self._worker.soon(self._release_waiting)

    def abort(self) -> None:
        """Drains and stops running attempts. `run` returns within `ABORT_WITHIN` seconds."""
        self.drain("aborted")
        self._worker.soon(self._stop_all)

    # Starting

    @property
    def running_count(self) -> int:
        return len(self._running)

    def start_if_waiting(self) -> None:
        if self.unstarted.waiting or self.unstarted.prefetched:
            self._start_waiting()

    def _start_confirmed(self) -> None:
        """Starts the assignments that have been confirmed, and forgets those that were lost."""
        self.unstarted.move_confirmed()
        self._start_waiting()
        self._wake_if_due()

    def _start_waiting(self) -> None:
        now, free = self._clock(), self._identity.slots - len(self._running)
        if self._worker.sharing is not None:
            free = self._identity.slots - self._worker.running_count()
            self._release_crossed(now)
        if self._lifetime is not None:
            free = min(free, self._lifetime.starts_left)
        started, leases = self.unstarted.start(free, now, self._release)
        if not started:
            return
        if self._prefetch is not None:
            self._prefetch.started(started)
        running = self._running
        for lease, attempt in zip(leases, self._start(started), strict=True):
            running[lease.key] = attempt
        self.unstarted.unbegun.extend(leases)
        # Schedule the timeout check again, because starting an attempt lowers `lease.timeout` if
        # its handler has a shorter timeout than the job.
        self.table.watch(leases, now)
        if self._lifetime is not None:
            self._recycle(self._lifetime.started(len(started)))

    def _recycle(self, reason: str | None) -> None:
        if reason is not None and self.draining.reason is None:
            log.info("draining: the worker %s", reason)
            self._worker.drain(reason)

    # Reporting

    def save(self, key: Key, data: bytes, saved: concurrent.futures.Future[None]) -> None:
        if key not in self._running or key in self._lost or self._closed:
            saved.set_exception(LeaseLost("the lease has ended"))
            return
        self._checkpoints.add(key, data, saved)
        self.wake_up()

    def catch_up(self, done: concurrent.futures.Future[None]) -> None:
        self._catch_ups.add(done)
        self.wake_up()

    def ended(self, ends: Sequence[Ended]) -> None:
        """Frees the slots of attempts that have ended, and queues their reports."""
        running, unacknowledged = self._running, self._unacknowledged
        reported: list[Ended] = []
        is_usual = self.draining.reason is None and not (
            self._checkpoints.pending or self._void or self._lost or self.stopping.attempts
        )
        for end in ends:
            lease = end[0]
            key = lease.key
            lease.failed = type(end[1]) is not bytes and not is_success(end[1])
            lease.finished = True
            running.pop(key, None)
            if is_usual or self._is_reported(key, end[1]):
                unacknowledged[key] = end
                reported.append(end)
        self._reports.add(reported, self._clock())
        if self._lifetime is not None:
            self._recycle(self._lifetime.ended())
        self._start_waiting()
        self._wake_if_due()

    def _is_reported(self, key: Key, report: Report) -> bool:
        """Cleans up after an attempt, and returns whether to send its report."""
        if key in self.stopping.stuck:
            self._heartbeat_at_once()
        is_drained = self.draining.reason is not None and not self.stopping.is_overrun(key)
        if is_drained and not isinstance(report, bytes) and report.error.kind == LEASE_LOST:
            report.error.kind = DRAINING
        self.stopping.ended(key)
        if key in self._checkpoints.pending:
            self._checkpoints.finish(key, LeaseLost("the attempt has ended"))
        if key in self._void:
            self._void.discard(key)
            self._lost.discard(key)
            return False
        if key in self._lost and not is_success(report):
            # The leader has already ended this lease, so a failure needs no report. A result is
            # still sent, because the leader decides whether it is too late.
            self._lost.discard(key)
            return False
        return True

    def _release_waiting(self) -> None:
        for lease in self.unstarted.take_all():
            self._release(lease)
        self.wake_up()

    def _release_crossed(self, now: float) -> None:
        """Returns to the leader the confirmed runs that have waited too long for a slot.

        That happens when another shard assigned a run for the same free slot.
        """
        for lease in self.unstarted.take_overdue(now, CROSSED_WITHIN):
            if not lease.dropped:
                self._report(lease, Item(lease=wire_lease(lease), released=True, withdrawn=True))
                self.wake_up()

    def _release(self, lease: Lease) -> None:
        self._report(
            lease, Item(lease=wire_lease(lease), released=True, withdrawn=lease.prefetched)
        )

    def _report(self, lease: Lease, report: Item) -> None:
        end = self._unacknowledged[lease.key] = lease, report
        self._reports.add([end], self._clock())

    # Stopping

    def supersede(self, keys: Collection[Key]) -> None:
        """Ends each held lease for which `keys` has the same run with a higher fencing token."""
        if self.table.has_any(map(itemgetter(0), keys)):
            for older in self.table.older(keys):
                self._lose(older)

    def _discard_incarnation(self) -> None:
        """Discards all leases and reports, because the cluster was restored or recreated.

        The new incarnation may have granted the same fencing tokens to other workers, so this
        worker must never send a report with an old token.
        """
        log.warning(
            "the cluster was restored or recreated: stopping %d attempts, dropping %d reports",
            len(self._running),
            len(self._unacknowledged),
        )
        self.table.drop(*self._unacknowledged)
        self._unacknowledged.clear()
        self._reports.unsent.clear()
        self.table.drop(*(lease.key for lease in self.unstarted.take_all()))
        self._void.update(self._running)
        self._forgotten_token = 0  # a new cluster's tokens may be lower
        for key in list(self._running):
            self._lose(key)

    def _lose(self, key: Key) -> None:
        """Drops a lease that the leader has ended, and stops its attempt."""
        self.table.drop(key)
        self._checkpoints.finish(key, LeaseLost("the leader has ended the lease"))
        if key in self._running:
            log.warning("%s: the lease with token %d was lost", *key)
            self._lost.add(key)
            if key not in self._void:
                self._forgotten_token = max(self._forgotten_token, key[1])
            self._stop(key, LeaseLost("the leader has ended the lease"))
            self.stopping.lost(key, self._clock())

    def _stop(self, key: Key, cause: ControlFlow) -> None:
        attempt = self._running[key]
        self.stopping.asked(key, attempt, cause, self._clock())
        attempt.stop(cause)
        if self.draining.reason is not None and self.stopping.is_overrun(key):
            self._heartbeat_at_once()

    def find_stuck(self) -> None:
        if self.stopping.find_stuck(self._clock(), is_connected=self.is_connected):
            if self._lifetime is not None and self.draining.reason is None:
                self._recycle(
                    self._lifetime.stuck(self._worker.stuck_count(), self._identity.slots)
                )
            self._heartbeat_at_once()

    def _stop_overdue(self) -> None:
        now = self._clock()
        for lease, end in self.table.expired(now):
            if lease.key not in self._running:
                if self.unstarted.withdraw(lease):
                    self._release(lease)
            elif end is End.TIMED_OUT:
                self._stop(lease.key, TimedOut("the attempt timed out"))
            else:
                log.warning("%s: the lease with token %d was not renewed", *lease.key)
                self._stop(lease.key, LeaseLost("the lease was not renewed in time"))
                self.stopping.lost(lease.key, now, unconfirmed_s=lease.duration)
        if self._worker.sharing is not None:
            self._release_crossed(now)
        for lease in self.unstarted.take_overdue(now, START_WITHIN):
            self._release(lease)
        if now >= self.unstarted.return_time(self._prefetch):
            for lease in self.unstarted.take_prefetched():
                self._release(lease)

    def _stop_drained(self) -> None:
        """Stops the running attempts once the drain deadline has passed."""
        if self.draining.must_stop(self._clock()):
            if self._running or self._shard == HOME:
                log.info("the drain deadline has passed; stopping running attempts")
            self._stop_all()

    def _name_awaited(self) -> None:
        """Logs the runs that keep a drain from ending."""
        if not self.draining.must_remind(self._clock()):
            return
        if runs := [key[0] for key in self._running if key not in self.stopping.stuck]:
            more = f" and {len(runs) - AWAITED_SHOWN} more" if len(runs) > AWAITED_SHOWN else ""
            log.warning(
                "the drain is waiting for %s%s. To stop them and leave the rest to their retries, "
                "send a second SIGTERM or call Worker.abort(). To give one up, run: "
                "tocsin run cancel %s",
                ", ".join(runs[:AWAITED_SHOWN]),
                more,
                runs[0],
            )

    def _stop_all(self) -> None:
        self.draining.stopped(self._clock())
        for key in list(self._running):
            self._stop(key, Draining("the worker is shutting down immediately"))
        self.wake_up()

    def _abandon(self) -> None:
        for key in self._running:  # nothing will renew these attempts' leases
            self._stop(key, LeaseLost("the session has ended"))
            self.stopping.lost(key, self._clock())
        for key in list(self._checkpoints.pending):
            self._checkpoints.finish(key, LeaseLost("the session has ended"))
