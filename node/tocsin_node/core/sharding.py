"""The records that say which shards exist, and which of them owns a namespace."""

import enum

from tocsin_node.core.model import Record

HOME = 0
SHARDS_MAX = 32  # counts the home shard, but not shards that were removed


class ShardState(enum.StrEnum):
    # The shard is being created. Its processes may start with empty data directories, and it
    # accepts no namespaces yet.
    FOUNDING = "founding"
    ACTIVE = "active"
    REMOVED = "removed"  # the record of a removed shard is kept, so that its id is never reused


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
    # This shard still owns the namespace, but a move keeps its jobs from firing and its runs from
    # starting.
    QUIET = "quiet"
    SEALED = "sealed"  # accepts no writes, while a move copies it to another shard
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
    """Names the namespace whose shard enforces a queue's concurrency or rate limit.

    Only namespaces in that shard may use the queue, so that one shard sees all of its leases. See
    rules/sharding/anchors.py.
    """

    queue: str
    namespace: str  # empty: nobody uses the queue yet
    # While the home shard chooses an anchor, no further namespace may start to use the queue. This
    # is the home shard's log index at which that began, or 0 if the queue is open.
    closed_index: int = 0
