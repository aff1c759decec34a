"""Decides when a stream's next heartbeat is due and which leases it lists. Reads no clock."""

import math
import random
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Protocol

from tocsin import _convert
from tocsin.v1 import worker_pb2
from tocsin.worker._attempts._reports import put_lease
from tocsin.worker._lease import PROOF_AGE_MAX, Key, Lease, LeaseTable
from tocsin.worker._pace import Pace

# The longest time between two heartbeats, in seconds. The protocol requires each side to send a
# frame at least once a second, unless the session is paced.
HEARTBEAT_EVERY = 0.8
# A paced session renews its leases after this fraction of the shortest, and at least this often in
# seconds. That is half of the time after which the leader writes their silence to the Raft log.
LEASED_FRACTION = 1 / 12
LEASED_EVERY_MAX = 2.5
CROWDED_FACTOR = 1.5  # lengthens that time while the renewals of many workers compete
# Seconds to wait for the leader's Confirmed frame for a new lease. After that, the worker sends a
# heartbeat, whose acknowledgement also confirms the lease.
NAME_AFTER = 0.25
PACED_NAME_AFTER = 1.5  # in a large fleet, where that frame is late because the leader is busy
# A worker that got ready for a due time first renews its lease after a random multiple of the usual
# time, in this range, so that workers that start together do not renew together.
FIRST_RENEWAL = 0.7, 1.2
READY_FOR = 9.0  # seconds for which its heartbeat is proof enough to start a default lease
# Heartbeats leave out a lease whose handler has not started, or has ended, until this fraction of
# the lease's duration has passed. Most such leases end before they need renewing.
IDLE_NAMED_AFTER = 1 / 15


class Progressing(Protocol):
    progress: float  # the fraction of the work that is done, from 0 to 1


class Heartbeats:
    """Schedules and builds the heartbeats of one stream to the leader."""

    def __init__(self, table: LeaseTable) -> None:
        self.pace: Pace | None = None
        self._table = table
        self._new = deque(table.held())  # leases assigned since the previous heartbeat
        self._every = HEARTBEAT_EVERY
        self._shortest = 0.0  # at most the duration of the shortest lease
        # Seconds until a heartbeat lists a new lease. It stays 0 if the leader sends no Confirmed
        # frames, because only an acknowledged heartbeat can then confirm the lease.
        self._seq = 0
        self._regular_time = -math.inf
        self._any_time = -math.inf
        self._first_renewal = -math.inf

    def welcomed(self, welcome: worker_pb2.Welcome, hello_sent: float) -> None:
        if welcome.HasField("pace"):
            self._regular_time = hello_sent
            self._shortest = min((lease.duration for lease in self._new), default=math.inf)
        interval = _convert.seconds(welcome.heartbeat_interval)
        self._every = min(HEARTBEAT_EVERY, interval or HEARTBEAT_EVERY)

    def assigned(self, leases: Sequence[Lease]) -> None:
        """Records new leases, which have the same duration."""
        self._new.extend(leases)
        if not leases:
            return
        self._shortest = min(self._shortest, leases[0].duration)
        if self.pace is not None and self.is_ready(leases[0].received):
            factor = random.uniform(*FIRST_RENEWAL)  # noqa: S311 - jitter
            renewal = leases[0].received + factor * self._leased_every()
            is_first = len(self._table) == len(leases)
            self._first_renewal = renewal if is_first else min(renewal, self._first_renewal)

    def is_ready(self, now: float) -> bool:
        """Whether a recent heartbeat has prepared for a due time, whose run then needs no other."""
        if self.pace is None or self.pace.ready_in is None:
            return False
        return now - self._regular_time < READY_FOR

    def hurry(self) -> None:
        """Makes the regular heartbeat due now."""
        self._regular_time = -math.inf

    def _leased_every(self) -> float:
        every = min(self._shortest * LEASED_FRACTION, LEASED_EVERY_MAX)
        if self.pace is not None and self.pace.is_crowded:
            every *= CROWDED_FACTOR
        return max(self._every, every)

    def _regular_due(self) -> float:
        last = self._regular_time
        if self.pace is None:
            return last + self._every
        due = last + max(self.pace.interval, self._every)
        if not self._table or last == -math.inf:
            return due
        # A new lease counts from the last heartbeat, so its first renewal cannot wait for long.
        postponed = min(self._first_renewal, last + self._shortest * PROOF_AGE_MAX)
        return min(due, max(last + self._leased_every(), postponed))

    def due(self) -> float:
        """Returns when the next heartbeat is due. An unconfirmed lease can make it due early."""
        due, new = self._regular_due(), self._new
        while new:
            if _awaits_confirmation(new[0]):
                patience = PACED_NAME_AFTER if self.pace else NAME_AFTER
                return min(due, max(self._any_time, new[0].received) + patience)
            new.popleft()
        return due

    def next_frame(
        self, running: Mapping[Key, Progressing], now: float
    ) -> worker_pb2.Heartbeat | None:
        """Builds the next heartbeat, or returns None if none is needed.

        A heartbeat at the regular interval renews the held leases. One that is sent earlier lists
        only the new leases that await confirmation.
        """
        self._any_time = now
        named = list(filter(_awaits_confirmation, self._new))
        self._new.clear()
        if now >= self._regular_due():
            self._regular_time, held = now, self._table.held()
            self._first_renewal = -math.inf
            self._shortest = min((lease.duration for lease in held), default=math.inf)
            named = [lease for lease in held if _needs_renewal(lease, now)]
        elif not named:
            return None
        self._seq += 1
        self._table.sent(self._seq, [lease.key for lease in named], now)
        frame = worker_pb2.Heartbeat(seq=self._seq)
        for lease in named:
            item = frame.items.add()
            put_lease(item.lease, lease)
            if (attempt := running.get(lease.key)) is not None:
                item.progress = attempt.progress
        return frame


def _awaits_confirmation(lease: Lease) -> bool:
    return not (lease.confirmed or lease.finished or lease.dropped)


def _needs_renewal(lease: Lease, now: float) -> bool:
    """Whether a regular heartbeat should renew this lease.

    A recent lease whose handler is not running is skipped, as it usually ends before it needs
    renewing.
    """
    is_idle = lease.finished or (lease.confirmed and lease.begun is None)
    return not is_idle or now - lease.received >= lease.duration * IDLE_NAMED_AFTER
