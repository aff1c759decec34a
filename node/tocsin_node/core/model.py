"""The immutable records of the replicated state.

They have no behaviour; transitions are in machine.py. Instants are integer UTC milliseconds and end
in `_time_ms`, and durations end in `_ms`. Fields are stored by position (`array_like`): append new
ones with a default, and never remove or reorder any.
"""

from __future__ import annotations

import enum
import functools
from datetime import UTC, datetime
from typing import Annotated, Any

import msgspec

from tocsin_node.core.compat import Since

DEFAULT_NAMESPACE = "default"
SECOND_MS = 1_000
DAY_MS = 24 * 3_600 * SECOND_MS
CHILDREN_MAX = 10_000  # the most children that one parent run may have
CHILD_MARK = "@"  # a child is named {parent}@{part or host}


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An immutable record. It forms no reference cycles, so the garbage collector ignores it."""


class ScheduleKind(enum.StrEnum):
    CRON = "cron"
    EVERY = "every"
    AT = "at"


class Overlap(enum.StrEnum):
    """What a new occurrence does while a run of its job is leased or waits for a retry."""

    SKIP = "skip"
    QUEUE_ONE = "queue_one"
    QUEUE_ALL = "queue_all"
    CANCEL_RUNNING = "cancel_running"
    ALLOW = "allow"


class Misfire(enum.StrEnum):
    """How to handle occurrences that are noticed more than the grace period after they were due."""

    LATEST = "latest"
    ALL = "all"
    SKIP = "skip"


class RunState(enum.StrEnum):
    PENDING = "PENDING"
    LEASED = "LEASED"
    RETRY_WAIT = "RETRY_WAIT"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELLED = "CANCELLED"


FINAL_STATES = frozenset({RunState.SUCCEEDED, RunState.FAILED, RunState.CANCELLED})


class Cause(enum.StrEnum):
    SCHEDULE = "SCHEDULE"
    TRIGGER = "TRIGGER"
    MISFIRE = "MISFIRE"
    AFTER = "AFTER"  # a run of another job has ended
    BACKFILL = "BACKFILL"  # a user requested past occurrences
    EVENT = "EVENT"  # an event for a subscription
    CHILD = "CHILD"  # the run does a parent run's work for one part or one host


# A run with one of these causes executes scheduled (nominal) times of its own job.
SCHEDULED_CAUSES = frozenset({Cause.SCHEDULE, Cause.MISFIRE, Cause.BACKFILL})


class AttemptOutcome(enum.StrEnum):
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    LEASE_EXPIRED = "LEASE_EXPIRED"
    RELEASED = "RELEASED"
    CANCELLED = "CANCELLED"


class PauseCause(enum.StrEnum):
    """Who or what paused a job, queue or namespace."""

    PERSON = "PERSON"
    FAILURES = "FAILURES"
    CREATION = "CREATION"
    SYNC = "SYNC"
    PRUNE = "PRUNE"
    RESTORE = "RESTORE"


class Outcome(enum.StrEnum):
    """The outcome of a nominal time in the ledger."""

    RUN = "RUN"
    COALESCED = "COALESCED"
    SKIPPED = "SKIPPED"
    MISSED = "MISSED"


class Condition(enum.StrEnum):
    """How an upstream job's run must end for it to start the job that runs `after` it."""

    SUCCESS = "success"
    FAILURE = "failure"
    ANY = "any"  # any final state, including CANCELLED


class After(Record, frozen=True):
    """Starts a job after each run of another job that meets the condition."""

    job: str
    condition: Condition = Condition.SUCCESS


class Need(Record, frozen=True):
    """Makes each scheduled run of a job wait for another job's runs for the same period."""

    job: str
    only_last: bool = False  # wait only for the newest upstream occurrence, not all in the period
    offset_ms: int = 0  # shifts the period in which upstream times are looked for
    ignore_skipped: bool = False
    fail_fast: bool = False  # fail the waiting run as soon as a needed run fails
    same_day: Annotated[bool, Since(7)] = False  # the period is the run's local calendar day


class EventKind(enum.StrEnum):
    """What a notification can be about."""

    ATTEMPT_FAILED = "attempt_failed"  # an attempt failed or expired, and a retry follows
    DEAD_LETTER = "dead_letter"  # a run ended as FAILED
    RECOVERED = "recovered"  # the first successful run after a dead letter
    ALERT_RAISED = "alert_raised"  # a job has not succeeded within `must_succeed_within`
    ALERT_CLEARED = "alert_cleared"  # a successful run ended the alert
    OVERDUE = "overdue"  # a run has not finished within `finish_within`
    AUTO_PAUSED = "auto_paused"  # `pause_after_failures` has paused a job
    ALARM_RAISED = "alarm_raised"  # a cluster alarm; the event names no job
    ALARM_CLEARED = "alarm_cleared"
    SUMMARY = "summary"  # a batch of other events; it cannot be subscribed to
    BLOCKED = "blocked"  # jobs cannot run until someone acts; see `Incident`
    UNBLOCKED = "unblocked"


# A subscription that is created without a list of events is stored with these. It also receives
# `OPT_IN_EVENTS`.
DEFAULT_EVENTS = (
    EventKind.ALERT_CLEARED,
    EventKind.ALERT_RAISED,
    EventKind.DEAD_LETTER,
    EventKind.RECOVERED,
)
# Only jobs with `finish_within` or `pause_after_failures` raise these events. A subscription that
# names them needs schema 6.
OPT_IN_EVENTS = frozenset({EventKind.OVERDUE, EventKind.AUTO_PAUSED})
# The events that exist before schema 6. A subscription that names any other needs schema 6.
RELEASED_EVENTS = (EventKind.ATTEMPT_FAILED, *DEFAULT_EVENTS)
ALARM_EVENTS = frozenset({EventKind.ALARM_RAISED, EventKind.ALARM_CLEARED})
INCIDENT_EVENTS = frozenset({EventKind.BLOCKED, EventKind.UNBLOCKED})  # these events need schema 7
ALARM_WATCHERS = ""  # the key in `State.subscriptions` for subscriptions to cluster alarms
ALL_WATCHERS = "*"  # the key for subscriptions to all namespaces


class Notify(Record, frozen=True):
    """Makes a job a subscription: each matching event of a watched job creates a run of it."""

    events: tuple[EventKind, ...]  # sorted
    jobs: tuple[str, ...] = ()  # the watched jobs' full names, sorted; empty: the whole namespace
    # Send `dead_letter` only after this many failed runs in a row, and only once until the job
    # recovers. 0: send it for every failed run.
    after_failures: Annotated[int, Since(6)] = 0
    # Batch events into summaries, and run at most once in this interval. 0: one run per event.
    summary_ms: Annotated[int, Since(6)] = 0
    all_namespaces: Annotated[bool, Since(7)] = False


class Period(Record, frozen=True):
    """A run's own nominal time, and the span of nominal times that it covers."""

    nominal_time_ms: int
    from_ms: int
    to_ms: int
    count: int
    # A hold merged runs here or further upstream, so the span can include times that none was for.
    is_merged: Annotated[bool, Since(8)] = False


class Incident(Record, frozen=True):
    """One cause that blocks jobs, as sent to a subscription. run.proto documents the fields."""

    id: str
    kind: str
    subject: str
    message: str
    fix: str
    jobs: tuple[str, ...]  # a few of the blocked jobs; never empty
    job_count: int
    run_count: int
    since_ms: int
    blocked_by: str = ""


class Event(Record, frozen=True):
    """The event that a run of a subscription delivers."""

    kind: EventKind
    job: str
    uid: int  # the uid of `job`
    run: str  # the run concerned, or empty
    index: int  # log index of the entry that caused it
    time_ms: int
    attempt: int = 0  # the number of the attempt that failed or succeeded
    max_attempts: int = 0
    token: int = 0  # the fencing token of that attempt
    error_kind: str = ""
    error_message: str = ""  # shortened to `ERROR_CHARS_MAX` of rules/events/notifications.py
    # The job's failed runs in a row. For a failure this includes the run itself; for a recovery it
    # counts the failures before the successful run.
    streak: Annotated[int, Since(6)] = 0
    events: Annotated[tuple[Event, ...], Since(6)] = ()  # a summary's events, oldest first
    period: Annotated[Period | None, Since(6)] = None  # copied from the run
    upstream: Annotated[str, Since(6)] = ""  # copied from the run
    incident: Annotated[Incident | None, Since(7)] = None
    failed_parts: Annotated[tuple[str, ...], Since(7)] = ()  # the first failed parts or hosts
    failed_part_count: Annotated[int, Since(7)] = 0
    # For a `recovered` event: the job's nominal times whose last run failed, how many there are,
    # and (`needed_by`) the downstream jobs that need those times.
    failed_times_ms: Annotated[tuple[int, ...], Since(7)] = ()
    failed_time_count: Annotated[int, Since(7)] = 0
    needed_by: Annotated[tuple[str, ...], Since(7)] = ()


class Dropped(Record, frozen=True):
    """Counts the events that a subscription lost, or the failed triggered runs that a job lost."""

    job: str
    count: int
    time_ms: int  # when the last one was dropped
    index: int  # log index of the entry that dropped it


class UsedKeys(Record, frozen=True):
    """The keys that a job has used although no stored run shows it; see store/used_keys.py."""

    job: str
    digests: bytes = b""
    is_complete: bool = True  # False once a key did not fit


class Schedule(Record, frozen=True):
    """One schedule of a job. The `schedule` package evaluates it."""

    kind: ScheduleKind
    cron: str = ""
    every_ms: int = 0
    at_time_ms: int = 0
    time_zone: str = "UTC"
    dst_gap: str = "auto"  # auto | skip | next | shift
    dst_fold: str = "auto"  # auto | first | second | both
    start_time_ms: int | None = None
    end_time_ms: int | None = None
    # The tzdata release whose zone rules the schedule uses; see rules/definitions/zones.py. Empty
    # if the schedule needs no zone rules, or was stored by a release that did not record them.
    rules: str = ""
    # A tzdata update can shift a local time across the job's mark. These two fields correct for
    # that, as sorted UTC seconds. The times in `decided_s` must not fire, because their local times
    # already fired under the old rules. The times in `late_s` must still fire, although the update
    # moved them into the past.
    decided_s: tuple[int, ...] = ()
    late_s: tuple[int, ...] = ()
    # The job's mark and the old tzdata release from which those corrections were computed.
    mark_s: int = 0
    decided_by: str = ""


class Dates(Record, frozen=True):
    """An inclusive range of local days, each formatted like 2026-12-25."""

    first: str
    last: str


class Window(Record, frozen=True):
    """A weekly window of local time, up to, not including, its end."""

    weekdays: int  # bit n is set for weekday n, 0 = Sunday
    from_s: int  # second of the day
    to_s: int  # up to 86,400; if not later than `from_s`, the window ends on the next day


class CalendarSpec(Record, frozen=True):
    """The times that a calendar excludes. schedule/exclusion.py evaluates it."""

    time_zone: str = "UTC"
    dates: tuple[Dates, ...] = ()
    windows: tuple[Window, ...] = ()
    crons: tuple[str, ...] = ()
    description: str = ""
    rules: str = ""  # the tzdata release whose rules are used for its time zone


class ZoneRules(Record, frozen=True):
    """The rules of one time zone in one tzdata release."""

    key: str  # such as Europe/Berlin
    release: str  # such as 2026f
    data: bytes  # in the format of RFC 8536


class Calendar(Record, frozen=True):
    """A named exclusion calendar. It cannot be deleted while a job refers to it."""

    name: str  # namespace/calendar
    uid: int  # log index of its creation
    version: int  # log index of its last change
    spec: CalendarSpec
    create_time_ms: int
    update_time_ms: int


class OnExcluded(enum.StrEnum):
    """How to handle an occurrence whose nominal time is excluded."""

    SKIP = "skip"
    NEXT = "next"  # delay the run until the next instant that is not excluded


class WideKind(enum.StrEnum):
    """The kinds of bulk operation; see rules/definitions/bulk.py."""

    CALENDAR = "calendar"
    TZDATA = "tzdata"
    BACKFILL = "backfill"  # driven by leader/backfills.py


class BulkOperation(Record, frozen=True):
    """A change to many jobs or runs, applied in bounded log entries."""

    id: int  # log index of the entry that began it
    kind: WideKind
    # What the operation applies to: a calendar's name, a tzdata release, or a backfill's job and
    # parameters (an encoded `Order`).
    subject: str
    time_ms: int  # when it began; occurrences up to this time follow the old plan
    total: int  # jobs or runs affected, as counted at the start
    done: int = 0  # how many of `total` have been processed
    cursor: str = ""  # the last job name that was processed; for a backfill, a nominal time
    end_time_ms: int | None = None  # None while it is active


class RetryPolicy(Record, frozen=True):
    max_attempts: int = 3
    initial_backoff_ms: int = 10_000
    multiplier_permille: int = 2_000  # an integer, so that replicas agree
    max_backoff_ms: int = 3_600_000
    non_retryable_errors: tuple[str, ...] = ()


class Param(Record, frozen=True):
    """A job parameter that a trigger may set. Values are text, which `tocsin.params` parses."""

    name: str
    type: str = "STRING"
    default: str | None = None  # None: every trigger must give a value
    choices: tuple[str, ...] = ()
    minimum: float | None = None
    maximum: float | None = None
    description: str = ""
    # If not None, the default is the run's date in this time zone; "" means the schedule's zone.
    today_zone: Annotated[str | None, Since(7)] = None


class FanOut(Record, frozen=True):
    """Makes each run of a job a parent, with a child for each part or for each host."""

    count: int = 0  # the number of parts; 0: one child per host
    names: tuple[str, ...] = ()  # part names; empty: parts are numbered from 0
    labels: tuple[tuple[str, str], ...] = ()  # labels that a host must have, sorted
    max_parallel: int = 0  # limit on the job's concurrently running children; 0: none
    tolerate: int = 0  # how many children may fail or be cancelled in a successful run
    host_wait_ms: int = 0
    # Each host's child is delayed by up to this long. The parent run is not delayed.
    jitter_ms: int = 0
    # If True, no further child attempt starts once more than `tolerate` children have failed.
    stop_on_failure: Annotated[bool, Since(7)] = False


class JobSpec(Record, frozen=True):
    """A job's definition. Each version of a job has one, which never changes."""

    handler: str
    payload: bytes = b""
    content_type: str = "application/json"
    queue: str = "default"
    schedules: tuple[Schedule, ...] = ()
    overlap: Overlap = Overlap.QUEUE_ONE
    misfire: Misfire = Misfire.LATEST
    misfire_grace_ms: int = 60_000
    catchup_limit: int = 100
    jitter_ms: int = 0
    retry: RetryPolicy = RetryPolicy()
    lease_duration_ms: int = 30_000
    attempt_timeout_ms: int = DAY_MS
    priority: int = 5
    labels: tuple[tuple[str, str], ...] = ()  # sorted by key
    start_deadline_ms: int | None = None  # how long after its due time a run may still start
    max_runs: int = 0  # limit on `Job.run_count`; 0: none
    max_concurrent_runs: int = 0  # 0: any number
    concurrency_key: str = ""  # shared by jobs of one namespace
    max_concurrent_per_key: int = 0
    after: tuple[After, ...] = ()  # upstream jobs whose ended runs start this one
    must_succeed_within_ms: int = 0  # raise an alert after this long without a success; 0: never
    exclusions: tuple[str, ...] = ()  # calendars, namespace/calendar, sorted
    on_excluded: OnExcluded = OnExcluded.SKIP
    # the version of each calendar in `exclusions`, when last planned
    calendars: tuple[int, ...] = ()
    notify: Notify | None = None  # set for a subscription; see rules/events/notifications.py
    description: Annotated[str, Since(5)] = ""
    keep_runs: Annotated[int, Since(6)] = 0  # finished runs to keep; 0: `Limits.runs_per_job`
    # How many of a run's attempts may be stopped by a worker that is shutting down (draining)
    # without counting toward `max_attempts`.
    uncounted_drains: Annotated[int, Since(6)] = 0
    # A run is overdue this long after its nominal time; 0: no deadline.
    finish_within_ms: Annotated[int, Since(6)] = 0
    # Pause the job after this many failed runs in a row. 0 means never.
    pause_after_failures: Annotated[int, Since(6)] = 0
    start_paused: Annotated[bool, Since(6)] = False  # read only when the job is created
    needs: Annotated[tuple[Need, ...], Since(6)] = ()  # upstream jobs that each run waits for
    needs_timeout_ms: Annotated[int, Since(6)] = 0
    params: Annotated[tuple[Param, ...], Since(6)] = ()
    fan_out: Annotated[FanOut | None, Since(6)] = None  # splits each run into child runs

    @property
    def max_parallel(self) -> int:
        return 0 if self.fan_out is None else self.fan_out.max_parallel

    @property
    def is_each_host(self) -> bool:
        return self.fan_out is not None and not self.fan_out.count


class AlertState(Record, frozen=True):
    """The state of a job's `must_succeed_within` deadline."""

    from_ms: int  # when the deadline was set or last changed
    last_success_ms: int | None = None
    alert_time_ms: int | None = None  # when the current alert was raised; None if there is none
    alert_index: int = 0  # log index of the alert
    is_done: Annotated[bool, Since(8)] = False  # the job's final run succeeded


class Job(Record, frozen=True):
    """A job's definition, and how far its schedule has been decided."""

    name: str  # namespace/job
    # The job's definition without its payload. Jobs with equal templates may share one object.
    template: JobSpec
    uid: int  # log index of its creation
    version: int  # log index of its last change
    create_time_ms: int
    update_time_ms: int
    anchor_time_ms: int  # `every` schedules without a start count from here; edits keep it
    version_mark_time_ms: int  # the mark when the current version began
    mark_time_ms: int  # every nominal time up to here is decided
    next_time_ms: int | None = None  # next nominal time; None: no further one
    due_time_ms: int | None = None  # `next_time_ms` plus jitter
    paused: bool = False
    pause_note: str = ""
    deleted: bool = False  # a deleted job's record is kept until its last lease ends
    run_count: int = 0  # occurrences that got their own run or were merged into another's
    payload: bytes = b""
    # The state of the job's `must_succeed_within` deadline; None if the job does not set one.
    watch: AlertState | None = None

    @property
    def spec(self) -> JobSpec:
        """The definition with its payload. Reading `template` is cheaper."""
        if not self.payload:
            return self.template
        return msgspec.structs.replace(self.template, payload=self.payload)

    @property
    def alert_due_ms(self) -> int | None:
        """When the job's alert is raised unless a run succeeds first.

        None if the alert is already raised, or the job is deleted, is done, or has no
        `must_succeed_within`.
        """
        watch = self.watch
        if watch is None or watch.alert_time_ms is not None or watch.is_done or self.deleted:
            return None
        since_ms = max(watch.from_ms, watch.last_success_ms or 0)
        return since_ms + self.template.must_succeed_within_ms

    @property
    def is_watched(self) -> bool:
        """Whether the job sets `must_succeed_within`, `finish_within` or `pause_after_failures`."""
        spec = self.template
        return self.watch is not None or spec.finish_within_ms > 0 or spec.pause_after_failures > 0

    @property
    def used_up(self) -> bool:
        """Whether `max_runs` allows no further run."""
        return 0 < self.template.max_runs <= self.run_count

    @property
    def finished(self) -> bool:
        """Whether the job has schedules, but no further nominal time."""
        return bool(self.template.schedules) and self.next_time_ms is None


class Pause(Record, frozen=True):
    """The cause and options of a job's pause. Not stored if every field has its default.

    An ordinary pause only stops the schedule. A hold also keeps waiting runs from starting.
    """

    job: str
    hold_index: int = 0  # log index at which the hold began; 0: the pause is not a hold
    until_ms: int = 0  # when it ends; 0: when the job is resumed
    # The name of the newest run that an upstream job (`after`) created during the hold. Once too
    # many runs are waiting, further ones are merged into that run; see `cover` in
    # rules/pauses/holds.py.
    newest: str = ""
    cause: Annotated[PauseCause | None, Since(8)] = None  # None: see planning/pause_causes.py
    is_automatic: Annotated[bool, Since(8)] = False  # `pause_after_failures` began the hold
    # The first and last nominal time that edits have skipped during the pause.
    skipped_ms: Annotated[tuple[int, int] | None, Since(8)] = None
    # A restored job is held until its review ends. If its own pause differed, this is whether
    # that was a hold, and its `until_ms`.
    own: Annotated[tuple[bool, int] | None, Since(9)] = None


class FinishDeadline(Record, frozen=True):
    """When a run, or a skipped occurrence, becomes overdue."""

    name: str  # the run's name; for a skipped occurrence, the job's name
    job: str
    from_ms: int  # the nominal time, or the due time of a run without one
    until_ms: int
    skipped: str = ""  # why the occurrence was skipped, as in the ledger; empty for a run


class Lease(Record, frozen=True):
    token: int  # log index of the grant
    attempt: int
    worker_id: str
    instance_id: str  # the only worker process that may use the lease
    grant_time_ms: int
    duration_ms: int
    # How long the lease has gone without a heartbeat, as last logged. A new leader lets it expire
    # after the rest of `duration_ms`.
    used_ms: int = 0


class Attempt(Record, frozen=True):
    """A finished attempt."""

    number: int
    worker_id: str
    token: int
    start_time_ms: int
    end_time_ms: int
    outcome: AttemptOutcome
    error_kind: str = ""
    error_message: str = ""
    end_index: int = 0  # log index of the entry that ended it
    # True if the attempt's output was evicted to free memory; see rules/resources/eviction.py.
    output_dropped: Annotated[bool, Since(5)] = False
    # Extra data from the worker, such as a process's output and exit code. Nodes do not interpret
    # it.
    details: Annotated[bytes, Since(5)] = b""


class RefusedReport(Record, frozen=True):
    """A report that arrived after its lease had ended."""

    token: int  # the fencing token that the report presented
    index: int  # log index of the refusal
    time_ms: int


class Child(Record, frozen=True):
    """The data that links a child run to its parent run."""

    parent: str
    count: int  # how many children its parent has
    # This child's position among its parent's children. If None, the position is read from the
    # run's name, which lets siblings share this record.
    index: int | None = None
    host: str = ""
    # True for a per-host child of a scheduled run. The job's overlap policy applies to such
    # children.
    on_schedule: bool = False


class Family(Record, frozen=True):
    """A parent run's tally of its children. It stays correct after their runs are evicted."""

    count: int
    done: bytes  # one bit for each child that has succeeded
    hosts: tuple[str, ...] = ()
    # The index of the next child to create. It begins at 0 when the parent starts or is retried.
    created: int = 0
    # The index of the next child to cancel, if the parent is cancelled or `stop_on_failure`
    # applies.
    swept: int = 0
    unfinished: int = 0
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0
    problem: str = ""  # the reason of the first failed child, or else of the first cancelled one
    # One bit per host. It is set if the host's child was merged into a later child on the same
    # host, and that later child has not ended yet.
    covered: Annotated[bytes, Since(7)] = b""
    # True if a triggered run started ahead of this parent while the job was on hold (see `Pause`).
    # The parent's children then wait for the triggered run to end.
    is_passed: Annotated[bool, Since(7)] = False
    start_time_ms: Annotated[int, Since(7)] = 0
    failed_names: Annotated[tuple[str, ...], Since(7)] = ()  # the first failed parts or hosts
    omitted: Annotated[int, Since(7)] = 0  # how many parts `Origin.only` leaves out


class Missed(Record, frozen=True):
    """Occurrences of a job that a host missed, and that its next child run will cover."""

    job: str
    uid: int
    from_ms: int
    count: int


class Host(Record, frozen=True):
    """A host in the roster of one queue."""

    queue: str
    name: str
    join_time_ms: int
    principal: str = ""  # the only principal that may use the name; empty if joined without auth
    labels: tuple[tuple[str, str], ...] = ()  # sorted
    revision: int = 0  # log index at which it last joined or became absent
    absent_since_ms: int = 0  # 0: it is present
    missed: tuple[Missed, ...] = ()


class Extra(enum.IntEnum):
    """Why a finished run is stored beyond the limits on history; see store/extras.py."""

    NO = 0
    UNDONE = 1  # a failed triggered run, which is kept whole so that it can be retried
    AGED = 2  # it is older than `run_retention`, so its output and checkpoint were erased
    AGED_INPUT = 3  # its own input was erased too, so it cannot be retried


class KeyState(enum.IntEnum):
    """A keyed run's place among the runs of its job and key; see rules/by_request/keyed.py."""

    NEWEST = 0
    RETRIED = 1  # it is the newest, but it has ended before, so it cannot be replaced
    SUPERSEDED = 2  # a later trigger created another run, which may have been evicted since
    # These two need schema 9.
    REPLACED = 3  # superseded, and cancelled by that trigger because it is from before a restore
    CANCELLED = 4  # it is the newest, and its key was cancelled


class Origin(Record, frozen=True):
    """Why a run exists, and for which times. Similar runs of one entry share this object."""

    cause: Cause
    nominal_time_ms: int | None
    due_time_ms: int
    create_time_ms: int
    create_index: int  # log index of the entry that made it
    covers_from_ms: int | None = None
    covers_to_ms: int | None = None
    covers_count: int = 0
    payload: bytes | None = None  # if set, it is used instead of the job's payload
    upstream: str = ""  # for a run started by `after`, the run whose end started it
    event: Event | None = None  # set for a run of a subscription
    trace: Annotated[tuple[str, str] | None, Since(5)] = None  # traceparent and tracestate
    # The upstream run's period. A run started by `after` has no nominal time of its own.
    inherited: Annotated[Period | None, Since(6)] = None
    rerun: Annotated[int, Since(6)] = 0  # id of the `backfill --downstream` that created the run
    params: Annotated[bytes, Since(6)] = b""  # a triggered run's parameter values, as JSON
    child: Annotated[Child | None, Since(6)] = None
    # The names of the arguments in `payload` that come from the job, and not from the trigger.
    default_args: Annotated[tuple[str, ...], Since(7)] = ()
    # If not empty, the run is "partial": it runs only these parts or hosts. They are sorted.
    only: Annotated[tuple[str, ...], Since(7)] = ()
    # The digest of the trigger's request, if the run's input or due time can differ from what the
    # request said. It identifies a repeat after the request id is forgotten.
    digest: Annotated[bytes, Since(8)] = b""
    key: Annotated[str, Since(8)] = ""  # the application's key for a triggered run; not for a child
    key_state: Annotated[KeyState, Since(8)] = KeyState.NEWEST
    # The log index at which a later request last set the run again, or 0; and whether that request
    # was a trigger for now.
    set_index: Annotated[int, Since(9)] = 0
    is_for_now: Annotated[bool, Since(9)] = False
    is_restored: Annotated[bool, Since(9)] = False  # `restore-jobs` brought this timer back

    @property
    def input_bytes(self) -> int:
        """The bytes counted against the payload limit. A child shares its parent's input."""
        size = len(self.payload or b"") + len(self.params)
        return 0 if self.child else size + sum(map(len, self.only)) if self.only else size

    @property
    def period(self) -> Period | None:
        """The run's own scheduled time, or the one that it inherited through `after`."""
        if (time_ms := self.nominal_time_ms) is None:
            return self.inherited
        first_ms, last_ms = self.covers_from_ms or time_ms, self.covers_to_ms or time_ms
        return Period(time_ms, first_ms, last_ms, self.covers_count)

    @property
    def is_superseded(self) -> bool:
        return self.key_state in (KeyState.SUPERSEDED, KeyState.REPLACED)

    def is_obsolete(self, ignore_cancellation: bool) -> bool:
        """Whether a retry by filter skips the run, because of a later request for its key."""
        is_cancelled = self.key_state is KeyState.CANCELLED and not ignore_cancellation
        return is_cancelled or self.is_superseded

    @property
    def is_deferred(self) -> bool:
        """Whether the run was triggered for a later time."""
        is_later = self.due_time_ms > self.create_time_ms and not self.is_for_now
        return is_later and self.cause is Cause.TRIGGER


class RunProgress(Record, frozen=True):
    """The fields of a run that change over time. Runs with equal values may share one object."""

    revision: int  # log index of the last change
    state: RunState = RunState.PENDING
    ready_time_ms: int = 0  # the earliest time at which a worker may get the run
    attempt_count: int = 0  # how many attempts the run has used
    last_token: int = 0  # the fencing token of the newest grant
    lease: Lease | None = None
    attempts: tuple[Attempt, ...] = ()  # finished ones, newest last
    end_time_ms: int | None = None
    end_index: int = 0  # log index of the entry that ended it
    reason: str = ""
    cancel_requested: bool = False
    checkpoint: bytes = b""  # the latest one saved, for the next attempt
    release_count: int = 0  # how often a worker gave the run back without starting it
    refused_count: int = 0  # reports refused because their token was stale
    refused: tuple[RefusedReport, ...] = ()  # the most recent of those reports
    hand_retry_count: int = 0  # manual retries
    # How many attempts were stopped by a worker's shutdown and do not count toward `max_attempts`.
    drain_count: Annotated[int, Since(6)] = 0
    # For a job with `needs`: the latest nominal time of this run for which the upstream runs are
    # done. The run may start once this reaches `Origin.covers_to_ms`.
    released_to_ms: Annotated[int, Since(6)] = 0
    family: Annotated[Family | None, Since(6)] = None  # set once a parent has started
    extra: Annotated[Extra, Since(8)] = Extra.NO
    # Since when the run's `needs_timeout` is stopped, or 0; and the length of its earlier stops.
    timeout_stop_time_ms: Annotated[int, Since(8)] = 0
    timeout_stopped_ms: Annotated[int, Since(8)] = 0
    is_handled: Annotated[bool, Since(8)] = (
        False  # why it is cancelled; see rules/recovery/handled.py
    )


class Run(Record, frozen=True):
    """One execution of a job. Its properties expose the fields of `origin` and `stage`."""

    name: str  # namespace/job/20261129T070000Z or namespace/job/manual-<request id>
    job: str
    uid: int  # the job's uid
    version: int  # the version of the job's definition that the run executes
    origin: Origin
    stage: RunProgress
    template: JobSpec  # that version's definition, without its payload; not in snapshots
    result: bytes = b""

    @property
    def cause(self) -> Cause:
        return self.origin.cause

    @property
    def nominal_time_ms(self) -> int | None:
        return self.origin.nominal_time_ms

    @property
    def due_time_ms(self) -> int:
        return self.origin.due_time_ms

    @property
    def create_time_ms(self) -> int:
        return self.origin.create_time_ms

    @property
    def create_index(self) -> int:
        return self.origin.create_index

    @property
    def covers_from_ms(self) -> int | None:
        return self.origin.covers_from_ms

    @property
    def covers_to_ms(self) -> int | None:
        return self.origin.covers_to_ms

    @property
    def covers_count(self) -> int:
        return self.origin.covers_count

    @property
    def payload(self) -> bytes | None:
        return self.origin.payload

    @property
    def upstream(self) -> str:
        return self.origin.upstream

    @property
    def event(self) -> Event | None:
        return self.origin.event

    @property
    def awaits_needs(self) -> bool:
        """Whether the run covers a nominal time whose needs are not yet recorded as met."""
        return (
            bool(self.template.needs)
            and self.origin.cause in SCHEDULED_CAUSES
            and self.stage.released_to_ms < (self.origin.covers_to_ms or 0)
        )

    def is_for_later(self, now_ms: int) -> bool:
        """Whether the run is pending, and was triggered for a time that has not come."""
        origin = self.origin
        is_ahead = origin.due_time_ms > now_ms and origin.is_deferred
        return is_ahead and self.stage.state is RunState.PENDING

    @property
    def is_rerun(self) -> bool:
        """Whether a repair, backfill or manual retry asked for this run of a scheduled time."""
        cause = self.origin.cause
        return cause in SCHEDULED_CAUSES if self.stage.hand_retry_count else cause is Cause.BACKFILL

    @property
    def is_parent(self) -> bool:
        return self.template.fan_out is not None and self.origin.child is None

    @property
    def part_name(self) -> str:
        """The part or host of a child; empty for other runs."""
        return self.name.partition(CHILD_MARK)[2]

    @property
    def part_index(self) -> int:
        child = self.origin.child
        assert child is not None, f"{self.name} is no child"
        return int(self.name.partition(CHILD_MARK)[2]) if child.index is None else child.index

    @property
    def revision(self) -> int:
        return self.stage.revision

    @property
    def state(self) -> RunState:
        return self.stage.state

    @property
    def ready_time_ms(self) -> int:
        return self.stage.ready_time_ms

    @property
    def attempt_count(self) -> int:
        return self.stage.attempt_count

    @property
    def max_attempts(self) -> int:
        return self.template.retry.max_attempts + self.stage.drain_count

    @property
    def uncounted_drains_left(self) -> int:
        return self.template.uncounted_drains - self.stage.drain_count

    @property
    def last_token(self) -> int:
        return self.stage.last_token

    @property
    def lease(self) -> Lease | None:
        return self.stage.lease

    @property
    def attempts(self) -> tuple[Attempt, ...]:
        return self.stage.attempts

    @property
    def end_time_ms(self) -> int | None:
        return self.stage.end_time_ms

    @property
    def end_index(self) -> int:
        return self.stage.end_index

    @property
    def reason(self) -> str:
        return self.stage.reason

    @property
    def cancel_requested(self) -> bool:
        return self.stage.cancel_requested

    @property
    def checkpoint(self) -> bytes:
        return self.stage.checkpoint

    @property
    def release_count(self) -> int:
        return self.stage.release_count

    @property
    def refused_count(self) -> int:
        return self.stage.refused_count

    @property
    def refused(self) -> tuple[RefusedReport, ...]:
        return self.stage.refused

    @property
    def hand_retry_count(self) -> int:
        return self.stage.hand_retry_count


class LastRun(Record, frozen=True):
    """How an evicted run ended that was its job's last. Jobs can share this object."""

    id: str  # the last part of the run's name
    state: RunState
    end_time_ms: int
    end_index: int
    is_partial: bool


class Range(Record, frozen=True):
    """Consecutive nominal times of one job with the same outcome. Both ends are inclusive."""

    from_ms: int
    to_ms: int
    count: int  # the number of times; a lower bound if over 1,000 were decided at once
    outcome: Outcome
    # For COALESCED times, the name of the run that covers them. For a RUN time, the name of its own
    # run, but only while that run can still miss its start deadline.
    run: str
    reason: str
    version: int
    index: int  # log index of the entry that decided the last of them


class Fence(Record, frozen=True):
    """The highest fencing token that a worker has used for an external resource.

    Older tokens are rejected for that resource.
    """

    resource: str
    token: int
    run: str
    update_time_ms: int
    end_time_ms: int  # when it expires
    # Without authentication, namespaces can share a fence, which keeps them in one shard. These are
    # the other namespaces that have advanced it, each with the time when its use expires.
    earlier: Annotated[tuple[tuple[str, int], ...], Since(7)] = ()


class Span(Record, frozen=True):
    """The interval (from_ms, until_ms] of nominal times that one version of a job decided."""

    version: int
    from_ms: int
    until_ms: int


def release_order(release: str) -> tuple[str, int, str]:
    """Returns a sort key for a tzdata release name: "" < 2026f < 2026z < 2026za."""
    return release[:4], len(release), release[4:]


class ScopeKind(enum.StrEnum):
    """The kinds of scope in which leases are counted and limited."""

    QUEUE = "queue"
    NAMESPACE = "namespace"
    JOB = "job"
    KEY = "key"


Scope = tuple[ScopeKind, str]  # the kind and name; a concurrency key is named `{namespace}/{key}`


class ScopeLimits(Record, frozen=True):
    """The stored limits and pause of a queue or a namespace. The code calls this a "gate"."""

    kind: ScopeKind  # QUEUE or NAMESPACE
    name: str
    version: int  # log index of its last change
    max_held: int = 0  # concurrent leases; 0: no limit
    rate_runs: int = 0  # grants per interval; 0: no rate
    burst: int = 1  # size of the token bucket
    paused: bool = False  # if True, no run is granted
    note: str = ""  # who paused it and why
    level: int = 0  # the token bucket's content at `level_time_ms`; see rules/resources/limits.py
    level_time_ms: int = 0
    rate_interval_ms: int = SECOND_MS
    until_ms: Annotated[int, Since(6)] = 0  # when its pause ends; 0: when it is resumed
    silent_until_ms: Annotated[int, Since(7)] = 0  # the end of its current or last silent pause
    resume_time_ms: Annotated[int, Since(7)] = 0  # when it was last resumed
    cause: Annotated[PauseCause | None, Since(8)] = None  # None: see planning/pause_causes.py
    # The end and note of the pause that a restore replaced with its own.
    earlier_until_ms: Annotated[int, Since(8)] = 0
    earlier_note: Annotated[str, Since(8)] = ""


class Limits(Record, frozen=True):
    """The leader's configured limits. They are logged, so that all replicas apply the same ones."""

    jobs: int = 1_000_000
    jobs_per_namespace: int = 1_000_000
    pending_runs: int = 1_000_000
    runs_per_job: int = 20  # finished runs to keep
    finished_runs: int = 1_000_000
    run_retention_ms: int = 30 * DAY_MS
    ledger_window_ms: int = 30 * DAY_MS
    request_ids: int = 1_000_000
    request_retention_ms: int = DAY_MS
    fences: int = 100_000


class ByteLimits(Record, frozen=True):
    """Cluster-wide limits on total sizes in bytes; 0 means unbounded. See shares.py."""

    outputs: int = 0
    payloads: int = 0
    checkpoints: int = 0


class Request(Record, frozen=True):
    """The record of an accepted request, which keeps a repeat from being applied again."""

    digest: bytes
    subject: str  # the name of the job or run that it created or changed, or a summary for a batch
    index: int
    time_ms: int


def namespace_of(name: str) -> str:
    """The namespace in the name of a job or a run."""
    return name.partition("/")[0]


def manual_run_name(job: str, request_id: str) -> str:
    """The name of the run that a trigger creates."""
    return f"{job}/manual-{request_id}"


def is_rerun_name(name: str) -> bool:
    """Whether a run's name has the `~` suffix of a backfill or repair that runs a time again."""
    return "~" in name


@functools.lru_cache(maxsize=10_000)
def utc_name(time_ms: int) -> str:
    """Formats a whole-second instant for a run name: 20261129T070000Z."""
    return datetime.fromtimestamp(time_ms // SECOND_MS, UTC).strftime("%Y%m%dT%H%M%SZ")


def utc_text(time_ms: int) -> str:
    """An instant for people: 2026-11-29T07:00:00.250Z."""
    at = datetime.fromtimestamp(time_ms // SECOND_MS, UTC)
    return f"{at:%Y-%m-%dT%H:%M:%S}.{time_ms % SECOND_MS:03}Z"


def idempotency_key(run: Run) -> str:
    """Returns a key that is the same for all attempts of a run, and unique to that run."""
    return f"{run.name}#{run.uid}"


def first_stage(origin: Origin) -> RunProgress:
    """The progress of a new run, which is pending until it is due."""
    return RunProgress(origin.create_index, ready_time_ms=origin.due_time_ms)


def new_run(job: Job, name: str, origin: Origin, stage: RunProgress | None = None) -> Run:
    """A new run with the job's current definition.

    To save memory, similar runs can share one `stage`, which must come from `first_stage(origin)`.
    """
    return Run(
        name, job.name, job.uid, job.version, origin, stage or first_stage(origin), job.template
    )


def changed(run: Run, **changes: Any) -> Run:
    """A copy of the run with these fields of its `stage` changed."""
    return msgspec.structs.replace(run, stage=msgspec.structs.replace(run.stage, **changes))
