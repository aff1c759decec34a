"""The result of applying a command: a value, or the reason why it was rejected."""

import enum

import msgspec


class Reason(enum.StrEnum):
    """Why a command changed nothing; service/status.py gives each its gRPC code."""

    JOB_EXISTS = "JOB_EXISTS"
    JOB_NOT_FOUND = "JOB_NOT_FOUND"
    JOB_HAS_ACTIVE_RUNS = "JOB_HAS_ACTIVE_RUNS"
    RUN_NOT_FOUND = "RUN_NOT_FOUND"
    RUN_FINISHED = "RUN_FINISHED"
    ETAG_MISMATCH = "ETAG_MISMATCH"
    # The request is so old that its id may have been forgotten, so the cluster cannot tell whether
    # it was already applied.
    REQUEST_EXPIRED = "REQUEST_EXPIRED"
    REQUEST_ID_REUSED = "REQUEST_ID_REUSED"
    QUOTA_EXCEEDED = "QUOTA_EXCEEDED"
    UPSTREAM_UNSCHEDULED = "UPSTREAM_UNSCHEDULED"  # a needed job has no schedule
    DEPENDENCY_CYCLE = "DEPENDENCY_CYCLE"  # a job would run after itself
    SCHEMA_TOO_OLD = "SCHEMA_TOO_OLD"  # a member does not support the command
    SCHEMA_UNCONFIRMED = "SCHEMA_UNCONFIRMED"  # a member has not reported its schema yet
    STALE_PLAN = "STALE_PLAN"  # the job changed since the leader planned: plan again
    FENCED = "FENCED"  # the lease is over, or a newer attempt has it
    NOT_DUE = "NOT_DUE"  # the command was applied before the time at which it is due
    NOT_READY = "NOT_READY"  # the run cannot be granted in its state
    BLOCKED = "BLOCKED"  # another run, a limit or a pause keeps this run from starting now
    RUN_NOT_ENDED = "RUN_NOT_ENDED"  # only failed or cancelled runs can be retried by hand
    RUN_SUCCEEDED = "RUN_SUCCEEDED"
    RUN_STARTED = "RUN_STARTED"  # the run has started, so it cannot be rescheduled
    RUN_NOT_TRIGGERED = "RUN_NOT_TRIGGERED"  # only a triggered run can be rescheduled
    RUN_IS_CHILD = "RUN_IS_CHILD"  # a child run can be retried only through its parent
    PARTS_CHANGED = "PARTS_CHANGED"  # the job's current definition has different parts from the run
    PARAMS_CHANGED = "PARAMS_CHANGED"  # the job's current definition rejects the run's parameters
    KEY_CHANGED = "KEY_CHANGED"  # the job's current definition would take the run out of its line
    RUN_DISMISSED = "RUN_DISMISSED"
    RUN_UNWANTED = "RUN_UNWANTED"  # the job's current definition would not create the run as it is
    HOST_TAKEN = "HOST_TAKEN"  # the host name belongs to another principal
    HOST_NOT_FOUND = "HOST_NOT_FOUND"
    RUN_LAPSED = "RUN_LAPSED"  # the run missed its start deadline and is recorded as skipped
    KEY_USED = "KEY_USED"  # the job has used the key of a restored timer
    KEY_UNKNOWN = "KEY_UNKNOWN"  # the job no longer knows whether it has
    RUN_SUPERSEDED = "RUN_SUPERSEDED"  # under `per_key`, its key has had a newer run
    RUN_ERASED = "RUN_ERASED"  # the run's input was erased after `run_retention`
    UNAUTHENTICATED = "UNAUTHENTICATED"  # the caller's token is no longer valid
    # The change exceeds what a namespace's owner may do, or what a `NAMESPACE:name` principal may
    # have.
    PERMISSION_DENIED = "PERMISSION_DENIED"
    ROLES_DIFFER = "ROLES_DIFFER"  # a new token would change the roles of another token
    TOKEN_EXISTS = "TOKEN_EXISTS"  # noqa: S105
    TOKEN_NOT_FOUND = "TOKEN_NOT_FOUND"  # noqa: S105
    QUEUE_NOT_FOUND = "QUEUE_NOT_FOUND"
    CALENDAR_NOT_FOUND = "CALENDAR_NOT_FOUND"
    CALENDAR_IN_USE = "CALENDAR_IN_USE"  # a job still refers to the calendar
    WIDE_CHANGE_IN_PROGRESS = "WIDE_CHANGE_IN_PROGRESS"  # a conflicting bulk operation is active
    DEADLINE_PASSED = "DEADLINE_PASSED"  # the run missed its start deadline
    WRONG_SHARD = "WRONG_SHARD"  # this shard does not own the namespace
    NAMESPACE_MOVING = "NAMESPACE_MOVING"
    SHARDS_TIED = "SHARDS_TIED"  # the write would tie namespaces of two shards
    SHARD_NOT_FOUND = "SHARD_NOT_FOUND"
    SHARD_REFUSED = "SHARD_REFUSED"  # a change to the shards is not possible now


class Applied(msgspec.Struct, frozen=True, gc=False):
    """The command took effect. `repeated` means that it did so earlier, and this is a duplicate."""

    value: object = None
    repeated: bool = False


class Rejected(msgspec.Struct, frozen=True, gc=False):
    """The command was rejected and had no effect, though the refusal may be recorded."""

    reason: Reason
    message: str
    detail: dict[str, str] = {}


Result = Applied | Rejected

# The reasons that mean a namespace is being moved or has left this shard. When the leader's loops
# get one of them, they skip that namespace's jobs and runs.
HALTED = frozenset({Reason.NAMESPACE_MOVING, Reason.WRONG_SHARD})
