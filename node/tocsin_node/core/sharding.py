"""The records that say which shards exist, and which of them owns a namespace."""

from __future__ import annotations

import enum

from tocsin_node.core.model import Record

HOME = 0
SHARDS_MAX = 32  # including home, and excluding removed ones


class ShardState(enum.StrEnum):
    # The shard is being created. Its processes may start with empty data directories, and it
    # accepts no namespaces yet.
    FOUNDING = "founding"
    ACTIVE = "active"
    REMOVED = "removed"  # kept so that its id is never used again


class Shard(Record, frozen=True):
    """A Raft group. On every member, it listens on the home shard's ports plus `port_offset`."""

    id: int
    port_offset: int
    state: ShardState = ShardState.FOUNDING


class Placement(Record, frozen=True):
    """The shard that a namespace is assigned to, as listed in the home shard's directory.

    `epoch` is the index of the home shard's log entry that made the assignment.
    """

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
    """Whether this shard owns a namespace, as of the namespace's newest placement or move.

    These records are never removed.
    """

    namespace: str
    epoch: int
    phase: Phase
    peer: int = HOME  # if the record comes from a move, the other shard in that move


class Anchor(Record, frozen=True):
    """Ties a queue that has a limit to one namespace.

    Only the shard that owns the namespace may use the queue. See rules/sharding/anchors.py.
    """

    queue: str
    namespace: str  # empty: nobody uses the queue yet
    # Home's log index at which the queue was closed to further namespaces; 0: it is open.
    closed_index: int = 0
