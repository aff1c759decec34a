"""Runs and their attempts."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

from tocsin._base_errors import ResultUnavailable
from tocsin.types._enums import (
    AttemptOutcome,
    RunCause,
    RunState,
)
from tocsin.types._jobs import Event
from tocsin.types._public import publish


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
        signalled_by: For an attempt that succeeded after it was asked to stop, the cause: `drain`,
            `timeout`, `cancellation` or `lost lease`.
        result_error: For an attempt that succeeded without a result, why the handler's return
            value could not be stored.
        late_error: The stack of an uncaught error that came after a JavaScript handler's success.
    """

    output: str = ""
    output_truncated_bytes: int = 0
    traceback: str = ""
    process: ProcessExit | None = None
    signalled_by: str = ""
    result_error: str = ""
    late_error: str = ""


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """One try of a run, by one worker, under one lease.

    Attributes:
        number: Counts from 1. A number is reused after a release.
        worker_id: The worker that had the lease.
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
        count: The number of children. 0 for an `each_host` run that has yet to select its hosts,
            and after an empty list of parts.
        succeeded_count: Those that have succeeded, also before a retry.
        failed_count: Those that have failed.
        cancelled_count: Those that were cancelled, or skipped by the overlap policy.
        failed: The first 10 parts or hosts that failed.
        error: The error of the first of those whose run is still kept. A viewer gets only its kind.
        start_time: When the parent started, or started again after a retry.
        listing: The run lists its own parts, and has no list yet. The other attributes then
            describe its only child, `_list`.
        unfinished: Up to 10 parts or hosts that have not ended: those that have run longest, then
            those that wait. Only `get_run` sets it.
        cancelled: The first 10 that were cancelled and are still kept. Only `get_run` sets it.
        dismissed_count: Those that a person has dismissed. They count as tolerated.
        retried_count: Those that succeeded only in a later attempt, or in a retry of the run.
    """

    count: int
    succeeded_count: int
    failed_count: int
    cancelled_count: int
    failed: tuple[str, ...] = field(default=(), compare=False)
    error: AttemptError | None = field(default=None, compare=False)
    start_time: datetime | None = field(default=None, compare=False)
    listing: bool = False
    unfinished: tuple[str, ...] = field(default=(), compare=False)
    cancelled: tuple[str, ...] = field(default=(), compare=False)
    dismissed_count: int = 0
    retried_count: int = field(default=0, compare=False)


@dataclass(frozen=True, kw_only=True)
class DismissalRecord:
    """Who has dismissed some work of a job, when and why.

    Attributes:
        time: When.
        author: The person's or token's name. Empty without access control.
        note: The note that they gave.
        part: The part or host, if only that was dismissed.
        runs: Up to 20 runs. Empty if a period was dismissed.
        from_time, to_time: That period. It may have no start.
    """

    time: datetime
    author: str = ""
    note: str = ""
    part: str = ""
    runs: tuple[str, ...] = ()
    from_time: datetime | None = None
    to_time: datetime | None = None


@dataclass(frozen=True, kw_only=True)
class Run:
    """One execution of a job, made of one or more attempts.

    Attributes:
        name: `namespace/job/run`.
        idempotency_key: The same for all attempts, and for another run only if a handler has
            repeated its trigger. A key that a handler derived is empty for a mere viewer.
        repeats: An earlier run with the same idempotency key. None if none is known: only `get_run`
            and `get_by_key` look for one, and may not find it.
        state: The state when the run was read.
        state_reason: Why it failed, was cancelled or is still waiting.
        cause: Why it was created.
        nominal_time: The instant that the schedule names. None for a triggered run. A run that
            `Job.after` started has the nominal time and the covered times of its upstream run.
        due_time: The nominal time plus jitter, or the time that the trigger asked for.
        attempts: Oldest first. Only the newest 20 finished attempts are kept.
        progress: The handler's last reported progress, 0 to 1.
        result: What the handler returned. See `result_json`. Empty if there is a `result_error`.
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
        priority: The priority that its trigger gave, or else its job's. Its namespace's cap applies
            if that is lower.
        create_time: When it was created.
        end_time: When it reached a final state. None until then.
        revision: The log index of the last entry that changed it.
        attempt_count: The number of attempts used so far.
        max_attempts: Its attempt limit: the job's, plus one for each uncounted drain so far.
        awaits_needs: It is pending because it waits for `Job.needs`.
        outdated: It has not succeeded, and an edit has since changed what its job's runs do.
        deferred: It was triggered for a later time, which has not come yet. Set by `get_run` and
            `list_runs`.
        blocked_by: If it waits for its needs, or failed for them, the failed or cancelled run that
            is the root cause. Only `get_run` sets it, and only if the caller may view that run.
        parent: For a child, the name of its parent; otherwise empty.
        part: For a child, which one it is.
        host: For a child of an `each_host` job, its host.
        children: For a parent, how its children have ended so far. List them with the filter
            `parent=NAME`.
        only: For a partial run, the parts or hosts that its trigger chose.
        erased: It is older than `limits.run_retention`, so its input and output were erased.
        shortened: A batch's answer was too large for its parameters, attempts and result.
            `get_run` returns them.
        repeated: A trigger found that its `request_id` had already created this run, and changed
            nothing. Check `state`, because the run may have ended.
        key: The key that its trigger gave. Empty for a viewer.
        superseded: A later trigger with the same key has created another run.
        key_cancelled: It is its key's newest run, and `cancel_by_key` was called for that key.
        replaced: A trigger found this waiting run under its key, and replaced its time and input.
        kept: A trigger with `keep_existing` or `keep_unfinished` left this run's input unchanged.
        overtakes_retry: A trigger found that an earlier run of its key waits for a retry, and may
            execute after this one. The client also logs a warning.
        held: A trigger found that the job is paused, so this run waits for the resume.
        left_out_parts: The parts that a trigger leaves out, because they were dismissed for its
            day. To run one, name it in `only`.
        archived: It is no longer in memory, and was read from the archive. It cannot be retried.
        before_restore: It is archived, and ended in the cluster whose backup was restored.
        uncounted_drains_left: How many more attempts a drain may stop without counting.
        refused_report_count: The number of worker reports that arrived after their lease had ended.
        upstream: The run that started it through `Job.after`, or empty.
        event: The event that it delivers, if its job is a subscription.
        checkpoint_size: The size in bytes of the checkpoint saved for the next attempt.
        hand_retry_count: The number of times that `retry_runs` has restarted it.
        start_deadline_time: It is cancelled if it is not assigned to a worker by this time. None
            without a deadline, or once it was assigned. It applies again if workers release the
            run four times and never start it.
        output_dropped: Its result or last error message was dropped to stay within
            `limits.total_outputs`.
        params: The final values of its job's parameters, as text. Empty for a viewer.
        payload: What its handler receives. Only `get_run` and exports set it, not for a viewer.
        snoozed: It is in RETRY_WAIT because its handler snoozed.
        snooze_count: How often it has snoozed since it was created or retried manually.
        first_snooze_time: When the first of those snoozes began, or None.
        dismissed: A person has dismissed it, so only `retry_runs` with `even_if_dismissed` starts
            it again.
        dismissals: Who dismissed it or some of its parts, while the job keeps those records.
        undone: Its work is on the list of undone work, not counting that it may be stuck. Only
            `get_run` sets it, and `list_runs` for failed and cancelled parts.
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
    only: tuple[str, ...] = ()
    blocked_by: str = field(default="", compare=False)
    outdated: bool = field(default=False, compare=False)
    deferred: bool = field(default=False, compare=False)
    erased: bool = False
    repeated: bool = field(default=False, compare=False)
    key: str = ""
    superseded: bool = field(default=False, compare=False)
    key_cancelled: bool = field(default=False, compare=False, repr=False)
    replaced: bool = field(default=False, compare=False)
    kept: bool = field(default=False, compare=False)
    overtakes_retry: bool = field(default=False, compare=False, repr=False)
    held: bool = field(default=False, compare=False, repr=False)
    left_out_parts: tuple[str, ...] = field(default=(), compare=False, repr=False)
    archived: bool = field(default=False, compare=False)
    before_restore: bool = field(default=False, compare=False)
    shortened: bool = field(default=False, compare=False, repr=False)
    snoozed: bool = field(default=False, repr=False)
    snooze_count: int = field(default=0, repr=False)
    first_snooze_time: datetime | None = field(default=None, repr=False)
    dismissed: bool = field(default=False, compare=False, repr=False)
    dismissals: tuple[DismissalRecord, ...] = field(default=(), compare=False, repr=False)
    undone: bool = field(default=False, compare=False, repr=False)
    priority: int | None = field(default=None, repr=False)
    repeats: str | None = field(default=None, compare=False, repr=False)

    @property
    def job(self) -> str:
        """The job's name, `namespace/job`."""
        return self.name.rpartition("/")[0]

    @property
    def result_error(self) -> str:
        """Why the result of a successful run is not stored, or empty."""
        if self.state is not RunState.SUCCEEDED or self.result or not self.attempts:
            return ""
        if self.output_dropped and self.erased:
            return "it was erased after limits.run_retention"
        if self.output_dropped:
            return "it was dropped to stay within limits.total_outputs"
        details = self.attempts[-1].details
        return details.result_error if details else ""

    @property
    def result_json(self) -> Any:
        """The result decoded from JSON, or None if there is no result.

        Raises:
            ResultUnavailable: The run succeeded, but has a `result_error`.
            ValueError: The result is not JSON.
        """
        if reason := self.result_error:
            raise ResultUnavailable(f"{self.name} succeeded, but its result is missing: {reason}")
        return json.loads(self.result) if self.result else None


@dataclass(frozen=True, kw_only=True)
class RunChanges:
    """One batch of changes from `Client.watch_runs`.

    Attributes:
        revision: Pass this as `from_revision` to resume the watch without missing a change.
        runs: The current state of each changed run.
        caught_up: Every run that existed when the watch started has been sent.
        leaderless: The watched node knows of no leader, so no run can change. This is reported
            once, and applies until the next batch.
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


publish(__name__)
