"""Job definitions and subscriptions."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any

from tocsin import _parts, _values
from tocsin._items import items
from tocsin._needs import Need
from tocsin.calendar import OnExcluded
from tocsin.diagnostics import Outlook, Problem
from tocsin.params import Param
from tocsin.schedule import Schedule
from tocsin.types._enums import (
    AfterCondition,
    EventKind,
    MisfirePolicy,
    OverlapPolicy,
    PauseCause,
    RunState,
)
from tocsin.types._event_groups import event_kinds
from tocsin.types._public import publish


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
        events: The kinds of event. The default is "problems", which stands for all except
            SUCCEEDED, ATTEMPT_FAILED and alarms.
        jobs: Jobs in the subscription's namespace. If empty, all of them.
        after_failures: Send one DEAD_LETTER per streak, once this many runs of a job have failed in
            a row, and RECOVERED only after that. At most 10,000. 0 sends every DEAD_LETTER.
        summary: The least time between deliveries, 1 s to 1 day. The events in between arrive as a
            SUMMARY. Not for webhooks and commands.
        all_namespaces: Watch the jobs of every namespace, including future ones. Only an admin can
            set it, for a job in the namespace `admin`. An update cannot turn it off.
        only_with_output: Send SUCCEEDED only if the run's command printed something.
        include_output: Put the masked end of a command's output in SUCCEEDED. It needs `jobs`.
            Masking can miss a secret.
        labels: Watch only the jobs that have all of these labels. At most 32.
        include_labels: Put the job's labels and description in each event.
    """

    events: Sequence[EventKind | str] = ()
    jobs: Sequence[str] = ()
    after_failures: int = 0
    summary: timedelta | None = None
    all_namespaces: bool = False
    only_with_output: bool = False
    include_output: bool = False
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    include_labels: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "events", event_kinds(items(self.events)))
        object.__setattr__(self, "jobs", items(self.jobs))


@dataclass(frozen=True, kw_only=True)
class Incident:
    """One cause that blocks jobs, as it was when a subscription was sent BLOCKED.

    Attributes:
        id: The same in a BLOCKED event and in the UNBLOCKED event that ends it.
        kind: The kind of cause, as in `Problem.cause`.
        subject: The queue, namespace or job that needs attention. Empty if the subscription may not
            see it.
        message: A description of the cause.
        fix: A command or action that removes it.
        jobs: The names of up to 10 of the blocked jobs.
        job_count: The number of blocked jobs that the subscription watches.
        run_count: The number of their waiting runs.
        since_time: When the leader first saw the cause.
        blocked_by: The failed or cancelled run that is the root cause, or empty.
    """

    id: str
    kind: str
    subject: str
    message: str
    fix: str
    jobs: Sequence[str]
    job_count: int
    run_count: int
    since_time: datetime
    blocked_by: str = ""


@dataclass(frozen=True, kw_only=True)
class Event:
    """The event that a subscription's run delivers.

    Attributes:
        kind: What happened.
        job: The affected job, or the subscription for SUMMARY and REMINDER. Empty for an alarm,
            whose kind and text are in `error_kind` and `error_message`.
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
        failed_parts, failed_part_count: For DEAD_LETTER, the first 10 parts or hosts that failed,
            and how many did.
        failed_time, failed_time_count: For RECOVERED, the newest 10 nominal times whose run failed
            and has not succeeded since, and how many there are.
        needed_by: For RECOVERED, up to 10 jobs of the same namespace that one of those times blocks
            or will block.
        failed_run_count: For RECOVERED, the job's triggered runs that are still failed.
        undone_count: For RECOVERED, the job's `undone_count`. For UNBLOCKED, the sum for the jobs
            in `incident.jobs`.
        problem_jobs, problem_job_count: For REMINDER, the first 10 jobs that have an urgent
            problem, and how many do. `error_message` has their problems.
        incident: For BLOCKED and UNBLOCKED, the cause and its jobs. `job` is the first of them.
        output: For SUCCEEDED with `Notify.include_output`, the masked end of the command's output.
        labels, description: Those of `job`, with `Notify.include_labels`.
        job_change_time: For a problem, when the job's definition last changed, if its last success
            had an earlier one.
        worker_id: The worker of the attempt that failed, or empty.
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
    incident: Incident | None = None
    failed_parts: Sequence[str] = ()
    failed_part_count: int = 0
    failed_time: Sequence[datetime] = ()
    failed_time_count: int = 0
    needed_by: Sequence[str] = ()
    failed_run_count: int = 0
    undone_count: int = 0
    problem_jobs: Sequence[str] = ()
    problem_job_count: int = 0
    output: str = ""
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    description: str = ""
    job_change_time: datetime | None = None
    worker_id: str = ""

    @property
    def problem_key(self) -> str:
        """The same in the events that report a problem and in the one that ends it.

        It is empty for a kind that has no end, such as OVERDUE.
        """
        if self.incident is not None:
            return f"blocked:{self.incident.id}"
        if self.kind in (EventKind.DEAD_LETTER, EventKind.RECOVERED):
            return f"failing:{self.job}"
        if self.kind in (EventKind.ALERT_RAISED, EventKind.ALERT_CLEARED):
            return f"alert:{self.job}"
        if self.kind in (EventKind.ALARM_RAISED, EventKind.ALARM_CLEARED):
            return f"alarm:{self.error_kind}"
        return ""


@dataclass(frozen=True, kw_only=True)
class JobAlert:
    """The job has not succeeded in time, or the leader cannot plan it (`log_index` is 0)."""

    raise_time: datetime
    log_index: int
    message: str


@dataclass(frozen=True, kw_only=True)
class InferredSetting:
    """A setting that a job's definition left to the cluster.

    Attributes:
        setting: Its key in a job file, such as `overlap`.
        value: Its value, as in a job file.
        reason: Why the job has that value. Empty if it is the cluster's default.
    """

    setting: str
    value: str
    reason: str = ""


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
            hours, or the cluster's `scheduler.attempt_timeout`.
        lease_duration: How long a lease lasts without a heartbeat, 1 second to 1 hour. Normally 30
            seconds, or longer for a Kubernetes pod.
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
        last_success_time: Output only. When a run last succeeded, if that is on record.
        alert: Output only. Set if the job has not succeeded in time or cannot be planned.
        max_runs: The job finishes once this many occurrences have run or been covered by a run. 0
            means no limit.
        start_deadline: A run that is not leased this long after its due time is cancelled, and its
            occurrence is recorded as skipped. None means that it runs however late.
        max_concurrent_runs: The most runs that can be leased at once. 0 means no limit.
            `overlap_policy` also applies, and by default allows only one.
        concurrency_key: Jobs in a namespace that have the same key share the limit
            `max_concurrent_per_key`. A key that ends in `{{param.NAME}}` or `{{part}}` has that
            limit for each value.
        max_concurrent_per_key: The most runs with this key that can be leased at once. 0 means 1.
        rate: The most attempts that start per interval, such as `5/1s`, evenly spaced. It applies
            to each value of `concurrency_key`, or else to the job. The interval is 1s to 1d, with
            at least one run a minute. Empty means no limit.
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
        problems: Output only. Its undone work, what blocks it, and its missed deadlines.
        warnings: Output only. Likely mistakes in the definition. Only the calls that create or
            change one job set it.
        uid: Output only. The log index of the job's creation.
        etag: The log index of its last change. If not 0, `apply_job` fails when the job has
            changed.
        paused, pause_note: Output only. Set by `pause_job`.
        paused_by: Output only. Who or what paused it. None if it is not paused.
        skipped_from_time, skipped_to_time: Output only. The first and last nominal time that edits
            have skipped during the current pause. `repair` runs them.
        next_fire_time: Output only. The next nominal time. None if there is none or the job is
            paused.
        create_time, update_time: Output only.
        mark_time: Output only. Every nominal time up to this one has been decided.
        active_run_count: Output only. The number of unfinished runs.
        deferred_run_count: Output only. How many of those were triggered for a time that has not
            come. Only `get_job` and `list_jobs` set it.
        next_deferred_time: Output only. When the first of them is due.
        only_deferred: Output only. `waits_for` names only that time, so no run is delayed.
        finished: Output only. Its schedules have all ended, or it has reached `max_runs`.
        occurrence_run_count: Output only. The number of occurrences that ran or were covered.
        description: What the job is for. At most 1,024 characters.
        keep_runs: The number of finished runs to keep, up to 10,000. 0 for the cluster's default.
        uncounted_drains: How many attempts of a run, up to 100, a worker's drain or a Kubernetes
            pod's eviction may stop without counting toward `max_attempts`.
        finish_within: Raises an event for a run that has not finished this long after its nominal
            time, even if it is queued or was skipped.
        fixed_delay: Instead of a schedule, runs the job at once, and again this long after each
            of those runs has ended. 1 second to 366 days.
        pause_after_failures: Pauses the job after this many failed runs in a row, up to
            1,000. 0 for never.
        start_paused: Creates the job paused. It has no effect on a job that exists.
        hold_key: With `in_order`, whether a failed run holds its concurrency key until it is
            repaired or dismissed. None for the default, which is true.
        latest_only: Whether a success makes up for earlier times. If false, each time gets its own
            run, and stays in `list_undone` until it succeeds. None lets the cluster infer it.
        day_zone: The time zone in which the job's days are counted, unless its first schedule is a
            `Cron`, which has its own. Empty for UTC.
        effective_latest_only: Output only. `latest_only`, or its default for this job.
        inferred: The settings that the definition left to the cluster, which sets this. If you
            change a job that you have read and store it, those that you left alone are inferred
            again.
        has_earlier_defaults: The job has the defaults of an earlier release. It keeps them
            when you store it with this still set.
        outdated_defaults: Output only. With `has_earlier_defaults`, the keys whose values change
            if a definition without them replaces this one.
        undone_count, quiet_undone_count: Output only. How many items of `list_undone` need
            attention, and how many are quiet. Stuck runs are not counted.
        hidden_undone_count: Output only. The items that `undone_count` leaves out because only
            admins may see them, as they are from before the namespace lost its grant.
        params: The values that an operator may set when triggering the job, at most 32.
        parts: Splits each run into children: a number up to 10,000, or up to 1,000 names.
            With `["_list"]`, each run lists its own parts.
        min_parts: With listed parts, the fewest names that a list must have. A shorter list fails
            the listing's attempt, and starts no part. The default is 1; 0 accepts an empty list.
        each_host: Runs a child on every host of the queue, or on those that have these labels.
        max_parallel: The most children of the job that run at once. 0 for no limit.
        tolerate: How many children of a run may fail while the run succeeds.
        stop_on_failure: Start no more children of a run once more than `tolerate` have failed.
            Running attempts finish, and the other children are cancelled.
        host_wait: How long a child waits for an absent host. Default: 10 minutes.
        held: Output only. Its pause also keeps waiting runs from starting.
        holds_triggers: Output only. Its pause also stops triggers for now. A pause with `held`
            lacks this only if it was made by an earlier release, or through gRPC without
            `hold_triggers`.
        resume_time: Output only. When its pause ends by itself.
        silent: Output only. Its pause is silent; see `pause_job`.
        due_allowance: Output only. The job is blocked once it has had due work for this long
            without a success or a dead letter. Only `get_job` sets it.
        run_allowance: Output only. The same for one unfinished run or part, without its backoffs.
        late_error_run: Output only. A recent success that has `AttemptDetails.late_error`. Only
            `get_job` sets it.
        idle_allowance: Output only. The same for due work while none of the job's attempts runs.
        catchup_run_count: Output only. The number of runs for `catchup_count`, which is lower if a
            run would cover several occurrences.
        held_run_count, catchup_count: Output only. The waiting runs, and the occurrences from
            the pause, that a resume would start. `get_job` sets them.
        skipped_run_count, skipped_timer_count: Output only. The waiting runs that `resume_job`
            cancelled with `skip`, and how many of them were timers. The first is None if unknown.
        held_for_restore: Output only. `restore_job` has paused it, in place of its own pause.
        held_for_removal: Output only. A deploy removed it, and its waiting runs cannot start.
        retired: Output only. A deploy removed it, and the cluster deletes it once its work is done.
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
    problems: tuple[Problem, ...] = field(default=(), compare=False)
    warnings: tuple[str, ...] = field(default=(), compare=False)
    uid: int = 0
    etag: int = 0
    paused: bool = False
    pause_note: str = ""
    next_fire_time: datetime | None = None
    create_time: datetime | None = None
    update_time: datetime | None = None
    mark_time: datetime | None = None
    active_run_count: int = 0
    deferred_run_count: int = 0
    next_deferred_time: datetime | None = None
    only_deferred: bool = False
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
    skipped_run_count: int | None = field(default=None, compare=False, repr=False)
    skipped_timer_count: int = field(default=0, compare=False, repr=False)
    holds_triggers: bool = field(default=False, compare=False, repr=False)
    held_for_restore: bool = field(default=False, compare=False, repr=False)
    held_for_removal: bool = field(default=False, compare=False, repr=False)
    retired: bool = field(default=False, compare=False, repr=False)
    catchup_count: int = 0
    catchup_run_count: int = 0
    due_allowance: timedelta | None = field(default=None, compare=False)
    run_allowance: timedelta | None = field(default=None, compare=False)
    idle_allowance: timedelta | None = field(default=None, compare=False)
    late_error_run: str = field(default="", compare=False)
    silent: bool = False
    needs: Sequence[Need | str] = ()
    needs_timeout: timedelta | None = None
    params: Sequence[Param] = ()
    parts: int | Sequence[str] = 0
    each_host: bool | Mapping[str, str] = False
    max_parallel: int = 0
    tolerate: int = 0
    host_wait: timedelta | None = None
    stop_on_failure: bool = False
    paused_by: PauseCause | None = None
    skipped_from_time: datetime | None = None
    skipped_to_time: datetime | None = None
    fixed_delay: timedelta | None = None
    hold_key: bool | None = None
    latest_only: bool | None = None
    day_zone: str = ""
    effective_latest_only: bool | None = field(default=None, compare=False)
    inferred: tuple[InferredSetting, ...] = field(default=(), compare=False)
    has_earlier_defaults: bool = field(default=False, compare=False)
    outdated_defaults: tuple[str, ...] = field(default=(), compare=False)
    undone_count: int = 0
    quiet_undone_count: int = 0
    hidden_undone_count: int = 0
    min_parts: int | None = None
    rate: str = ""

    def __post_init__(self) -> None:
        # Policies may be given as strings. An unknown name raises ValueError.
        object.__setattr__(self, "overlap_policy", OverlapPolicy(self.overlap_policy))
        object.__setattr__(self, "misfire_policy", MisfirePolicy(self.misfire_policy))
        object.__setattr__(self, "on_excluded", OnExcluded(self.on_excluded))
        after = tuple(After(each) if isinstance(each, str) else each for each in items(self.after))
        object.__setattr__(self, "after", after)
        parts: object = self.parts
        if parts == {"listed": True}:  # as in a job file
            object.__setattr__(self, "parts", _parts.LISTED)
        elif not isinstance(self.parts, int):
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

    @property
    def is_listed(self) -> bool:
        """Whether each run lists its own parts."""
        return self.parts == _parts.LISTED

    @staticmethod
    def json(**arguments: Any) -> bytes:
        """Encodes a handler's keyword arguments as a payload.

        Dates, times, `Decimal`, `UUID`, enums, sets, dataclasses and pydantic models take their
        usual JSON form. For a function that is declared with `Worker.job`, use its `payload`
        method, which also checks that each value arrives unchanged.

        Raises:
            TypeError: A value cannot be encoded as JSON, or is a secret such as a `SecretStr`.
            ValueError: A number is NaN or infinite.

        Example:
            >>> Job.json(region="eu")
            b'{"region": "eu"}'
        """
        return _values.encode_arguments(arguments)


@dataclass(frozen=True, kw_only=True)
class Applied:
    """The result of `Client.apply_job` or `Client.update_job`.

    Attributes:
        job: The stored job.
        created: The job did not exist before.
        changed: False if the stored definition was identical.
        differences: The old and new value of each field that changed. Only `update_job` sets it.
        outlook: Whether and when the job runs next. None if the cluster cannot say.
        returned: The job is created, and the cluster remembers a deleted job of this name.
    """

    job: Job
    created: bool
    changed: bool
    differences: Mapping[str, tuple[Any, Any]] = field(default_factory=dict)
    outlook: Outlook | None = field(default=None, compare=False)
    returned: bool = field(default=False, compare=False)


def before_edit(job: Job, keys: Collection[str]) -> Job:
    """Prepares a stored job for an edit that names these keys, so that they become its own."""
    return replace(job, inferred=tuple(each for each in job.inferred if each.setting not in keys))


def with_overlap_for_needs(job: Job) -> Job:
    """For an edit that names no overlap policy: adding `needs` replaces the usual default."""
    is_inferred = any(each.setting == "overlap" for each in job.inferred)
    if job.needs and job.overlap_policy is OverlapPolicy.QUEUE_ONE and not is_inferred:
        return replace(job, overlap_policy=OverlapPolicy.QUEUE_ALL)
    return job


publish(__name__)
