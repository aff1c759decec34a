"""Decides when a stream's next heartbeat is due and which leases it lists. Reads no clock."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Protocol

from tocsin import _convert
from tocsin.v1 import worker_pb2
from tocsin.worker._lease import Key, Lease, LeaseTable
from tocsin.worker._reports import put_lease

HEARTBEAT_EVERY = 0.8  # longest interval in seconds; each side sends at least once a second
# Seconds to wait for the leader's Confirmed frame for a new lease. After that, the worker sends a
# heartbeat, whose acknowledgement also confirms the lease.
NAME_AFTER = 0.25
# A lease whose handler has not started, or has ended, is not renewed until this fraction of its
# duration has passed.
IDLE_NAMED_AFTER = 1 / 15


class Progressing(Protocol):
    progress: float  # 0 to 1


class Heartbeats:
    """The heartbeats of one stream."""

    def __init__(self, table: LeaseTable) -> None:
        self._table = table
        self._new = deque(table.held())  # leases assigned since the previous heartbeat
        self._every = HEARTBEAT_EVERY
        self._name_after = 0.0  # a leader that sends no Confirmed frames needs a heartbeat at once
        self._seq = 0
        self._regular_time = -math.inf
        self._any_time = -math.inf

    def welcomed(self, welcome: worker_pb2.Welcome) -> None:
        interval = _convert.seconds(welcome.heartbeat_interval)
        self._every = min(HEARTBEAT_EVERY, interval or HEARTBEAT_EVERY)
        self._name_after = NAME_AFTER if welcome.sends_confirmations else 0.0

    def assigned(self, leases: Iterable[Lease]) -> None:
        self._new.extend(leases)

    def hurry(self) -> None:
        """Makes the regular heartbeat due now."""
        self._regular_time = -math.inf

    def due(self) -> float:
        """When the next heartbeat is due: soon if a lease is unconfirmed, else at the interval."""
        due, new = self._regular_time + self._every, self._new
        while new:
            if _awaits_confirmation(new[0]):
                return min(due, max(self._any_time, new[0].received) + self._name_after)
            new.popleft()
        return due

    def next_frame(
        self, running: Mapping[Key, Progressing], now: float
    ) -> worker_pb2.Heartbeat | None:
        """Builds a heartbeat: a regular one renews leases, an early one only confirms new ones."""
        self._any_time = now
        named = list(filter(_awaits_confirmation, self._new))
        self._new.clear()
        if now >= self._regular_time + self._every:
            self._regular_time = now
            named = [lease for lease in self._table.held() if _needs_renewal(lease, now)]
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
