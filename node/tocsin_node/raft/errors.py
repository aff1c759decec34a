"""Errors of the Raft layer. The class tree below shows which leave the log unchanged.

RaftError
  NotLeader            this node is not the serving leader; nothing entered the log
  Overloaded           the queue is full; nothing entered the log
    ProposalExpired    timed out in the queue; nothing entered the log
  DiskFull             the disk is down to its reserve; nothing entered the log
  OperationTooLarge    refused before queueing; nothing entered the log
  OutcomeUnknown       the entry is in this node's log and may yet commit or vanish
  EngineStopped        the node is stopping; nothing entered the log
  TransferFailed       leadership was not handed over, or not to the node that was named
  ChangeRefused        a membership change is unsafe or invalid; nothing entered the log
  StartRefused         the node must not start
    AddressInUse  AddressRefused  DataDirInUse  WrongDataDir  UnsupportedCore  TlsRefused
    NodeRemoved        the cluster has removed this node
    FolderRefused      a peer has refused this node's new data folder
    FileDamaged
      JournalDamaged   a journal file is corrupt or missing
      SnapshotDamaged  a snapshot is corrupt, and no older one can replace it
  JournalFailed        a write or sync failed: the node stops, nothing is acknowledged after it
    JournalFull        the disk is full: nothing was written, and a retry is safe
  LogConflict          a leader asked to remove committed entries: the node stops
  ApplyFailed          the state machine raised: the node stops and names the entry
"""

import enum
from pathlib import Path


class RaftError(Exception):
    """The base class of all errors that the Raft layer raises deliberately."""


class NotLeader(RaftError):
    """This node is not the leader, or is a new leader that cannot serve requests yet.

    Attributes:
        leader_id: the node to ask instead; None while no leader is known.
        term: this node's current term.
    """

    def __init__(self, leader_id: str | None, term: int, reason: str = "") -> None:
        where = f"ask {leader_id}" if leader_id else "no leader is known yet"
        super().__init__(reason or f"not the leader of term {term}; {where}")
        self.leader_id = leader_id
        self.term = term


class Overloaded(RaftError):
    """The proposal queue is full, or a proposal timed out in it. Nothing entered the log."""


class ProposalExpired(Overloaded):
    """A proposal timed out in the queue. With a short timeout, that needs no overload."""


class DiskFull(RaftError):
    """Free disk space is too low for this write. Nothing entered the log."""


class OperationTooLarge(RaftError, ValueError):
    """One operation is larger than an entry may be. Nothing entered the log.

    Attributes:
        size_bytes, limit_bytes: the operation's size and the limit.
    """

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(f"an operation of {size_bytes} bytes is over the limit of {limit_bytes}")
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes


class OutcomeUnknown(RaftError):
    """The entry was appended and may or may not commit. Retry with the same request id."""


class EngineStopped(RaftError):
    """The engine is not running. Nothing entered the log."""


class TransferReason(enum.StrEnum):
    UNKNOWN_TARGET = "UNKNOWN_TARGET"  # the target is not a member of the group
    NO_TARGET = "NO_TARGET"  # no other voter is reachable, caught up and fit
    TARGET_NOT_REACHABLE = "TARGET_NOT_REACHABLE"
    TARGET_NOT_FIT = "TARGET_NOT_FIT"
    TARGET_NOT_CAUGHT_UP = "TARGET_NOT_CAUGHT_UP"
    IN_PROGRESS = "IN_PROGRESS"  # another transfer has not ended
    NOT_TAKEN_OVER = "NOT_TAKEN_OVER"  # the target was asked, but did not become leader in time


class TransferFailed(RaftError):
    """Leadership was not handed over to the node that was named.

    Attributes:
        reason: the cause. This node still leads, unless the reason is NOT_TAKEN_OVER.
    """

    def __init__(self, reason: TransferReason, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class ChangeReason(enum.StrEnum):
    MEMBER_NOT_FOUND = "MEMBER_NOT_FOUND"
    MEMBER_CONFLICT = "MEMBER_CONFLICT"
    CHANGE_IN_PROGRESS = "CHANGE_IN_PROGRESS"
    QUORUM_AT_RISK = "QUORUM_AT_RISK"


class ChangeRefused(RaftError):
    """A membership change was refused. Nothing entered the log."""

    def __init__(self, reason: ChangeReason, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class StartRefused(RaftError):
    """The node must not start; the message is one line with the reason and the fix."""

    def __init__(self, problem: str, fix: str = "") -> None:
        super().__init__(f"{problem}: {fix}" if fix else problem)
        self.problem, self.fix = problem, fix


class NodeRemoved(StartRefused):
    """This node has been removed from the cluster, and the removal is committed."""

    def __init__(self, node_id: str) -> None:
        super().__init__(
            f"node {node_id} was removed from the cluster; to use this host again, add it under a"
            " new id"
        )


class FolderRefused(StartRefused):
    """A peer has shown that this node's new data folder does not belong to its cluster."""

    def __init__(self, node_id: str, reason: str) -> None:
        super().__init__(
            f"node {node_id} is refused by its peers and cannot join the cluster: {reason}"
        )


class AddressInUse(StartRefused):
    """Another process listens on this node's Raft address."""


class AddressRefused(StartRefused):
    """The address is not `host:port`, cannot be bound, or is not on loopback and lacks TLS."""


class TlsRefused(StartRefused):
    """The node's certificate, private key or CA certificate cannot be used."""


class DataDirInUse(StartRefused):
    """Another node process holds the data folder."""


class WrongDataDir(StartRefused):
    """The data folder belongs to another node or cluster, or cannot be used."""


class UnsupportedCore(StartRefused):
    """The installed PySyncObj version is not the supported one."""


def rejoin_command(node_id: str) -> str:
    return f"tocsin node --node {node_id} --rejoin -c CLUSTER_FILE"


def recovery_advice(node_id: str) -> str:
    """Returns the steps that an operator should take to recover a node whose data is damaged."""
    return (
        f"to recover, move the data folder away and run: {rejoin_command(node_id)}"
        " (a single-node cluster needs a backup and tocsin restore)"
    )


class FileDamaged(StartRefused):
    """A journal or snapshot file is damaged."""

    def add_recovery_advice(self, node_id: str) -> None:
        """Appends recovery steps to the message. Call it only if the damage stops the node."""
        self.args = (f"{self}; {recovery_advice(node_id)}",)


class JournalDamaged(FileDamaged):
    """A journal file is corrupt or missing.

    Attributes:
        path, offset: the file, and the byte at which its first damaged record starts.
    """

    def __init__(self, path: Path, offset: int, reason: str) -> None:
        super().__init__(f"journal file {path} is damaged at byte {offset}: {reason}")
        self.path = path
        self.offset = offset


class SnapshotDamaged(FileDamaged):
    """A snapshot file is corrupt.

    Attributes:
        path, offset: the file, and the byte at which its first damaged part starts.
    """

    def __init__(self, path: Path, offset: int, reason: str) -> None:
        super().__init__(f"snapshot {path} is damaged at byte {offset}: {reason}")
        self.path = path
        self.offset = offset


class SnapshotFailed(RaftError):
    """A snapshot could not be written or loaded."""


class StateDiverged(RaftError):
    """This node's state differs from a majority's after the same entry, so the node stops.

    Attributes:
        index: log index after which the states were compared.
        own, majority: hex digests of this node's state and of the majority's.
    """

    def __init__(self, index: int, own: str, majority: str) -> None:
        super().__init__(
            f"after entry {index} the state of this node has digest {own}, but a majority has"
            f" {majority}"
        )
        self.index = index
        self.own = own
        self.majority = majority


class JournalFailed(RaftError):
    """Writing or syncing the journal failed; what was not synced must never be acknowledged."""


class JournalFull(JournalFailed):
    """The disk has no room for the write. The journal is unchanged; try again later."""


class EntryUnreadable(RaftError):
    """An applied entry could not be read back from the journal. The state is not affected."""


class LogConflict(RaftError):
    """A leader's entries contradict entries already committed here."""


class ApplyFailed(RaftError):
    """The state machine raised an exception while it applied a committed log entry.

    Attributes:
        index: log index of the entry.
        sha256: the hex digest of the entry, which shows whether nodes failed on the same bytes.
    """

    def __init__(self, index: int, sha256: str, reason: str) -> None:
        super().__init__(f"entry {index} (sha256 {sha256}) cannot be applied: {reason}")
        self.index = index
        self.sha256 = sha256


# Errors that are not bugs and whose message names the cause. They are logged without a traceback.
OPERATOR_ERRORS = (StartRefused, LogConflict, JournalFailed)
