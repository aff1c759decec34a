"""The records that say which shards exist, and which of them owns a namespace."""

from __future__ import annotations

import enum

from tocsin_node.core.model import Record

HOME = 0
SHARDS_MAX = 32  # including home, and excluding removed ones


class ShardState(enum.StrEnum):
    FOUNDING = "founding"  # its processes may start on empty directories; it takes no namespaces
    ACTIVE = "active"
    REMOVED = "removed"  # kept so that its id is never used again


class Shard(Record, frozen=True):
    """A Raft group. Its ports are those of home plus the offset, on every member."""

    id: int
    port_offset: int
    state: ShardState = ShardState.FOUNDING


class Placement(Record, frozen=True):
    """A row of the directory. The epoch is the index of the entry at home that decided it."""

    namespace: str
    shard: int
    epoch: int


class Phase(enum.StrEnum):
    ACTIVE = "active"
    QUIET = "quiet"  # owned, but nothing is fired or granted
    SEALED = "sealed"  # frozen while it is copied
    RELEASED = "released"  # given permanently to the other shard of the move
    RECEIVING = "receiving"  # being copied from another shard, and not visible yet
    ABORTED = "aborted"  # a move to this shard was given up


class Ownership(Record, frozen=True):
    """A namespace's phase on this shard, as of its newest placement or move. Never removed."""

    namespace: str
    epoch: int
    phase: Phase
    peer: int = HOME  # the other shard of that epoch's move


class Anchor(Record, frozen=True):
    """The namespace whose shard alone may use a limited queue. See rules/sharding/anchors.py."""

    queue: str
    namespace: str  # empty: nobody uses the queue yet
    # Home's log index at which the queue was closed to further namespaces; 0: it is open.
    closed_index: int = 0
