"""The records of moves of namespaces between shards, and of the lock on cross-shard operations."""

import enum

from tocsin_node.core.model import Record

NAMESPACES_MAX = 1_000  # the most namespaces in one move, counting tied ones that must come along
MESSAGE_CHARS_MAX = 2_000


class ExclusiveKind(enum.StrEnum):
    MOVE = "move"
    TZDATA = "tzdata update"
    BACKUP = "backup"
    REMOVAL = "shard removal"


class Exclusive(Record, frozen=True):
    """The lock that lets only one move, tzdata update, backup or shard removal run at a time.

    The home shard stores it.
    """

    kind: ExclusiveKind
    holder: str
    until_ms: int  # when the lock expires; 0 for a move, which only its source shard can end


class MoveState(enum.StrEnum):
    RUNNING = "running"
    MOVED = "moved"  # the target owns the namespaces
    ABORTED = "aborted"  # a user aborted the move
    FAILED = "failed"


class Move(Record, frozen=True):
    """A move of namespaces between shards, as the home shard records it.

    Attributes:
        epoch: the index of the log entry that began the move. It is also the move's id.
        ties: a (namespace, reason) pair for each namespace that the user did not name, but that
            must move too because it is tied to one of the others.
        end_time_ms: None until both shards have deleted the copy that they no longer need.
    """

    epoch: int
    namespaces: tuple[str, ...]
    source: int
    target: int
    force: bool
    ties: tuple[tuple[str, str], ...]
    job_count: int
    start_time_ms: int
    state: MoveState = MoveState.RUNNING
    message: str = ""
    end_time_ms: int | None = None


class Step(enum.StrEnum):
    """How far a move has come on its source shard.

    A QUIET namespace starts no runs. A SEALED one accepts no writes, so that it can be copied. Once
    it is RELEASED, the source has given it up and the move cannot be aborted.
    """

    # The move waits for leases and bulk operations to end. The namespaces run as usual.
    WAITING = "waiting"
    QUIET = "quiet"
    SEALED = "sealed"
    RELEASED = "released"
    PURGING = "purging"  # the target has taken over, and the source is deleting its copy
    PURGED = "purged"
    ABORTED = "aborted"
    ENDED = "ended"  # the home shard has recorded the end of the move


class Departure(Record, frozen=True):
    """A move as its source shard records it.

    The record of the newest move is kept after it ends, so that delayed commands of earlier moves
    can be rejected.

    Attributes:
        step_time_ms: when the current step began.
        tries: how many times the move has entered QUIET.
        quiet_time_ms: when it last entered QUIET.
    """

    epoch: int
    namespaces: tuple[str, ...]
    target: int
    force: bool
    start_time_ms: int
    step_time_ms: int
    step: Step = Step.WAITING
    tries: int = 0
    quiet_time_ms: int = 0
    seal_time_ms: int = 0
    purged_count: int = 0  # how many of the namespaces the source has deleted
    state: MoveState = MoveState.RUNNING
    message: str = ""


class ArrivalStep(enum.StrEnum):
    COPYING = "copying"
    VERIFIED = "verified"
    INSTALLING = "installing"
    ACTIVE = "active"
    DISCARDED = "discarded"


class Arrival(Record, frozen=True):
    """A move as its target shard records it.

    The record of the newest move is kept after it ends, so that delayed commands of earlier moves
    can be rejected.
    """

    epoch: int
    namespaces: tuple[str, ...]
    source: int
    step: ArrivalStep = ArrivalStep.COPYING
