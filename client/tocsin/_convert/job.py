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
from tocsin._convert.needs import from_job_times, from_need, to_need
from tocsin._convert.params import from_param, to_param
from tocsin._convert.run import status_reason
from tocsin._convert.stalls import from_stall
from tocsin._items import items
from tocsin.calendar import OnExcluded
from tocsin.schedule import At, Cron, DstFold, DstGap, Every, Schedule
from tocsin.types import (
    After,
    AfterCondition,
    Applied,
    AuditFault,
    AuditFaultKind,
    Backfill,
    EventKind,
    Explanation,
    ExplanationStep,
    Fire,
    Job,
    JobAlert,
    JobAudit,
    JobResult,
    MisfirePolicy,
    Notify,
    OccurrenceOutcome,
    OccurrenceRange,
    OccurrenceResult,
    OverlapPolicy,
    Preview,
    RetryPolicy,
    RunState,
)
from tocsin.v1 import job_pb2, run_pb2

DEFAULT_NAMESPACE = "default"  # of names without one
DEFINITIONS_KEPT = 4_096  # that were written lately

# What the definitions of many jobs have in common, but for what may be changed after it was given.
_COMMON = (
    *("queue", "handler", "after", "content_type", "overlap_policy", "misfire_policy"),
    *("catchup_limit", "max_runs", "keep_runs", "max_concurrent_runs", "concurrency_key"),
    *("max_concurrent_per_key", "on_excluded", "priority", "attempt_timeout", "lease_duration"),
    *("misfire_grace", "jitter", "must_succeed_within", "start_deadline", "description"),
    *("uncounted_drains", "finish_within", "pause_after_failures", "start_paused"),
    *("needs", "needs_timeout"),
    *("max_parallel", "tolerate", "host_wait"),
)
_common = operator.attrgetter(*_COMMON)


def to_job(job: Job) -> job_pb2.Job:
    """A job for the wire, without the fields that the cluster sets, but with the etag."""
    message = job_pb2.Job()
    _write_definition(job, message)
    message.name = job.name
    message.payload = to_payload(job.payload)
    return message


def definition_of(job: Job) -> bytes:
    """A job on the wire, without its name and its payload: equal bytes for jobs defined alike."""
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
    """A message, written once for all jobs that are alike: those of one program mostly are.

    Args:
        common: values of `_COMMON`.
    """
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
    """Sets a field of a job that is no length; TypeError says which field is of a wrong type."""
    try:
        setattr(message, name, value)
    except (AttributeError, TypeError):  # which of them depends on the release of protobuf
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
        after=tuple(
            After(after.job, from_enum(job_pb2.AfterCondition, after.condition, AfterCondition))
            for after in message.after
        ),
        needs=tuple(map(from_need, message.needs)),
        needs_timeout=optional_duration(message, "needs_timeout"),
        queue=message.queue,
        payload=message.payload,
        content_type=message.content_type,
        retry_policy=(
            _from_retry_policy(message.retry_policy) if message.HasField("retry_policy") else None
        ),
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
        alert=_from_alert(message),
        jitter=optional_duration(message, "jitter"),
        uid=message.uid,
        etag=message.etag,
        paused=message.paused,
        pause_note=message.pause_note,
        next_fire_time=optional_time(message, "next_fire_time"),
        create_time=optional_time(message, "create_time"),
        update_time=optional_time(message, "update_time"),
        mark_time=optional_time(message, "mark_time"),
        active_run_count=message.active_run_count,
        max_runs=message.max_runs,
        keep_runs=message.keep_runs,
        uncounted_drains=message.uncounted_drains,
        finish_within=optional_duration(message, "finish_within") or None,
        pause_after_failures=message.pause_after_failures,
        start_paused=message.start_paused,
        params=tuple(map(from_param, message.params)),
        parts=tuple(message.parts.names) or message.parts.count,
        each_host=dict(message.each_host.labels) or message.HasField("each_host"),
        max_parallel=message.max_parallel,
        tolerate=message.tolerate,
        host_wait=optional_duration(message, "host_wait") or None,
        held=message.held,
        resume_time=optional_time(message, "resume_time"),
        held_run_count=message.held_run_count,
        catchup_count=message.catchup_count,
        finished=message.finished,
        occurrence_run_count=message.occurrence_run_count,
        start_deadline=optional_duration(message, "start_deadline"),
        max_concurrent_runs=message.max_concurrent_runs,
        concurrency_key=message.concurrency_key,
        max_concurrent_per_key=message.max_concurrent_per_key,
        notify=_from_notify(message) if message.HasField("notify") else None,
        dropped_event_count=message.dropped_event_count,
        last_dropped_event_time=optional_time(message, "last_dropped_event_time"),
        dead_letter_count=message.dead_letter_count,
        waits_for=message.waits_for,
        stalls=tuple(map(from_stall, message.stalls)),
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


def _from_notify(message: job_pb2.Job) -> Notify:
    kinds = (from_enum(run_pb2.EventKind, kind, EventKind) for kind in message.notify.events)
    summary = optional_duration(message.notify, "summary")
    return Notify(tuple(kinds), tuple(message.notify.jobs), message.notify.after_failures, summary)


def to_on_excluded(value: OnExcluded) -> Any:
    return to_enum(job_pb2.OnExcluded, value)


def to_payload(payload: bytes) -> bytes:
    """The same; a TypeError that says how it is made tells those who pass arguments."""
    if not isinstance(payload, bytes):
        raise TypeError(
            f"payload: got {type(payload).__name__}, expected bytes; use Job.json(region='eu') to "
            "encode keyword arguments"
        )
    return payload


def to_schedule(schedule: Schedule) -> job_pb2.Schedule:
    if not isinstance(schedule, Schedule):
        raise TypeError(f"schedule: got {schedule!r}, expected Cron(...), Every(...) or At(...)")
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


def _from_alert(message: job_pb2.Job) -> JobAlert | None:
    if not message.HasField("alert"):
        return None
    alert = message.alert
    return JobAlert(
        raise_time=from_timestamp(alert.raise_time),
        log_index=alert.log_index,
        message=alert.message,
    )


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


def _from_retry_policy(message: job_pb2.RetryPolicy) -> RetryPolicy:
    return RetryPolicy(
        max_attempts=message.max_attempts,
        initial_backoff=optional_duration(message, "initial_backoff"),
        backoff_multiplier=message.backoff_multiplier,
        max_backoff=optional_duration(message, "max_backoff"),
        non_retryable_errors=tuple(message.non_retryable_errors),
    )


def from_update(message: job_pb2.UpdateJobResponse) -> Applied:
    return Applied(job=from_job(message.job), created=message.created, changed=message.changed)


def from_job_results(response: job_pb2.ApplyJobsResponse, names: Iterable[str]) -> list[JobResult]:
    """What became of jobs.

    Args:
        names: as they were sent.
    """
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


def from_preview(message: job_pb2.PreviewFireTimesResponse) -> Preview:
    return Preview(
        fires=tuple(
            Fire(
                time=from_timestamp(fire.time),
                local_time=fire.local_time,
                dst_note=fire.dst_note,
                exclusion_note=fire.exclusion_note,
                skipped=fire.skipped,
                moved_to_time=optional_time(fire, "moved_to_time"),
                needs=from_job_times(fire.needs),
            )
            for fire in message.fires
        ),
        descriptions=tuple(message.descriptions),
        warnings=tuple(message.warnings),
    )


def from_range(message: job_pb2.OccurrenceRange) -> OccurrenceRange:
    return OccurrenceRange(
        from_time=from_timestamp(message.from_time),
        to_time=from_timestamp(message.to_time),
        count=message.count,
        outcome=from_enum(job_pb2.OccurrenceOutcome, message.outcome, OccurrenceOutcome),
        run=message.run,
        reason=message.reason,
        job_version=message.job_version,
        log_index=message.log_index,
    )


def from_audit(message: job_pb2.JobAudit) -> JobAudit:
    return JobAudit(
        name=message.name,
        from_time=from_timestamp(message.from_time),
        through_time=from_timestamp(message.through_time),
        occurrence_count=message.occurrence_count,
        fault_count=message.fault_count,
        not_cross_checked=tuple(message.not_cross_checked),
        succeeded_count=message.succeeded_count,
        failed_count=message.failed_count,
        cancelled_count=message.cancelled_count,
        unknown_result_count=message.unknown_result_count,
        unsuccessful=tuple(
            OccurrenceResult(
                time=from_timestamp(each.time),
                result=from_enum(run_pb2.RunState, each.result, RunState),
            )
            for each in message.unsuccessful
        ),
        faults=tuple(
            AuditFault(
                kind=from_enum(job_pb2.AuditFaultKind, fault.kind, AuditFaultKind),
                from_time=from_timestamp(fault.from_time),
                to_time=from_timestamp(fault.to_time),
                count=fault.count,
                message=fault.message,
            )
            for fault in message.faults
        ),
    )


def from_explanation(message: job_pb2.Explanation) -> Explanation:
    return Explanation(
        time=from_timestamp(message.time),
        is_nominal=message.is_nominal,
        outcome=from_enum(job_pb2.OccurrenceOutcome, message.outcome, OccurrenceOutcome),
        run=message.run,
        result=from_enum(run_pb2.RunState, message.result, RunState) if message.result else None,
        run_evicted=message.run_evicted,
        steps=tuple(
            ExplanationStep(
                kind=step.kind,
                text=step.text,
                log_index=step.log_index,
                time=optional_time(step, "time"),
                fencing_token=step.fencing_token,
            )
            for step in message.steps
        ),
    )


def from_backfill(message: job_pb2.Backfill) -> Backfill:
    return Backfill(
        id=message.id,
        job=message.job,
        from_time=optional_time(message, "from_time"),
        to_time=optional_time(message, "to_time"),
        max_concurrent_runs=message.max_concurrent_runs,
        total_count=message.total_count,
        done_count=message.done_count,
        unfinished_count=message.unfinished_count,
        begin_time=optional_time(message, "begin_time"),
        end_time=optional_time(message, "end_time"),
        cancelled=message.cancelled,
        last_time=optional_time(message, "last_time"),
        downstream=from_job_times(message.downstream),
        left_out=tuple(message.left_out),
        failed_count=message.failed_count,
    )
