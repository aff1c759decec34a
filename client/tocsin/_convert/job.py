"""Converts between the messages of job.proto and the public types."""

import functools
import operator
import sys
import typing
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from tocsin._convert.common import (
    from_duration,
    from_enum,
    from_timestamp,
    optional_time,
    timestamp,
    to_enum,
    wire_duration,
)
from tocsin._convert.needs import from_need, to_need
from tocsin._convert.params import from_param, to_param
from tocsin._convert.reader import read, read_optional, value_reader
from tocsin._convert.run import status_reason
from tocsin._items import items
from tocsin.calendar import OnExcluded
from tocsin.diagnostics import Outlook
from tocsin.schedule import At, Cron, DstFold, DstGap, Every, Schedule
from tocsin.types import (
    After,
    Applied,
    EventKind,
    InferredSetting,
    Job,
    JobChange,
    JobResult,
    PauseCause,
    RetryPolicy,
    RunState,
)
from tocsin.v1 import job_pb2, run_pb2

DEFAULT_NAMESPACE = "default"  # for names without a namespace
DEFINITIONS_KEPT = 4_096  # in each cache of converted definitions

# The hashable fields that many jobs share. Their encoding is cached.
_COMMON = (
    *("queue", "handler", "after", "content_type", "overlap_policy", "misfire_policy"),
    *("catchup_limit", "max_runs", "keep_runs", "max_concurrent_runs", "concurrency_key"),
    *("max_concurrent_per_key", "on_excluded", "priority", "attempt_timeout", "lease_duration"),
    *("misfire_grace", "jitter", "must_succeed_within", "start_deadline", "description"),
    *("uncounted_drains", "finish_within", "pause_after_failures", "start_paused"),
    *("needs", "needs_timeout", "fixed_delay", "latest_only", "hold_key", "day_zone"),
    *("max_parallel", "tolerate", "host_wait", "stop_on_failure", "min_parts", "rate"),
)
_common = operator.attrgetter(*_COMMON)
_UNSET = vars(Job(name="", handler=""))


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
    """Reads only the fields that are set, since `Job` has the same default for the others.

    Like `copy.copy`, it skips `Job.__init__`, which would take as long as all the rest. Each value
    must therefore already have the form that `Job.__post_init__` gives it.
    """
    values: dict[str, Any] = _UNSET | {"labels": {}}
    readers = _job_readers()
    for field, value in message.ListFields():
        name, convert = readers[field.number]
        values[name] = value if convert is None else convert(value)
    if message.paused and not message.paused_by:
        values["paused_by"] = PauseCause.PERSON  # A past definition has no cause.
    state = values["last_run_state"] or from_enum(run_pb2.RunState, 0, RunState)
    values["last_run_state"] = state if message.last_run else None
    job = object.__new__(Job)
    object.__setattr__(job, "__dict__", values)
    return job


@functools.cache
def _job_readers() -> dict[int, tuple[str, Callable[[Any], Any] | None]]:
    """By number, each field's name, and its conversion if it needs one."""
    schedule = _cached(job_pb2.Schedule, from_schedule)
    inferred = _cached(job_pb2.InferredSetting, functools.partial(read, InferredSetting))
    irregular: dict[str, Callable[[Any], Any]] = {
        "schedules": lambda value: tuple(map(schedule, value)),
        "inferred": lambda value: tuple(map(inferred, value)),
        "retry_policy": _cached(job_pb2.RetryPolicy, functools.partial(read, RetryPolicy)),
        "needs": lambda value: tuple(map(from_need, value)),
        "params": lambda value: tuple(map(from_param, value)),
        "labels": dict,
        "parts": lambda value: tuple(value.names) or value.count,
        "each_host": lambda value: dict(value.labels) or True,
        **dict.fromkeys(
            ("must_succeed_within", "finish_within", "fixed_delay", "host_wait"),
            lambda value: from_duration(value) or None,
        ),
    }
    hints = typing.get_type_hints(Job)
    return {
        field.number: (sys.intern(name), irregular.get(name) or value_reader(field, hints[name]))
        for name, field in job_pb2.Job.DESCRIPTOR.fields_by_name.items()
    }


def _cached[T](kind: type[Message], convert: Callable[[Any], T]) -> Callable[[Message], T]:
    """Converts equal messages only once. The results must be immutable."""

    @functools.lru_cache(maxsize=DEFINITIONS_KEPT)
    def from_bytes(data: bytes) -> T:
        return convert(kind.FromString(data))

    return lambda message: from_bytes(message.SerializeToString())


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
