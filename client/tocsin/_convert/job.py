"""Converts between the messages of job.proto and the public types."""

from __future__ import annotations

import functools
import operator
from collections.abc import Iterable
from datetime import timedelta
from typing import Any

from google.protobuf.duration_pb2 import Duration

from tocsin._convert.common import (
    from_duration,
    from_enum,
    from_timestamp,
    optional_duration,
    optional_time,
    timestamp,
    to_enum,
    wire_duration,
)
from tocsin._convert.needs import from_need, to_need
from tocsin._convert.params import from_param, to_param
from tocsin._convert.reader import read, read_optional
from tocsin._convert.run import status_reason
from tocsin._items import items
from tocsin.calendar import OnExcluded
from tocsin.diagnostics import Outlook, Problem
from tocsin.schedule import At, Cron, DstFold, DstGap, Every, Schedule
from tocsin.types import (
    After,
    Applied,
    EventKind,
    InferredSetting,
    Job,
    JobAlert,
    JobChange,
    JobResult,
    MisfirePolicy,
    Notify,
    OverlapPolicy,
    PauseCause,
    RetryPolicy,
    RunState,
)
from tocsin.v1 import job_pb2, queue_pb2, run_pb2

DEFAULT_NAMESPACE = "default"  # for names without a namespace
DEFINITIONS_KEPT = 4_096  # in each cache of encoded definitions

# The hashable fields that many jobs share. Their encoding is cached.
_COMMON = (
    *("queue", "handler", "after", "content_type", "overlap_policy", "misfire_policy"),
    *("catchup_limit", "max_runs", "keep_runs", "max_concurrent_runs", "concurrency_key"),
    *("max_concurrent_per_key", "on_excluded", "priority", "attempt_timeout", "lease_duration"),
    *("misfire_grace", "jitter", "must_succeed_within", "start_deadline", "description"),
    *("uncounted_drains", "finish_within", "pause_after_failures", "start_paused"),
    *("needs", "needs_timeout", "fixed_delay", "latest_only", "hold_key"),
    *("max_parallel", "tolerate", "host_wait", "stop_on_failure", "min_parts"),
)
_common = operator.attrgetter(*_COMMON)


def to_job(job: Job) -> job_pb2.Job:
    """Encodes a job with its etag, but without the other fields that the cluster sets."""
    message = job_pb2.Job()
    _write_definition(job, message)
    message.name = job.name
    message.payload = to_payload(job.payload)
    return message


def definition_of(job: Job) -> bytes:
    """Serializes a job without its name and payload. Equal definitions give equal bytes."""
    if (
        job.etag
        or job.labels
        or job.exclusions
        or job.notify
        or job.params
        or job.parts != 0
        or job.each_host
        or job.retry_policy
        or job.payload_hidden
        or job.inferred
        or job.has_earlier_defaults
    ):
        message = job_pb2.Job()
        _write_definition(job, message)
        return message.SerializeToString(deterministic=True)
    return _definition(tuple(job.schedules), _common(job))


def _write_definition(job: Job, message: job_pb2.Job) -> None:
    message.MergeFromString(_definition(tuple(job.schedules), _common(job)))
    if job.etag:
        message.etag = job.etag
    if job.payload_hidden and not job.payload:
        message.payload_hidden = True  # so that the cluster rejects it
    for each in job.inferred:
        message.inferred.add(setting=each.setting, value=each.value)
    if job.has_earlier_defaults:
        message.has_earlier_defaults = True
    if job.labels:
        message.labels.update(job.labels)
    if job.params:
        message.params.extend(map(to_param, job.params))
    if job.exclusions:
        message.exclusions.extend(items(job.exclusions))
    if job.notify is not None:
        message.notify.SetInParent()
        message.notify.jobs.extend(job.notify.jobs)
        for kind in job.notify.events:
            message.notify.events.append(to_enum(run_pb2.EventKind, EventKind(kind)))
        message.notify.all_namespaces = job.notify.all_namespaces
        message.notify.only_with_output = job.notify.only_with_output
        message.notify.include_output = job.notify.include_output
        message.notify.labels.update(job.notify.labels)
        message.notify.include_labels = job.notify.include_labels
        message.notify.after_failures = job.notify.after_failures
        if job.notify.summary is not None:
            message.notify.summary.CopyFrom(wire_duration(job.notify.summary))
    if not isinstance(job.parts, int):
        message.parts.CopyFrom(job_pb2.Parts(names=job.parts))
    elif job.parts:
        message.parts.count = job.parts
    if job.each_host:
        labels = {} if job.each_host is True else job.each_host
        message.each_host.CopyFrom(job_pb2.HostSelector(labels=labels))
    if job.retry_policy is not None:
        message.retry_policy.CopyFrom(_to_retry_policy(job.retry_policy))


@functools.lru_cache(maxsize=DEFINITIONS_KEPT)
def _definition(schedules: tuple[Schedule, ...], common: tuple[Any, ...]) -> bytes:
    """Serializes schedules and the values of `_COMMON`, which most of a program's jobs share."""
    message = job_pb2.Job.FromString(_schedules(schedules) + _policies(common[2:]))
    for name, value in zip(_COMMON, common[:2], strict=False):
        if value is not None:
            _set(message, name, value)
    return message.SerializeToString(deterministic=True)


@functools.lru_cache(maxsize=DEFINITIONS_KEPT)
def _schedules(schedules: tuple[Schedule, ...]) -> bytes:
    return job_pb2.Job(schedules=[to_schedule(each) for each in schedules]).SerializeToString()


@functools.lru_cache(maxsize=DEFINITIONS_KEPT)
def _policies(policies: tuple[Any, ...]) -> bytes:
    """The fields of `_COMMON` after queue and handler, which even dissimilar jobs tend to share."""
    values = dict(zip(_COMMON[2:], policies, strict=True))
    message = job_pb2.Job(
        after=[_to_after(after) for after in values.pop("after")],
        needs=map(to_need, values.pop("needs")),
        overlap_policy=to_enum(job_pb2.OverlapPolicy, values.pop("overlap_policy")),
        misfire_policy=to_enum(job_pb2.MisfirePolicy, values.pop("misfire_policy")),
        on_excluded=to_on_excluded(values.pop("on_excluded")),
    )
    for name, value in values.items():
        if isinstance(value, timedelta):
            getattr(message, name).CopyFrom(wire_duration(value))
        elif value is not None:
            _set(message, name, value)
    return message.SerializeToString(deterministic=True)


def _set(message: job_pb2.Job, name: str, value: object) -> None:
    """Sets a scalar field. Raises a TypeError that names the field if the type is wrong."""
    try:
        setattr(message, name, value)
    except AttributeError, TypeError:  # which of them depends on the release of protobuf
        kind = getattr(message, name)
        wanted = "a timedelta" if isinstance(kind, Duration) else type(kind).__name__
        raise TypeError(f"{name}: got {value!r}, expected {wanted}") from None


def _to_after(after: After | str) -> job_pb2.After:
    assert isinstance(after, After), "Job converts enum names to enum values"
    return job_pb2.After(job=after.job, condition=to_enum(job_pb2.AfterCondition, after.condition))


def from_job(message: job_pb2.Job) -> Job:
    return Job(
        name=message.name,
        handler=message.handler,
        schedules=tuple(from_schedule(schedule) for schedule in message.schedules),
        after=tuple(read(After, each) for each in message.after),
        needs=tuple(map(from_need, message.needs)),
        needs_timeout=optional_duration(message, "needs_timeout"),
        queue=message.queue,
        payload=message.payload,
        content_type=message.content_type,
        retry_policy=read_optional(RetryPolicy, message, "retry_policy"),
        attempt_timeout=optional_duration(message, "attempt_timeout"),
        lease_duration=optional_duration(message, "lease_duration"),
        priority=message.priority if message.HasField("priority") else None,
        overlap_policy=from_enum(job_pb2.OverlapPolicy, message.overlap_policy, OverlapPolicy),
        misfire_policy=from_enum(job_pb2.MisfirePolicy, message.misfire_policy, MisfirePolicy),
        misfire_grace=optional_duration(message, "misfire_grace"),
        catchup_limit=message.catchup_limit,
        labels=dict(message.labels),
        must_succeed_within=optional_duration(message, "must_succeed_within") or None,
        last_success_time=optional_time(message, "last_success_time"),
        alert=read_optional(JobAlert, message, "alert"),
        jitter=optional_duration(message, "jitter"),
        uid=message.uid,
        etag=message.etag,
        paused=message.paused,
        pause_note=message.pause_note,
        paused_by=_pause_cause(message),
        skipped_from_time=optional_time(message, "skipped_from_time"),
        skipped_to_time=optional_time(message, "skipped_to_time"),
        next_fire_time=optional_time(message, "next_fire_time"),
        create_time=optional_time(message, "create_time"),
        update_time=optional_time(message, "update_time"),
        mark_time=optional_time(message, "mark_time"),
        active_run_count=message.active_run_count,
        deferred_run_count=message.deferred_run_count,
        next_deferred_time=optional_time(message, "next_deferred_time"),
        max_runs=message.max_runs,
        keep_runs=message.keep_runs,
        uncounted_drains=message.uncounted_drains,
        finish_within=optional_duration(message, "finish_within") or None,
        fixed_delay=optional_duration(message, "fixed_delay") or None,
        pause_after_failures=message.pause_after_failures,
        start_paused=message.start_paused,
        hold_key=message.hold_key if message.HasField("hold_key") else None,
        latest_only=message.latest_only if message.HasField("latest_only") else None,
        effective_latest_only=message.effective_latest_only
        if message.HasField("effective_latest_only")
        else None,
        inferred=tuple(read(InferredSetting, each) for each in message.inferred),
        has_earlier_defaults=message.has_earlier_defaults,
        outdated_defaults=tuple(message.outdated_defaults),
        undone_count=message.undone_count,
        quiet_undone_count=message.quiet_undone_count,
        hidden_undone_count=message.hidden_undone_count,
        params=tuple(map(from_param, message.params)),
        parts=tuple(message.parts.names) or message.parts.count,
        each_host=dict(message.each_host.labels) or message.HasField("each_host"),
        max_parallel=message.max_parallel,
        min_parts=message.min_parts if message.HasField("min_parts") else None,
        tolerate=message.tolerate,
        stop_on_failure=message.stop_on_failure,
        host_wait=optional_duration(message, "host_wait") or None,
        held=message.held,
        resume_time=optional_time(message, "resume_time"),
        silent=message.silent,
        held_run_count=message.held_run_count,
        skipped_run_count=(
            message.skipped_run_count if message.HasField("skipped_run_count") else None
        ),
        skipped_timer_count=message.skipped_timer_count,
        held_for_restore=message.held_for_restore,
        held_for_removal=message.held_for_removal,
        retired=message.retired,
        catchup_count=message.catchup_count,
        due_allowance=optional_duration(message, "due_allowance"),
        run_allowance=optional_duration(message, "run_allowance"),
        idle_allowance=optional_duration(message, "idle_allowance"),
        late_error_run=message.late_error_run,
        catchup_run_count=message.catchup_run_count,
        warnings=tuple(message.warnings),
        finished=message.finished,
        occurrence_run_count=message.occurrence_run_count,
        start_deadline=optional_duration(message, "start_deadline"),
        max_concurrent_runs=message.max_concurrent_runs,
        concurrency_key=message.concurrency_key,
        max_concurrent_per_key=message.max_concurrent_per_key,
        notify=read_optional(Notify, message, "notify"),
        dropped_event_count=message.dropped_event_count,
        last_dropped_event_time=optional_time(message, "last_dropped_event_time"),
        dead_letter_count=message.dead_letter_count,
        waits_for=message.waits_for,
        only_deferred=message.only_deferred,
        problems=tuple(read(Problem, each) for each in message.problems),
        exclusions=tuple(message.exclusions),
        on_excluded=from_enum(job_pb2.OnExcluded, message.on_excluded, OnExcluded),
        exclusion_note=message.exclusion_note,
        description=message.description,
        last_run=message.last_run,
        last_run_state=from_enum(run_pb2.RunState, message.last_run_state, RunState)
        if message.last_run
        else None,
        last_run_time=optional_time(message, "last_run_time"),
        payload_hidden=message.payload_hidden,
    )


def to_on_excluded(value: OnExcluded) -> Any:
    return to_enum(job_pb2.OnExcluded, value)


def to_payload(payload: bytes) -> bytes:
    """Returns the payload. Raises TypeError, with advice, if it is not bytes."""
    if not isinstance(payload, bytes):
        raise TypeError(
            f"payload: got {type(payload).__name__}, expected bytes; use Job.json(region='eu') to "
            "encode keyword arguments"
        )
    return payload


def to_schedule(schedule: Schedule) -> job_pb2.Schedule:
    if not isinstance(schedule, Schedule):
        raise TypeError(
            f"schedule: got {schedule!r}, expected Cron(...), Every(...) or At(...)"
            "; for text, use cron=, every= or at="
        )
    message = job_pb2.Schedule()
    if isinstance(schedule, At):
        message.at.CopyFrom(timestamp(schedule.time))
        return message
    if isinstance(schedule, Every):
        message.every.CopyFrom(wire_duration(schedule.interval))
    else:
        message.cron = schedule.expr
        message.time_zone = schedule.time_zone
        message.dst_gap = to_enum(job_pb2.DstGap, schedule.dst_gap)
        message.dst_fold = to_enum(job_pb2.DstFold, schedule.dst_fold)
    if schedule.start_time is not None:
        message.start_time.CopyFrom(timestamp(schedule.start_time))
    if schedule.end_time is not None:
        message.end_time.CopyFrom(timestamp(schedule.end_time))
    return message


def from_schedule(message: job_pb2.Schedule) -> Schedule:
    """Raises ValueError for a kind of schedule that is newer than this library."""
    kind = message.WhichOneof("kind")
    if kind == "at":
        return At(from_timestamp(message.at))
    start_time = optional_time(message, "start_time")
    end_time = optional_time(message, "end_time")
    if kind == "every":
        return Every(from_duration(message.every), start_time=start_time, end_time=end_time)
    if kind == "cron":
        return Cron(
            message.cron,
            time_zone=message.time_zone or "UTC",
            dst_gap=from_enum(job_pb2.DstGap, message.dst_gap, DstGap),
            dst_fold=from_enum(job_pb2.DstFold, message.dst_fold, DstFold),
            start_time=start_time,
            end_time=end_time,
        )
    raise ValueError(
        "this version of tocsin does not support this kind of schedule; upgrade tocsin"
    )


def _to_retry_policy(policy: RetryPolicy) -> job_pb2.RetryPolicy:
    if not isinstance(policy, RetryPolicy):
        raise TypeError(f"retry_policy: got {type(policy).__name__}, expected a RetryPolicy")
    message = job_pb2.RetryPolicy(
        max_attempts=policy.max_attempts,
        backoff_multiplier=policy.backoff_multiplier,
        non_retryable_errors=items(policy.non_retryable_errors),
    )
    if policy.initial_backoff is not None:
        message.initial_backoff.CopyFrom(wire_duration(policy.initial_backoff))
    if policy.max_backoff is not None:
        message.max_backoff.CopyFrom(wire_duration(policy.max_backoff))
    return message


def _pause_cause(message: job_pb2.Job) -> PauseCause | None:
    if message.paused_by:
        return from_enum(queue_pb2.PauseCause, message.paused_by, PauseCause)
    return PauseCause.PERSON if message.paused else None  # A past definition has no cause.


def from_update(message: job_pb2.UpdateJobResponse) -> Applied:
    return Applied(
        job=from_job(message.job),
        created=message.created,
        changed=message.changed,
        outlook=read_optional(Outlook, message, "outlook"),
        returned=message.returned,
    )


def from_job_change(message: job_pb2.JobChange) -> JobChange:
    return JobChange(
        kind=message.kind,
        time=from_timestamp(message.time),
        principal=message.principal,
        before=from_job(message.before) if message.HasField("before") else None,
        after=from_job(message.after) if message.HasField("after") else None,
        before_restore=message.before_restore,
    )


def from_job_results(response: job_pb2.ApplyJobsResponse, names: Iterable[str]) -> list[JobResult]:
    """The result for each job of a batch. `names` are the names in the request."""
    if response.all_created:
        full = (name if "/" in name else f"{DEFAULT_NAMESPACE}/{name}" for name in names)
        return [
            JobResult(name=name, reason="", message="", created=True, changed=True) for name in full
        ]
    results = []
    for item in response.results:
        reason = message = ""
        if item.HasField("status"):
            reason, message = status_reason(item.status), item.status.message
        results.append(
            JobResult(
                name=item.name,
                reason=reason,
                message=message,
                created=item.created,
                changed=item.changed,
            )
        )
    return results
