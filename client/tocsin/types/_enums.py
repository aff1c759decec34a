"""Policies, states and the other enums."""

import enum

from tocsin.types._public import publish


class OverlapPolicy(enum.StrEnum):
    """What happens to an occurrence while an earlier run of the job is unfinished.

    Attributes:
        DEFAULT: QUEUE_ALL if the job needs every time, and otherwise the cluster's
            `scheduler.overlap`, which defaults to QUEUE_ONE. A job whose concurrency key ends in a
            parameter gets IN_ORDER, or ALLOW if its limit is above 1.
        SKIP: Record the occurrence as skipped.
        QUEUE_ONE: Keep one pending run, which also covers any later occurrences.
        QUEUE_ALL: Queue a run for each occurrence. Once 100 are pending, further ones get their
            runs as the queue drains. If the job is latest-only, the last run covers them instead.
        CANCEL_RUNNING: Cancel the earlier run, and start the new one when it has ended.
        ALLOW: Let runs execute concurrently.
        PER_KEY: Run only the newest input of each trigger key, one run at a time. Different
            keys run concurrently. Runs without a key take turns, as under QUEUE_ALL.
        IN_ORDER: Start only the earliest unfinished run of each concurrency key, which must end
            in `{{param.NAME}}`. Different keys run concurrently.
    """

    DEFAULT = "DEFAULT"
    SKIP = "SKIP"
    QUEUE_ONE = "QUEUE_ONE"
    QUEUE_ALL = "QUEUE_ALL"
    CANCEL_RUNNING = "CANCEL_RUNNING"
    ALLOW = "ALLOW"
    PER_KEY = "PER_KEY"
    IN_ORDER = "IN_ORDER"


class MisfirePolicy(enum.StrEnum):
    """What happens to occurrences that are noticed later than the job's `misfire_grace`.

    Attributes:
        DEFAULT: ALL if the job needs every time, and otherwise the cluster's `scheduler.misfire`,
            which defaults to LATEST.
        LATEST: Create one late run that covers them all.
        ALL: Create a run for each of the newest `catchup_limit`, and record older ones as missed.
        SKIP: Record them as missed.
    """

    DEFAULT = "DEFAULT"
    LATEST = "LATEST"
    ALL = "ALL"
    SKIP = "SKIP"


class PauseCause(enum.StrEnum):
    """Who or what paused a job, queue or namespace.

    Attributes:
        UNKNOWN: A cause that is newer than this library.
        PERSON: A person, or a program that acts for one.
        FAILURES: `Job.pause_after_failures`.
        CREATION: `Job.start_paused`.
        SYNC: A sync, which could not delete the job because it had unfinished or undone work.
        PRUNE: `tocsin job apply --prune`, for the same reason.
        RESTORE: `tocsin restore`.
    """

    UNKNOWN = "UNKNOWN"
    PERSON = "PERSON"
    FAILURES = "FAILURES"
    CREATION = "CREATION"
    SYNC = "SYNC"
    PRUNE = "PRUNE"
    RESTORE = "RESTORE"


class AfterCondition(enum.StrEnum):
    """Which outcomes of an upstream run start the dependent job. ANY includes cancellation."""

    SUCCESS = "SUCCESS"
    FAILURE = "FAILURE"
    ANY = "ANY"


class RunState(enum.StrEnum):
    """The state of a run.

    Attributes:
        UNKNOWN: A state that is newer than this library, or that of a run that is no longer kept.
        PENDING: Waiting for a worker, or for an earlier run of its job to end.
        LEASED: A worker has a lease on it.
        RETRY_WAIT: An attempt failed, snoozed or expired. Waiting until `next_attempt_time`.
        SUCCEEDED: An attempt succeeded.
        FAILED: It used all its attempts or had a non-retryable error.
        CANCELLED: It was cancelled, or missed its start deadline.
    """

    UNKNOWN = "UNKNOWN"
    PENDING = "PENDING"
    LEASED = "LEASED"
    RETRY_WAIT = "RETRY_WAIT"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELLED = "CANCELLED"

    @property
    def is_final(self) -> bool:
        """Whether the run has ended."""
        return self in _FINAL


_FINAL = frozenset({RunState.SUCCEEDED, RunState.FAILED, RunState.CANCELLED})


class ChainState(enum.StrEnum):
    """The outcome of a run and of all the runs that follow it through `after`.

    Attributes:
        UNKNOWN: The known steps have succeeded, but one has no run, or the chain is truncated.
        UNFINISHED: A step has yet to end.
        SUCCEEDED: Every step has succeeded.
        FAILED: A step has failed or was cancelled, and none is unfinished.
    """

    UNKNOWN = "UNKNOWN"
    UNFINISHED = "UNFINISHED"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"


class RunCause(enum.StrEnum):
    """Why a run was created.

    Attributes:
        UNKNOWN: A cause that is newer than this library.
        SCHEDULE: Its occurrence came due.
        TRIGGER: A caller triggered it.
        MISFIRE: Its occurrence was noticed later than the job's `misfire_grace`.
        AFTER: A run of an upstream job ended.
        BACKFILL: A backfill created it.
        EVENT: An event matched its subscription.
        CHILD: It is one part or host of its parent.
        FIXED_DELAY: Its job repeats with `fixed_delay`.
    """

    UNKNOWN = "UNKNOWN"
    SCHEDULE = "SCHEDULE"
    TRIGGER = "TRIGGER"
    MISFIRE = "MISFIRE"
    AFTER = "AFTER"
    BACKFILL = "BACKFILL"
    EVENT = "EVENT"
    CHILD = "CHILD"
    FIXED_DELAY = "FIXED_DELAY"


class EventKind(enum.StrEnum):
    """The events that a subscription can receive.

    Attributes:
        UNKNOWN: A kind that is newer than this library.
        ATTEMPT_FAILED: An attempt failed or its lease expired, and another attempt follows.
        DEAD_LETTER: A run ended as FAILED, or the runs of a key keep failing and being superseded.
        RECOVERED: After a dead letter, the job has no urgent undone work left.
        ALERT_RAISED: No run has succeeded within `must_succeed_within`.
        ALERT_CLEARED: A run succeeded and cleared that alert.
        OVERDUE: A run has not finished within `finish_within`, or was skipped.
        AUTO_PAUSED: The job was paused because of `pause_after_failures`.
        ALARM_RAISED: The cluster has a new alarm. Only an admin can subscribe to it.
        ALARM_CLEARED: The last alarm of a kind has ended. Only an admin can subscribe to it.
        SUMMARY: Several events, collected because of `Notify.summary`. It cannot be subscribed to.
        BLOCKED: A cause has blocked some jobs for 60 seconds; see `Event.incident`.
        UNBLOCKED: That cause blocks no job any longer.
        SUCCEEDED: A run succeeded.
        REMINDER: Jobs still have urgent problems. A subscription to `problems` gets it once a day.
            It cannot be subscribed to alone.
    """

    UNKNOWN = "UNKNOWN"
    ATTEMPT_FAILED = "ATTEMPT_FAILED"
    DEAD_LETTER = "DEAD_LETTER"
    RECOVERED = "RECOVERED"
    ALERT_RAISED = "ALERT_RAISED"
    ALERT_CLEARED = "ALERT_CLEARED"
    OVERDUE = "OVERDUE"
    AUTO_PAUSED = "AUTO_PAUSED"
    ALARM_RAISED = "ALARM_RAISED"
    ALARM_CLEARED = "ALARM_CLEARED"
    SUMMARY = "SUMMARY"
    BLOCKED = "BLOCKED"
    UNBLOCKED = "UNBLOCKED"
    SUCCEEDED = "SUCCEEDED"
    REMINDER = "REMINDER"


class AttemptOutcome(enum.StrEnum):
    """How an attempt ended. RELEASED, which never started, and SNOOZED do not count."""

    UNFINISHED = "UNFINISHED"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    LEASE_EXPIRED = "LEASE_EXPIRED"
    RELEASED = "RELEASED"
    CANCELLED = "CANCELLED"
    SNOOZED = "SNOOZED"


class OccurrenceOutcome(enum.StrEnum):
    """The outcome of a nominal time in a job's ledger.

    Attributes:
        UNKNOWN: There is no outcome, or it is newer than this library.
        RUN: It has its own run.
        COALESCED: Another occurrence's run covers it.
        SKIPPED: It did not run because of a policy.
        MISSED: It was noticed late, and did not run under the misfire policy.
    """

    UNKNOWN = "UNKNOWN"
    RUN = "RUN"
    COALESCED = "COALESCED"
    SKIPPED = "SKIPPED"
    MISSED = "MISSED"


class AuditFaultKind(enum.StrEnum):
    """A kind of difference between a schedule and the ledger.

    Attributes:
        UNKNOWN: A kind that is newer than this library.
        HOLE: Nominal times without an outcome.
        EXTRA: An outcome for a time that is not in the schedule.
        REPEATED: More than one outcome for a nominal time.
        VERSION: Decided under the wrong version of the job.
        COUNT: A range whose count differs from its number of nominal times.
        EXCLUSION: The ledger and the calendars disagree about whether a time is excluded.
        MATCHER: The cron matcher and croniter disagree about a local time.
    """

    UNKNOWN = "UNKNOWN"
    HOLE = "HOLE"
    EXTRA = "EXTRA"
    REPEATED = "REPEATED"
    VERSION = "VERSION"
    COUNT = "COUNT"
    EXCLUSION = "EXCLUSION"
    MATCHER = "MATCHER"


class NodeRole(enum.StrEnum):
    """A node's Raft role."""

    UNKNOWN = "UNKNOWN"
    FOLLOWER = "FOLLOWER"
    CANDIDATE = "CANDIDATE"
    LEADER = "LEADER"


class QueueKind(enum.StrEnum):
    """Whether a name is a queue or a namespace. A namespace's limits cover all its jobs' runs."""

    QUEUE = "QUEUE"
    NAMESPACE = "NAMESPACE"


publish(__name__)
