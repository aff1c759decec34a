"""The core's records of a job: its definition, and which of its nominal times are decided."""

import enum
from typing import Annotated

from msgspec.structs import replace

from tocsin_node.core.compat import Since
from tocsin_node.core.model.base import DAY_MS, Record
from tocsin_node.core.model.features import (
    After,
    AlertState,
    FanOut,
    Moves,
    Need,
    Notify,
    OnExcluded,
    Param,
)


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
    PER_KEY = "per_key"  # needs schema 9; see rules/by_request/turns.py
    IN_ORDER = "in_order"  # needs schema 12; see rules/policies/order.py


# The policies that let a job have several active runs.
CONCURRENT = Overlap.ALLOW, Overlap.PER_KEY, Overlap.IN_ORDER


class Misfire(enum.StrEnum):
    """How to handle occurrences that are noticed more than the grace period after they were due."""

    LATEST = "latest"
    ALL = "all"
    SKIP = "skip"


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
    moves: Annotated[Moves | None, Since(13)] = None  # the same in each schedule of a job

    def as_written(self) -> Schedule:
        """The schedule as its author wrote it, without the fields that the cluster maintains."""
        if not self.rules and self.moves is None:
            return self
        return replace(self, rules="", decided_s=(), late_s=(), mark_s=0, decided_by="", moves=None)


class RetryPolicy(Record, frozen=True):
    max_attempts: int = 3
    initial_backoff_ms: int = 10_000
    multiplier_permille: int = 2_000  # an integer, so that replicas agree
    max_backoff_ms: int = 3_600_000
    non_retryable_errors: tuple[str, ...] = ()


class Inferred(Record, frozen=True):
    """A setting that a definition left to the cluster; see admission/inference.py."""

    setting: str  # its key in a job file
    reason: str = ""  # a key of `inference.REASONS`; empty if the cluster's default applies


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
    concurrency_key: str = ""  # shared by jobs of one namespace; see store/counters.py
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
    fixed_delay_ms: Annotated[int, Since(9)] = 0  # see rules/definitions/chains.py; 0: none
    latest_only: Annotated[bool | None, Since(12)] = None  # None: see rules/undone_work/undone.py
    # Sorted. None if the job has the defaults from before schema 13, which did not record these.
    inferred: Annotated[tuple[Inferred, ...] | None, Since(13)] = None
    hold_key: Annotated[bool | None, Since(13)] = None  # see rules/by_request/held_keys.py
    day_zone: Annotated[str, Since(14)] = ""  # the zone of its days, if no cron schedule has one
    merges_days: Annotated[bool, Since(14)] = False  # see rules/policies/same_day.py
    rate: Annotated[str, Since(14)] = ""  # as written; no rule reads it, only the leader

    def infers(self, setting: str) -> bool:
        return any(each.setting == setting for each in self.inferred or ())

    @property
    def needs_every_time(self) -> bool:
        """Whether the definition shows that one run cannot do the work of several times."""
        if self.latest_only is not None:
            return not self.latest_only
        # `needs` implies `queue_all`, but a slow follower of a frequent job must still merge.
        queues_all = self.overlap in (Overlap.QUEUE_ALL, Overlap.IN_ORDER) and not self.needs
        runs_all = queues_all or self.misfire is Misfire.ALL
        return runs_all or self.is_listed or self.infers("latest_only")

    @property
    def max_parallel(self) -> int:
        return 0 if self.fan_out is None else self.fan_out.max_parallel

    @property
    def written_schedules(self) -> tuple[Schedule, ...]:
        return tuple(schedule.as_written() for schedule in self.schedules)

    @property
    def moves(self) -> Moves | None:
        return self.schedules[0].moves if self.schedules else None

    @property
    def is_each_host(self) -> bool:
        return self.fan_out is not None and not self.fan_out.count

    @property
    def is_listed(self) -> bool:
        return self.fan_out is not None and self.fan_out.is_listed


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
    due_time_ms: int | None = None  # `next_time_ms` plus jitter; also None if `has_backlog`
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
        return replace(self.template, payload=self.payload)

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
    def has_backlog(self) -> bool:
        """Whether the times after the mark wait for room; see rules/policies/backlog.py."""
        return self.due_time_ms is None and self.next_time_ms is not None

    @property
    def used_up(self) -> bool:
        """Whether `max_runs` allows no further run."""
        return 0 < self.template.max_runs <= self.run_count

    @property
    def finished(self) -> bool:
        """Whether the job has schedules or a fixed delay, but no further time."""
        if self.template.fixed_delay_ms:
            return self.used_up
        return bool(self.template.schedules) and self.next_time_ms is None


class Outcome(enum.StrEnum):
    """The outcome of a nominal time in the ledger."""

    RUN = "RUN"
    COALESCED = "COALESCED"
    SKIPPED = "SKIPPED"
    MISSED = "MISSED"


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


class Span(Record, frozen=True):
    """The interval (from_ms, until_ms] of nominal times that one version of a job decided."""

    version: int
    from_ms: int
    until_ms: int
