"""The options that `Engine` takes, and the events and status values that it reports."""

import enum
from dataclasses import dataclass
from typing import Literal

from tocsin_node.raft._clock import Fitness
from tocsin_node.raft._core import APPEND_BYTES_MAX
from tocsin_node.raft.storage.journal import SEGMENT_BYTES


class Role(enum.Enum):
    FOLLOWER = "FOLLOWER"
    CANDIDATE = "CANDIDATE"
    LEADER = "LEADER"


@dataclass(frozen=True)
class RaftOptions:
    """Timeouts and limits of one group.

    Args:
        election_timeout_ms: the range of the random election timeout.
        heartbeat_interval_ms: longest pause between a leader's messages.
        cut_off_timeout_ms: a leader steps down after this long without replies from a majority.
        connect_retry_ms: pause between attempts to reach a peer.
        max_batch_ops, max_batch_bytes: the limits on the commands that are batched into one log
            entry. The entry's framing does not count towards the bytes.
        max_op_bytes: the size limit of one command. A command above max_batch_bytes gets its own
            log entry.
        max_pending_ops, max_pending_bytes: limits on the proposals that have no result yet.
        reserved_pending_ops, reserved_pending_bytes: extra capacity for internal proposals, which
            are made with `reserved=True`.
        segment_bytes: size at which the journal starts another file.
        disk_reserve_bytes: disk space that is kept for internal proposals.
        disk_margin_bytes: the free disk space below which only internal proposals are accepted.
        snapshot_every_entries, snapshot_every_bytes: the amount of log between snapshots. Use the
            same values on all nodes, because they compare their states at each snapshot.
        can_grow: whether members may be added to the group after it was founded.
        found_with_all: whether the first election waits until every founder has connected.
    """

    election_timeout_ms: tuple[int, int] = (500, 1000)
    heartbeat_interval_ms: int = 100
    cut_off_timeout_ms: int = 600
    connect_retry_ms: int = 200
    max_batch_ops: int = 4096
    max_batch_bytes: int = 96 * 1024
    max_op_bytes: int = 1024 * 1024
    max_pending_ops: int = 65_536
    max_pending_bytes: int = 64 * 1024 * 1024
    reserved_pending_ops: int = 16_384
    reserved_pending_bytes: int = 16 * 1024 * 1024
    segment_bytes: int = SEGMENT_BYTES
    disk_reserve_bytes: int = 32 * 1024 * 1024
    disk_margin_bytes: int = 256 * 1024 * 1024
    snapshot_every_entries: int = 100_000
    snapshot_every_bytes: int = 64 * 1024 * 1024
    can_grow: bool = False
    found_with_all: bool = False

    def __post_init__(self) -> None:
        low, high = self.election_timeout_ms
        if not 3 * self.heartbeat_interval_ms < low < high:
            raise ValueError(
                f"election_timeout_ms {low}..{high} must be a range above three times"
                f" heartbeat_interval_ms ({self.heartbeat_interval_ms})"
            )
        if self.cut_off_timeout_ms <= self.heartbeat_interval_ms:
            raise ValueError("cut_off_timeout_ms must be above heartbeat_interval_ms")
        # Allow only half of a message's size limit, which leaves room for the framing of the entry
        # and of the message that carries it.
        if max(self.max_batch_bytes, self.max_op_bytes) > APPEND_BYTES_MAX // 2:
            raise ValueError("max_batch_bytes and max_op_bytes must be at most 4 MiB")
        if self.max_batch_ops < 1 or self.max_batch_bytes < 1 or self.max_op_bytes < 1:
            raise ValueError("batch limits must be at least 1")


@dataclass(frozen=True)
class LeaderEvent:
    """A change of leadership, as this node sees it.

    `kind` is "elected" when this node has become leader and applied the first entry of its term,
    and "deposed" when it has stopped leading. It is "leader_changed" when `leader_id` has changed,
    which is None while no leader is known.
    """

    kind: Literal["elected", "deposed", "leader_changed"]
    term: int
    leader_id: str | None


@dataclass(frozen=True)
class StateDigest:
    """A hash of a node's state after entry `index`. `digest` is empty until it is computed.

    Digests are comparable only if their `form`, the version of the state's encoding, is equal.
    """

    index: int
    form: int
    digest: bytes = b""


@dataclass(frozen=True)
class PeerStatus:
    """This node's view of another member.

    Attributes:
        match_index: the highest log index known to be durable on the member; None unless this node
            leads.
        schema: the newest command schema that the member supports; None until it has connected.
        has_vote: False while the member is rejoining.
        fitness: the member's own recent report of whether it is fit to lead, if any.
        replication_fault: why the member is not storing the log; empty if it is healthy or merely
            down.
        join_progress: what a learner or a rejoining node is waiting for; only a leader knows.
        held_schema: the schema that the member holds; 0 if it holds none.
    """

    id: str
    reachable: bool
    match_index: int | None
    schema: int | None = None
    has_vote: bool = True
    fitness: Fitness | None = None
    replication_fault: str = ""
    join_progress: str = ""
    held_schema: int = 0
