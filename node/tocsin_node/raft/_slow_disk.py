"""Detects a leader whose disk is much slower than its followers' disks.

A leader sends an entry and syncs it at the same time, and a follower acknowledges it after its own
sync. The leader times its own sync and each follower's ack of the same entry, and so compares the
disks without extra messages. A follower's time includes the network.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

SLOW_SYNC_S = 0.5
# The disk counts as slow after SUSTAINED_SYNCS slow syncs in a row, once the slowness has lasted
# for SUSTAINED_S seconds.
SUSTAINED_SYNCS = 3
SUSTAINED_S = 5.0
FASTER_FACTOR = 4
STUCK_S = 10.0


@dataclass(frozen=True)
class Slowness:
    """Evidence that the leader's disk is slow.

    Attributes:
        sync_s: how long the leader's latest sync took, or has taken so far.
        faster: the peers that were at least `FASTER_FACTOR` times as fast in each recent sync.
        stuck: whether the sync is still unfinished after `STUCK_S`. A normal leadership transfer
            needs the disk too, and so could not finish either.
    """

    sync_s: float
    faster: frozenset[str]
    stuck: bool = False


@dataclass
class _Sample:
    index: int
    start_s: float
    ack_s: dict[str, float] = field(default_factory=dict)

    def faster_than(self, sync_s: float) -> frozenset[str]:
        return frozenset(peer for peer, s in self.ack_s.items() if s * FASTER_FACTOR <= sync_s)


class SlowDiskDetector:
    """Measures how long the leader and its peers take to sync an entry, for one entry at a time.

    Args:
        peers_holding: returns the ids of the peers that have acknowledged the entry at a given
            index, which the leader has not synced yet.
    """

    def __init__(self, peers_holding: Callable[[int], Sequence[str]]) -> None:
        self._peers_holding = peers_holding
        self._sample: _Sample | None = None
        self._sampled_index = 0
        self._slow_since_s = 0.0
        self._faster: list[frozenset[str]] = []

    def reset(self) -> None:
        self._sample = None
        self._faster.clear()

    def observe(self, now_s: float, *, last_index: int, durable_index: int) -> Slowness | None:
        """Returns the evidence if the disk stays slow or is stuck, else None. Call it often."""
        if self._sample is None:
            if last_index == self._sampled_index:
                return None
            self._sample, self._sampled_index = _Sample(last_index, now_s), last_index
        sample = self._sample
        elapsed_s = now_s - sample.start_s
        if durable_index < sample.index:
            for peer in self._peers_holding(sample.index):
                sample.ack_s.setdefault(peer, elapsed_s)
            if elapsed_s >= STUCK_S:
                return Slowness(elapsed_s, sample.faster_than(elapsed_s), stuck=True)
            return None
        if elapsed_s < SLOW_SYNC_S:
            self.reset()
            return None
        self._sample = None
        if not self._faster:
            self._slow_since_s = sample.start_s
        self._faster.append(sample.faster_than(elapsed_s))
        del self._faster[:-SUSTAINED_SYNCS]
        if len(self._faster) < SUSTAINED_SYNCS or now_s - self._slow_since_s < SUSTAINED_S:
            return None
        return Slowness(elapsed_s, frozenset.intersection(*self._faster))
