"""The immutable values that the client takes and returns.

Times are aware datetimes in UTC. The cluster sets fields marked "Output only", and ignores them in
requests. An enum's UNKNOWN stands for a value that is newer than this library.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from tocsin import _values
from tocsin._items import items
from tocsin._needs import JobTimes, Need
from tocsin.calendar import OnExcluded, WideChangeProgress
from tocsin.diagnostics import Stall
from tocsin.params import Param
from tocsin.schedule import Schedule

__all__ = [
    "After",
    "AfterCondition",
    "Applied",
    "Attempt",
    "AttemptDetails",
    "AttemptError",
    "AttemptOutcome",
    "AuditFault",
    "AuditFaultKind",
    "Backup",
    "Children",
    "ClusterStatus",
    "Explanation",
    "ExplanationStep",
    "Fence",
    "Fire",
    "Host",
    "ItemResult",
    "Job",
    "JobAlert",
    "JobAudit",
    "JobResult",
    "JobTimes",
    "Member",
    "MisfirePolicy",
    "Need",
    "NodeRole",
    "OccurrenceOutcome",
    "OccurrenceRange",
    "OverlapPolicy",
    "Part",
    "Preview",
    "ProcessExit",
    "Queue",
    "QueueKind",
    "RateLimit",
    "Restored",
    "RetryPolicy",
    "Run",
    "RunCause",
    "RunChanges",
    "RunState",
    "Trigger",
    "TzdataApplied",
    "TzdataMember",
    "TzdataMove",
    "TzdataPlan",
    "TzdataStatus",
    "WideChange",
    "WorkerInfo",
]


class OverlapPolicy(enum.StrEnum):
    """What happens to an occurrence while an earlier run of the job is unfinished.

    Attributes:
        DEFAULT: Use the cluster's `scheduler.overlap`, which defaults to QUEUE_ONE.
        SKIP: Record the occurrence as skipped.
        QUEUE_ONE: Keep one pending run, which also covers any later occurrences.
        QUEUE_ALL: Queue a run for each occurrence. Once 100 are pending, the last covers the rest.
        CANCEL_RUNNING: Cancel the earlier run, and start the new one when it has ended.
        ALLOW: Let runs execute concurrently.
    """

    DEFAULT = "DEFAULT"
    SKIP = "SKIP"
    QUEUE_ONE = "QUEUE_ONE"
    QUEUE_ALL = "QUEUE_ALL"
    CANCEL_RUNNING = "CANCEL_RUNNING"
    ALLOW = "ALLOW"


class MisfirePolicy(enum.StrEnum):
    """What happens to occurrences that are noticed later than the job's `misfire_grace`.

    Attributes:
        DEFAULT: Use the cluster's `scheduler.misfire`, which defaults to LATEST.
        LATEST: Create one late run that covers them all.
        ALL: Create a run for each of the newest `catchup_limit`, and record older ones as missed.
        SKIP: Record them as missed.
    """

    DEFAULT = "DEFAULT"
    LATEST = "LATEST"
    ALL = "ALL"
    SKIP = "SKIP"


class AfterCondition(enum.StrEnum):
    """Which outcomes of an upstream run start the dependent job. ANY includes cancellation."""

    SUCCESS = "SUCCESS"
    FAILURE = "FAILURE"
    ANY = "ANY"


class RunState(enum.StrEnum):
    """The state of a run.

    Attributes:
        UNKNOWN: A state that is newer than this library.
        PENDING: Waiting for a worker, or for an earlier run of its job to end.
        LEASED: A worker holds a lease on it.
        RETRY_WAIT: An attempt failed or its lease expired. Waiting until `next_attempt_time`.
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
    """

    UNKNOWN = "UNKNOWN"
    SCHEDULE = "SCHEDULE"
    TRIGGER = "TRIGGER"
    MISFIRE = "MISFIRE"
    AFTER = "AFTER"
    BACKFILL = "BACKFILL"
    EVENT = "EVENT"
    CHILD = "CHILD"


class EventKind(enum.StrEnum):
    """The events that a subscription can receive.

    Attributes:
        UNKNOWN: A kind that is newer than this library.
        ATTEMPT_FAILED: An attempt failed or its lease expired, and another attempt follows.
        DEAD_LETTER: A run ended as FAILED.
        RECOVERED: A run succeeded for the first time since the job's last dead letter.
        ALERT_RAISED: No run has succeeded within `must_succeed_within`.
        ALERT_CLEARED: A run succeeded and cleared that alert.
        OVERDUE: A run has not finished within `finish_within`, or was skipped.
        AUTO_PAUSED: The job was paused because of `pause_after_failures`.
        ALARM_RAISED: The cluster has a new alarm. Only an admin can subscribe to it.
        ALARM_CLEARED: The last alarm of a kind has ended. Only an admin can subscribe to it.
        SUMMARY: Several events, collected because of `Notify.summary`. It cannot be subscribed to.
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


class AttemptOutcome(enum.StrEnum):
    """How an attempt ended. RELEASED means that it never started, so it does not count."""

    UNFINISHED = "UNFINISHED"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    LEASE_EXPIRED = "LEASE_EXPIRED"
    RELEASED = "RELEASED"
    CANCELLED = "CANCELLED"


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


@dataclass(frozen=True, kw_only=True)
class RetryPolicy:
    """Retries with exponential backoff. None and 0 select the cluster's default.

    Attributes:
        max_attempts: Attempts per run, including the first, 1 to 1,000. Normally 3.
        initial_backoff: The delay before the second attempt. Normally 10 seconds.
        backoff_multiplier: The factor by which each delay grows, 1 to 100. Normally 2.
        max_backoff: The longest delay. Normally 1 hour.
        non_retryable_errors: Values of `AttemptError.kind` that fail the run without a retry.
    """

    max_attempts: int = 0
    initial_backoff: timedelta | None = None
    backoff_multiplier: float = 0.0
    max_backoff: timedelta | None = None
    non_retryable_errors: Sequence[str] = ()


@dataclass(frozen=True)
class After:
    """A dependency: the job runs after each run of the upstream job that meets the condition.

    Attributes:
        job: The upstream job's name.
        condition: Which outcomes start the dependent job.
    """

    job: str
    condition: AfterCondition = AfterCondition.SUCCESS

    def __post_init__(self) -> None:
        object.__setattr__(self, "condition", AfterCondition(self.condition))


@dataclass(frozen=True)
class Notify:
    """Makes a job a subscription. Each matching event creates a run of it.

    Attributes:
        events: The kinds of event. If empty, all except ATTEMPT_FAILED and alarms.
        jobs: Jobs in the subscription's namespace. If empty, all of them.
        after_failures: Send one DEAD_LETTER per streak, once this many runs of a job have failed in
            a row, and RECOVERED only after that. At most 10,000. 0 sends every DEAD_LETTER.
        summary: The least time between deliveries, 1 s to 1 day. The events in between arrive as a
            SUMMARY. Not for webhooks and commands.
    """

    events: Sequence[EventKind | str] = ()
    jobs: Sequence[str] = ()
    after_failures: int = 0
    summary: timedelta | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "events", tuple(EventKind(each) for each in items(self.events)))
        object.__setattr__(self, "jobs", items(self.jobs))


@dataclass(frozen=True, kw_only=True)
class Event:
    """The event that a subscription's run delivers.

    Attributes:
        kind: What happened.
        job: The affected job, or the subscription for SUMMARY. Empty for an alarm, whose kind and
            text are in `error_kind` and `error_message`.
        job_uid: The job's `uid`, which distinguishes it from a deleted job of the same name.
        run: The affected run. Empty for ALERT_RAISED.
        log_index: The log index of the entry that caused the event.
        time: The cluster time of that entry.
        attempt: The number of attempts that the run had used.
        max_attempts: The run's attempt limit.
        fencing_token: The fencing token of its last attempt, or 0.
        error_kind: The kind of error, if the attempt failed.
        error_message: The error message as plain text. Over 1,024 characters, its middle is cut.
        failure_streak: For DEAD_LETTER, the job's failed runs in a row, including this one. For
            RECOVERED, the number that the success ended.
        events: For SUMMARY, its events, oldest first, each with the end of its error message.
        dashboard_url: The address of the dashboard, if a node serves one. Set only in a handler.
        nominal_time, covers_from_time, covers_to_time, covers_count, upstream: Those of the
            affected run.
    """

    kind: EventKind
    job: str
    job_uid: int
    run: str
    log_index: int
    time: datetime
    attempt: int = 0
    max_attempts: int = 0
    fencing_token: int = 0
    error_kind: str = ""
    error_message: str = ""
    failure_streak: int = 0
    events: Sequence[Event] = ()
    dashboard_url: str = field(default="", compare=False)
    nominal_time: datetime | None = None
    covers_from_time: datetime | None = None
    covers_to_time: datetime | None = None
    covers_count: int = 0
    upstream: str = ""


@dataclass(frozen=True, kw_only=True)
class JobAlert:
    """The job has not succeeded in time, or the leader cannot plan it (`log_index` is 0)."""

    raise_time: datetime
    log_index: int
    message: str


@dataclass(frozen=True, kw_only=True)
class Job:
    """A stored definition of what to run and when. None, 0, empty and DEFAULT select defaults.

    Attributes:
        name: `namespace/job`, or `job` in the namespace `default`. Each part matches
            `[a-z0-9][a-z0-9._-]{0,62}`.
        handler: The name of the code that a worker runs.
        schedules: At most 16. A job without schedules runs only on demand.
        needs: Jobs whose runs for the same period must succeed before a scheduled run starts, at
            most 16. Give `Need` values or names.
        needs_timeout: How long a run waits for `needs` before it fails. None means 24 hours.
        after: Upstream jobs, at most 16. Give `After` values, or names to run after each success.
        queue: The queue that routes its runs to workers. Empty means `default`.
        payload: The handler's input, normally at most 256 KiB. See `Job.json`.
        content_type: The media type of `payload`. Empty means `application/json`.
        retry_policy: How failed attempts are retried.
        attempt_timeout: The maximum duration of one attempt, 1 second to 31 days. None means 24
            hours.
        lease_duration: How long a lease lasts without a heartbeat, 1 second to 1 hour. Normally 30
            seconds.
        priority: 0 (lowest) to 9 (highest). None means 5.
        overlap_policy: What happens to an occurrence while an earlier run is unfinished.
        misfire_policy: What happens to occurrences that are noticed later than `misfire_grace`.
        misfire_grace: How late an occurrence can be noticed and still count as on time, up to 31
            days. Normally 60 seconds.
        catchup_limit: The most occurrences that the misfire policy ALL runs, up to 1,000. 0 means
            100.
        labels: Labels for filtering. At most 32, with keys and values of up to 63 characters.
        jitter: Delays each run by a fixed offset within this window, derived from the job's name.
            At most 24 hours.
        must_succeed_within: Raises an alert if no run succeeds for this long, even during a pause.
        last_success_time: Output only. Tracked only for jobs with `must_succeed_within`.
        alert: Output only. Set if the job has not succeeded in time or cannot be planned.
        max_runs: The job finishes once this many occurrences have run or been covered by a run. 0
            means no limit.
        start_deadline: A run that is not leased this long after its due time is cancelled, and its
            occurrence is recorded as skipped. None means that it runs however late.
        max_concurrent_runs: The most runs that can be leased at once. 0 means no limit.
            `overlap_policy` also applies, and by default allows only one.
        concurrency_key: Jobs in a namespace that have the same key share the limit
            `max_concurrent_per_key`.
        max_concurrent_per_key: The most runs with this key that can be leased at once. 0 means 1.
        exclusions: Calendars in the job's namespace that exclude times from its schedules. At most
            8.
        on_excluded: Whether an excluded occurrence is skipped or moved to the next allowed instant.
        exclusion_note: Output only. Why its calendars, or a change to them, stop it from firing.
        notify: Makes the job a subscription, which runs on events from other jobs.
        dropped_event_count: Output only. Events dropped because the subscription had 1,000
            unfinished runs.
        last_dropped_event_time: Output only. When an event was last dropped.
        dead_letter_count: Output only. The number of retained runs that ended as FAILED.
        waits_for: Output only. Why its oldest waiting run has not started. Only `get_job` sets it.
        stalls: Output only. What keeps the job from running until someone acts.
        uid: Output only. The log index of the job's creation.
        etag: The log index of its last change. If not 0, `apply_job` fails when the job has
            changed.
        paused, pause_note: Output only. Set by `pause_job`.
        next_fire_time: Output only. The next nominal time. None if there is none or the job is
            paused.
        create_time, update_time: Output only.
        mark_time: Output only. Every nominal time up to this one has been decided.
        active_run_count: Output only. The number of unfinished runs.
        finished: Output only. Its schedules have all ended, or it has reached `max_runs`.
        occurrence_run_count: Output only. The number of occurrences that ran or were covered.
        description: What the job is for. At most 1,024 characters.
        keep_runs: The number of finished runs to keep, up to 10,000. 0 for the cluster's default.
        uncounted_drains: How many attempts of a run, up to 100, a worker's drain may stop without
            counting toward `max_attempts`.
        finish_within: Raises an event for a run that has not finished this long after its nominal
            time, even if it is queued or was skipped.
        pause_after_failures: Pauses and holds the job after this many failed runs in a row, up to
            1,000. 0 for never.
        start_paused: Creates the job paused and held. It has no effect on a job that exists.
        params: The values that an operator may set when triggering the job, at most 32.
        parts: Splits each run into children: a number up to 10,000, or up to 1,000 names.
        each_host: Runs a child on every host of the queue, or on those that have these labels.
        max_parallel: The most children of the job that run at once. 0 for no limit.
        tolerate: How many children of a run may fail while the run succeeds.
        host_wait: How long a child waits for an absent host. Default: 10 minutes.
        held: Output only. Its pause also keeps waiting runs from starting.
        resume_time: Output only. When its pause ends by itself.
        held_run_count, catchup_count: Output only. The held runs, and the occurrences from the
            pause, that a resume would start. `get_job` sets them.
        last_run, last_run_state, last_run_time: Output only. Describes the retained run that
            finished last.
        payload_hidden: Output only. `payload` is empty because the caller is only a viewer.

    Example:
        >>> job = Job(
        ...     name="billing/report",
        ...     handler="report",
        ...     schedules=[Cron("0 7 * * *", "Europe/Berlin")],
        ...     payload=Job.json(region="eu"),
        ...     retry_policy=RetryPolicy(max_attempts=5),
        ... )
        >>> client.apply_job(job).job.queue
        'default'
    """

    name: str
    handler: str
    schedules: Sequence[Schedule] = ()
    after: Sequence[After | str] = ()
    queue: str = ""
    payload: bytes = b""
    content_type: str = ""
    retry_policy: RetryPolicy | None = None
    attempt_timeout: timedelta | None = None
    lease_duration: timedelta | None = None
    priority: int | None = None
    overlap_policy: OverlapPolicy = OverlapPolicy.DEFAULT
    misfire_policy: MisfirePolicy = MisfirePolicy.DEFAULT
    misfire_grace: timedelta | None = None
    catchup_limit: int = 0
    labels: Mapping[str, str] = field(default_factory=dict)
    jitter: timedelta | None = None
    must_succeed_within: timedelta | None = None
    last_success_time: datetime | None = None
    alert: JobAlert | None = None
    max_runs: int = 0
    start_deadline: timedelta | None = None
    max_concurrent_runs: int = 0
    concurrency_key: str = ""
    max_concurrent_per_key: int = 0
    exclusions: Sequence[str] = ()
    on_excluded: OnExcluded = OnExcluded.DEFAULT
    exclusion_note: str = ""
    notify: Notify | None = None
    dropped_event_count: int = 0
    last_dropped_event_time: datetime | None = None
    dead_letter_count: int = 0
    waits_for: str = ""
    stalls: tuple[Stall, ...] = field(default=(), compare=False)
    uid: int = 0
    etag: int = 0
    paused: bool = False
    pause_note: str = ""
    next_fire_time: datetime | None = None
    create_time: datetime | None = None
    update_time: datetime | None = None
    mark_time: datetime | None = None
    active_run_count: int = 0
    finished: bool = False
    occurrence_run_count: int = 0
    description: str = ""
    keep_runs: int = 0
    last_run: str = ""
    last_run_state: RunState | None = None
    last_run_time: datetime | None = None
    payload_hidden: bool = False
    uncounted_drains: int = 0
    finish_within: timedelta | None = None
    pause_after_failures: int = 0
    start_paused: bool = False
    held: bool = False
    resume_time: datetime | None = None
    held_run_count: int = 0
    catchup_count: int = 0
    needs: Sequence[Need | str] = ()
    needs_timeout: timedelta | None = None
    params: Sequence[Param] = ()
    parts: int | Sequence[str] = 0
    each_host: bool | Mapping[str, str] = False
    max_parallel: int = 0
    tolerate: int = 0
    host_wait: timedelta | None = None

    def __post_init__(self) -> None:
        # Policies may be written as plain text; a name that there is none of is a ValueError.
        object.__setattr__(self, "overlap_policy", OverlapPolicy(self.overlap_policy))
        object.__setattr__(self, "misfire_policy", MisfirePolicy(self.misfire_policy))
        object.__setattr__(self, "on_excluded", OnExcluded(self.on_excluded))
        after = tuple(After(each) if isinstance(each, str) else each for each in items(self.after))
        object.__setattr__(self, "after", after)
        if not isinstance(self.parts, int):
            object.__setattr__(self, "parts", tuple(items(self.parts)))
        if self.each_host == {}:
            object.__setattr__(self, "each_host", True)
        if self.needs != ():
            given = (self.needs,) if isinstance(self.needs, Need) else items(self.needs)
            needs = tuple(each if isinstance(each, Need) else Need(each) for each in given)
            object.__setattr__(self, "needs", needs)
        if self.params != ():
            if not all(isinstance(each, Param) for each in self.params):
                raise TypeError(f"params: got {self.params!r}, expected a list of Param")
            object.__setattr__(self, "params", tuple(self.params))

    @staticmethod
    def json(**arguments: Any) -> bytes:
        """Encodes a handler's keyword arguments as a payload.

        Dates, times, `Decimal`, `UUID`, enums, sets, dataclasses and pydantic models take their
        usual JSON form.

        Raises:
            TypeError: A value cannot be encoded as JSON.
            ValueError: A number is NaN or infinite.

        Example:
            >>> Job.json(region="eu")
            b'{"region": "eu"}'
        """
        return _values.encode(arguments)


@dataclass(frozen=True, kw_only=True)
class Applied:
    """The result of `Client.apply_job` or `Client.update_job`.

    Attributes:
        job: The stored job.
        created: The job did not exist before.
        changed: False if the stored definition was identical.
        differences: The old and new value of each field that changed. Only `update_job` sets it.
    """

    job: Job
    created: bool
    changed: bool
    differences: Mapping[str, tuple[Any, Any]] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class AttemptError:
    """Why an attempt failed.

    Attributes:
        kind: The kind of error, such as an exception's class name or `exit-code-1`.
        message: A description. If it exceeds 4 KiB, only its start and end are kept.
    """

    kind: str
    message: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.message}" if self.kind else self.message


@dataclass(frozen=True, kw_only=True)
class ProcessExit:
    """How the process of an attempt ended.

    Attributes:
        exit_code: 0 to 255, or -1 if a signal ended the process.
        signal: The signal that ended it, or 0.
        cpu_duration: User and system time, including descendants that have ended.
        peak_memory_bytes: The peak resident memory of the largest process.
        left_running: Descendants that were still running at the end, as `PID name`.
        killed: Descendants that the worker stopped, in the same form.
    """

    exit_code: int
    signal: int = 0
    cpu_duration: timedelta = timedelta(0)
    peak_memory_bytes: int = 0
    left_running: tuple[str, ...] = ()
    killed: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class AttemptDetails:
    """What a worker observed of an attempt. A successful command has this in its result instead.

    Attributes:
        output: About 16 KiB of the standard output and error of an unsuccessful attempt.
        output_truncated_bytes: The number of bytes cut from the middle of `output`.
        traceback: The traceback of the exception that the handler raised.
        process: None if the attempt had no process of its own.
    """

    output: str = ""
    output_truncated_bytes: int = 0
    traceback: str = ""
    process: ProcessExit | None = None


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """One try of a run, by one worker, under one lease.

    Attributes:
        number: Counts from 1. A number is reused after a release.
        worker_id: The worker that held the lease.
        fencing_token: The log index of the entry that granted the lease.
        start_time: When the lease was granted.
        end_time: When the attempt ended. None until then.
        outcome: How the attempt ended.
        error: The error of a failed attempt.
        output_dropped: Its output was dropped to stay within `limits.total_outputs`.
        details: Its output, traceback and process exit, if the worker reported any.
    """

    number: int
    worker_id: str
    fencing_token: int
    start_time: datetime | None
    end_time: datetime | None
    outcome: AttemptOutcome
    error: AttemptError | None
    output_dropped: bool = False
    details: AttemptDetails | None = None


@dataclass(frozen=True, kw_only=True)
class Part:
    """One child's place among the children of its parent.

    Attributes:
        name: The name of the part or host. For numbered parts, the index.
        index: From 0.
        count: The number of children.
    """

    name: str
    index: int
    count: int


@dataclass(frozen=True, kw_only=True)
class Children:
    """How a parent's children have ended so far.

    Attributes:
        count: The number of children. 0 for an `each_host` run that has not started.
        succeeded_count: Those that have succeeded, also before a retry.
        failed_count: Those that have failed.
        cancelled_count: Those that were cancelled, or skipped by the overlap policy.
    """

    count: int
    succeeded_count: int
    failed_count: int
    cancelled_count: int


@dataclass(frozen=True, kw_only=True)
class Run:
    """One execution of a job, made of one or more attempts.

    Attributes:
        name: `namespace/job/run`.
        idempotency_key: The same for all attempts, and never reused.
        state: The state when the run was read.
        state_reason: Why it failed, was cancelled or is still waiting.
        cause: Why it was created.
        nominal_time: The instant that the schedule names. None for a triggered run. A run that
            `Job.after` started has the nominal time and the covered times of its upstream run.
        due_time: The nominal time plus jitter, or the time that the trigger asked for.
        attempts: Oldest first. Only the newest 20 finished attempts are kept.
        progress: The handler's last reported progress, 0 to 1.
        result: What the handler returned. See `result_json`.
        covers_from_time: The first nominal time that it covers.
        covers_to_time: The last nominal time that it covers.
        covers_count: The number of nominal times that it covers. Exact up to 1,000, and a lower
            bound above that.
        next_attempt_time: In RETRY_WAIT, the earliest time of the next attempt.
        cancel_requested: It will end as CANCELLED unless its attempt succeeds.
        job_version: The etag that the job had when the run took its definition. Pausing and
            resuming also change the etag, so several versions can have the same definition.
        handler: The name of the code that a worker runs.
        queue: The run's queue.
        create_time: When it was created.
        end_time: When it reached a final state. None until then.
        revision: The log index of the last entry that changed it.
        attempt_count: The number of attempts used so far.
        max_attempts: Its attempt limit: the job's, plus one for each uncounted drain so far.
        awaits_needs: It is pending because it waits for `Job.needs`.
        parent: For a child, the name of its parent; otherwise empty.
        part: For a child, which one it is.
        host: For a child of an `each_host` job, its host.
        children: For a parent, how its children have ended so far. List them with the filter
            `parent=NAME`.
        uncounted_drains_left: How many more attempts a drain may stop without counting.
        refused_report_count: The number of worker reports that arrived after their lease had ended.
        upstream: The run that started it through `Job.after`, or empty.
        event: The event that it delivers, if its job is a subscription.
        checkpoint_size: The size in bytes of the checkpoint saved for the next attempt.
        hand_retry_count: The number of times that `retry_runs` has restarted it.
        start_deadline_time: It is cancelled if it has not started by this time. None once it has
            started, or if there is no deadline.
        output_dropped: Its result or last error message was dropped to stay within
            `limits.total_outputs`.
        params: The final values of its job's parameters, as text. Empty for a viewer.
        payload: What its handler receives. Only `get_run` sets it, and not for a viewer.
    """

    name: str
    idempotency_key: str
    state: RunState
    state_reason: str
    cause: RunCause
    nominal_time: datetime | None
    due_time: datetime | None
    attempts: Sequence[Attempt]
    progress: float
    result: bytes
    covers_from_time: datetime | None
    covers_to_time: datetime | None
    covers_count: int
    next_attempt_time: datetime | None
    cancel_requested: bool
    job_version: int
    handler: str
    queue: str
    create_time: datetime | None
    end_time: datetime | None
    revision: int
    attempt_count: int
    max_attempts: int
    refused_report_count: int
    upstream: str = ""
    event: Event | None = None
    checkpoint_size: int = 0
    hand_retry_count: int = 0
    start_deadline_time: datetime | None = None
    output_dropped: bool = False
    uncounted_drains_left: int = 0
    awaits_needs: bool = False
    params: Mapping[str, str] = field(default_factory=dict, hash=False)
    payload: bytes = field(default=b"", compare=False)
    parent: str = ""
    part: Part | None = None
    host: str = ""
    children: Children | None = None

    @property
    def job(self) -> str:
        """The job's name, `namespace/job`."""
        return self.name.rpartition("/")[0]

    @property
    def result_json(self) -> Any:
        """The result decoded from JSON, or None if there is no result.

        Raises:
            ValueError: The result is not JSON.
        """
        return json.loads(self.result) if self.result else None


@dataclass(frozen=True, kw_only=True)
class RunChanges:
    """One batch of changes from `Client.watch_runs`.

    Attributes:
        revision: Pass this as `from_revision` to resume the watch without missing a change.
        runs: The current state of each changed run.
        caught_up: Every run that existed when the watch started has been sent.
        leaderless: The watched node knows of no leader, so no run can change. This is reported
            once, and holds until the next batch.
    """

    revision: int
    runs: Sequence[Run]
    caught_up: bool
    leaderless: bool = False


@dataclass(frozen=True, kw_only=True)
class ExportPage:
    """Finished runs in the order in which they ended.

    Attributes:
        runs: Oldest end first. May be empty.
        cursor: Resumes the export after these runs. Save it once they are stored.
        caught_up: No further run had ended yet.
        gap: Runs since the previous cursor may have been evicted before they were exported.
    """

    runs: Sequence[Run]
    cursor: str
    caught_up: bool
    gap: bool


@dataclass(frozen=True, kw_only=True)
class ItemResult:
    """The result for one item of a batch.

    Attributes:
        name: The item's name.
        reason: Why it was rejected, as in `ApiError`. Empty on success.
        message: A description of the error.
    """

    name: str
    reason: str
    message: str

    @property
    def ok(self) -> bool:
        """Whether the item succeeded."""
        return not self.reason


@dataclass(frozen=True, kw_only=True)
class JobResult(ItemResult):
    """The result for one job of `Client.apply_jobs`.

    Attributes:
        created: The job did not exist before.
        changed: The definition changed.
    """

    created: bool
    changed: bool


@dataclass(frozen=True)
class Trigger:
    """One run for `Client.trigger_many` to create.

    Attributes:
        job: The job's name.
        payload: Replaces the job's payload for this run.
        params, args, env: As in `Client.trigger`.
    """

    job: str
    payload: bytes | None = None
    params: Mapping[str, Any] | None = None
    args: Mapping[str, Any] | None = None
    env: Mapping[str, str] | None = None


@dataclass(frozen=True)
class Backfill:
    """The progress of a backfill, which creates runs for past occurrences.

    Attributes:
        id: The log index of the entry that started it. 0 if it was only counted, or had nothing to
            run.
        job: The job's name.
        from_time, to_time: The range of nominal times, inclusive.
        max_concurrent_runs: The most unfinished runs that it keeps at once.
        total_count: The number of occurrences to run.
        done_count: The number of occurrences whose runs have been created.
        unfinished_count: The number of unfinished runs from any backfill of this job.
        begin_time: When it started.
        end_time: When it stopped creating runs. None until then.
        cancelled: It was cancelled before it completed.
        last_time: The latest nominal time that it would run. Set only if it was only counted.
        downstream: The downstream jobs that it reruns, in order. The counts include their runs.
        left_out: Downstream jobs that the caller may not run. Set only if it was only counted.
        failed_count: If it has downstream jobs, how many of its runs failed or were cancelled.
    """

    id: int
    job: str
    from_time: datetime | None
    to_time: datetime | None
    max_concurrent_runs: int
    total_count: int
    done_count: int
    unfinished_count: int
    begin_time: datetime | None = None
    end_time: datetime | None = None
    cancelled: bool = False
    last_time: datetime | None = None
    downstream: Sequence[JobTimes] = ()
    left_out: Sequence[str] = ()
    failed_count: int = 0


@dataclass(frozen=True, kw_only=True)
class WideChange:
    """The result of `Client.cancel_matching` or `Client.retry_matching`.

    Attributes:
        matched_count: The number of runs that matched.
        changed_count: How many of those were changed. 0 with `validate_only`.
        matched_jobs: With `validate_only`, the count for each of the 100 jobs with the most
            matches, most first.
    """

    matched_count: int
    changed_count: int
    matched_jobs: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class RateLimit:
    """Limits how fast runs are dispatched.

    Attributes:
        runs: The average number of runs per interval.
        interval: None means 1 second.
        burst: The most runs dispatched at once after an idle period. 0 means 1.
    """

    runs: int
    interval: timedelta | None = None
    burst: int = 0


@dataclass(frozen=True, kw_only=True)
class Queue:
    """The limits and load of a queue or namespace.

    Attributes:
        name: The name of the queue or namespace.
        kind: Which of the two it is.
        max_concurrent_runs: The most runs that can be leased at once. 0 means no limit.
        rate_limit: How fast runs are dispatched. None means no limit.
        etag: The log index of its last change, or 0 if nothing is stored. If not 0, `set_queue`
            fails when the queue has changed.
        paused, pause_note, resume_time: Output only. Set by `pause_queue`.
        held_run_count: Output only. The number of leased runs.
        waiting_run_count: Output only. The number of runs that are waiting, for any reason.
        worker_count: Output only. The number of connected workers that serve it. 0 for a namespace.
    """

    name: str
    kind: QueueKind = QueueKind.QUEUE
    max_concurrent_runs: int = 0
    rate_limit: RateLimit | None = None
    etag: int = 0
    paused: bool = False
    pause_note: str = ""
    held_run_count: int = 0
    waiting_run_count: int = 0
    worker_count: int = 0
    resume_time: datetime | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "kind", QueueKind(self.kind))


@dataclass(frozen=True, kw_only=True)
class Fire:
    """One nominal time in a `Preview`.

    Attributes:
        time: The instant.
        local_time: The time in the schedule's zone, such as `2027-03-14 03:00 EDT`.
        dst_note: How a clock change affects it, or empty.
        exclusion_note: Which calendars exclude it and with what effect, or empty.
        skipped: It is excluded and will not run.
        moved_to_time: The new due time, if a calendar moves it.
        needs: For a stored job, the upstream times that this time waits for.
    """

    time: datetime
    local_time: str
    dst_note: str
    exclusion_note: str = ""
    skipped: bool = False
    moved_to_time: datetime | None = None
    needs: Sequence[JobTimes] = ()


@dataclass(frozen=True, kw_only=True)
class Preview:
    """The result of `Client.preview`.

    Attributes:
        fires: The next nominal times, earliest first.
        descriptions: A description of each schedule in words.
        warnings: Behaviour of the schedules that may be unintended.
    """

    fires: Sequence[Fire]
    descriptions: Sequence[str]
    warnings: Sequence[str]


@dataclass(frozen=True, kw_only=True)
class OccurrenceRange:
    """Consecutive nominal times of one job that have the same outcome.

    Attributes:
        from_time: The first nominal time.
        to_time: The last nominal time.
        count: The number of nominal times. Exact up to 1,000, and a lower bound above that.
        outcome: The outcome of each of them.
        run: The covering run, for COALESCED.
        reason: The policy that applied, for SKIPPED and MISSED.
        job_version: The etag of the job definition that scheduled these times.
        log_index: The log index of the entry that decided the last of them.
    """

    from_time: datetime
    to_time: datetime
    count: int
    outcome: OccurrenceOutcome
    run: str
    reason: str
    job_version: int
    log_index: int


@dataclass(frozen=True, kw_only=True)
class AuditFault:
    """A difference between a job's schedule and its ledger, which affects `count` nominal times."""

    kind: AuditFaultKind
    from_time: datetime
    to_time: datetime
    count: int
    message: str


@dataclass(frozen=True, kw_only=True)
class OccurrenceResult:
    """How one occurrence ended.

    Attributes:
        time: The nominal time.
        result: The final state of the run that decided it.
    """

    time: datetime
    result: RunState


@dataclass(frozen=True, kw_only=True)
class JobAudit:
    """The result of auditing one job.

    Attributes:
        name: The job's name.
        from_time: The start of the audited period, exclusive.
        through_time: The end of the audited period, inclusive.
        occurrence_count: The number of nominal times that the schedule has in this period.
        fault_count: The number of differences found.
        faults: The differences, oldest first. A long list is truncated.
        not_cross_checked: Cron expressions that were not fully compared with croniter, and why.
        succeeded_count: Nominal times that succeeded, including those whose runs were evicted. A
            coalesced time counts as its covering run does.
        failed_count: Nominal times that failed.
        cancelled_count: Nominal times that were cancelled.
        unknown_result_count: Nominal times that ran, but whose result is no longer known.
        unsuccessful: The first times that failed or were cancelled, oldest first.
    """

    name: str
    from_time: datetime
    through_time: datetime
    occurrence_count: int
    fault_count: int
    faults: Sequence[AuditFault]
    not_cross_checked: Sequence[str] = ()
    succeeded_count: int = 0
    failed_count: int = 0
    cancelled_count: int = 0
    unknown_result_count: int = 0
    unsuccessful: Sequence[OccurrenceResult] = ()


@dataclass(frozen=True, kw_only=True)
class ExplanationStep:
    """One step of an `Explanation`. `log_index` is 0 if the step is not a log entry."""

    kind: str
    text: str
    log_index: int
    time: datetime | None
    fencing_token: int


@dataclass(frozen=True, kw_only=True)
class Explanation:
    """Why a job did or did not run at one instant.

    Attributes:
        time: The instant.
        is_nominal: It is a nominal time of the job version that applied then.
        outcome: The outcome in the ledger. UNKNOWN if there is none.
        run: The run that executes or covers it, or empty.
        result: The state of the occurrence's latest run, also after that run was evicted. None if
            it has not run, or its result is no longer known.
        run_evicted: The record of `run` is no longer kept.
        steps: The events that led to the outcome, in log order.
    """

    time: datetime
    is_nominal: bool
    outcome: OccurrenceOutcome
    run: str
    steps: Sequence[ExplanationStep]
    result: RunState | None = None
    run_evicted: bool = False


@dataclass(frozen=True, kw_only=True)
class Fence:
    """The highest fencing token used for a resource.

    Attributes:
        resource: The resource's name.
        highest_token: 0 if the fence was never advanced or has expired.
        run: The run that holds that token.
        update_time: When the fence was last advanced or confirmed.
        end_time: When the fence expires, unless it is advanced or confirmed first.
    """

    resource: str
    highest_token: int
    run: str
    update_time: datetime | None
    end_time: datetime | None


@dataclass(frozen=True, kw_only=True)
class Host:
    """A host in the roster of one queue. `each_host` jobs run on it.

    Attributes:
        name: The name that its workers give.
        queue: The queue. A host that serves several is listed once for each.
        labels: The labels of the worker that connected last.
        principal: The only principal that may use the name in this queue. Empty without `auth:`.
        join_time: When it first joined. It gets no earlier occurrences.
        connected: One of its workers is connected.
        absent_since_time: When the leader found it absent. None while it is present.
    """

    name: str
    queue: str
    labels: Mapping[str, str]
    principal: str
    join_time: datetime | None
    connected: bool
    absent_since_time: datetime | None


@dataclass(frozen=True, kw_only=True)
class WorkerInfo:
    """A worker process, as the leader sees it.

    Attributes:
        worker_id: The worker's name, which several processes can share.
        instance_id: Identifies this process.
        queues: The queues that it takes runs from.
        handlers: The handlers that it offers.
        slots: The most attempts that it runs at once.
        busy: The number of leases that it holds.
        last_heartbeat_time: When the leader last heard from it.
        draining: It takes no more runs.
        sdk: The name and version of its library.
        labels: The labels that it was started with.
        host: The name under which it has joined the roster, or empty.
        lost: It is disconnected but still holds leases. Its other details are unknown.
    """

    worker_id: str
    instance_id: str
    queues: Sequence[str]
    handlers: Sequence[str]
    slots: int
    busy: int
    last_heartbeat_time: datetime | None
    draining: bool
    sdk: str
    labels: Mapping[str, str]
    lost: bool = False
    host: str = ""


@dataclass(frozen=True, kw_only=True)
class Member:
    """A member of the cluster, as the responding node sees it.

    Attributes:
        id: The node ID.
        raft_address: The `host:port` for other nodes.
        api_address: The `host:port` for clients and workers.
        role: Its Raft role.
        reachable: The responding node is connected to it.
        match_index: The highest log index known to be stored on it. 0 unless the leader responded.
        clock_skew: Its wall clock minus cluster time. None if it was not measured.
        tzdata_version: Its time zone database release. Empty if unknown.
        unfit_reasons: The reasons that it reports for being unfit to lead.
        replication_fault: Why it is not storing the log. Empty if no fault is known.
        learner: It receives the log, but is not counted in the quorum.
        join_progress: What a learner or rejoining node is waiting for.
        web_url: Where it serves run logs. Empty if it stores none.
    """

    id: str
    raft_address: str
    api_address: str
    role: NodeRole
    reachable: bool
    match_index: int
    clock_skew: timedelta | None = None
    tzdata_version: str = ""
    unfit_reasons: Sequence[str] = ()
    replication_fault: str = ""
    learner: bool = False
    join_progress: str = ""
    web_url: str = ""


@dataclass(frozen=True, kw_only=True)
class Restored:
    """Details of a restore from a backup.

    Attributes:
        restore_time: The cluster time of the restore.
        index: The log index of the entry that ended every lease.
        in_flight_count: The number of leases that were live in the backup. Their runs may have
            continued after it was taken.
        in_flight_runs: The names of those runs, at most 1,000.
    """

    restore_time: datetime | None
    index: int
    in_flight_count: int
    in_flight_runs: Sequence[str]


@dataclass(frozen=True, kw_only=True)
class Backup:
    """A backup file that `Client.backup` wrote.

    Attributes:
        path: The file.
        node_id: The node that it came from.
        index: The log index of the last entry in it.
        size_bytes: The size of the file.
        sha256: The SHA-256 of the file, in hexadecimal.
    """

    path: Path
    node_id: str
    index: int
    size_bytes: int
    sha256: str


@dataclass(frozen=True, kw_only=True)
class ClusterStatus:
    """The cluster as one node sees it.

    Attributes:
        cluster_id: The cluster ID in the cluster file.
        node_id: The responding node.
        leader_id: The leader. Empty if none is known.
        term: The node's current Raft term.
        commit_index: The highest log index that the node knows to be committed.
        applied_index: The highest log index that the node has applied.
        has_quorum: The node is connected to a majority, including itself.
        members: The members, sorted by ID.
        uptime: The time since the node started.
        cluster_time: The current cluster time on the node.
        job_count: The number of stored jobs.
        active_run_count: The number of unfinished runs.
        worker_count: The number of worker sessions. 0 unless the node is the leader.
        version: The node's Tocsin version.
        process_id: The node's operating system process ID.
        incarnation: An ID that changes when the cluster is restored or recreated.
        restored: Set if the cluster was restored from a backup.
        membership_index: The log index of the last membership change.
        rejoining: The node lost its data, and cannot vote until it has caught up.
        alert_count: The number of jobs that have an alert.
        dead_letter_count: The number of retained runs that ended as FAILED.
        clock_source: The source of cluster time: `continued`, `majority`, `trusted` or `none`.
        trusted_node: The node whose wall clock is trusted, if any.
        tzdata_version: The time zone database release that the cluster uses.
        alarms: Conditions that need an operator.
        warnings: Advice that does not indicate degraded service.
        shard_count: 0 unless a shard was ever added. The counts and alarms cover all shards.
    """

    cluster_id: str
    node_id: str
    leader_id: str
    term: int
    commit_index: int
    applied_index: int
    has_quorum: bool
    members: Sequence[Member]
    uptime: timedelta
    cluster_time: datetime | None
    job_count: int
    active_run_count: int
    worker_count: int
    version: str
    process_id: int
    incarnation: str = ""
    restored: Restored | None = None
    membership_index: int = 0
    rejoining: bool = False
    alert_count: int = 0
    dead_letter_count: int = 0
    clock_source: str = ""
    trusted_node: str = ""
    tzdata_version: str = ""
    alarms: Sequence[str] = ()
    warnings: Sequence[str] = ()
    shard_count: int = 0


@dataclass(frozen=True, kw_only=True)
class TzdataMember:
    """The time zone database release of one member. `release` is empty if it is unknown."""

    id: str
    release: str
    reachable: bool


@dataclass(frozen=True, kw_only=True)
class TzdataStatus:
    """The result of `Client.tzdata_status`.

    Attributes:
        release: The time zone database release that the cluster uses.
        leader_release: The release on the leader, which `apply_tzdata` would switch to.
        members: The release on each member.
        zoned_job_count: The number of jobs that are planned in a time zone.
        zone_count: The number of time zones that are or were in use.
        change: The progress of the last release change, if it was recent.
    """

    release: str
    leader_release: str
    members: Sequence[TzdataMember]
    zoned_job_count: int
    zone_count: int
    change: WideChangeProgress | None


@dataclass(frozen=True, kw_only=True)
class TzdataMove:
    """A fire time that a new time zone database release moves.

    Attributes:
        job: The job's name.
        time_zone: The time zone whose rules change.
        local_time: The local time under the current rules. Empty without `old_time`.
        old_time: The instant under the current rules. None if the job does not fire under them.
        new_time: The instant under the new rules. None if the job will not fire under them.
        local_new_time: The local time under the new rules.
        late: `new_time` has passed, so the job will fire immediately.
        decided_time: Instants under the new rules that will not fire, because their local times
            were already decided.
    """

    job: str
    time_zone: str
    local_time: str
    old_time: datetime | None
    new_time: datetime | None
    local_new_time: str
    late: bool
    decided_time: Sequence[datetime]


@dataclass(frozen=True, kw_only=True)
class TzdataPlan:
    """One page from `Client.plan_tzdata`: what moves if `new_release` replaces `release`."""

    release: str
    new_release: str
    changed_zones: Sequence[str]
    moves: Sequence[TzdataMove]
    next_page_token: str = ""


@dataclass(frozen=True, kw_only=True)
class TzdataApplied:
    """The result of `Client.apply_tzdata`. `repeated` is true if it had already been applied."""

    release: str
    change: WideChangeProgress | None
    repeated: bool
