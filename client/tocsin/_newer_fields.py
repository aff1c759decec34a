"""The request fields that an older leader would ignore, and so do something else than was asked.

The client and the node both read this table. The client asks for the cluster's schema before it
sends such a field, and a node does not forward one to a leader that may be too old.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import DecodeError, Message

from tocsin import _http_features, _parts, _scripts
from tocsin.v1 import job_pb2, run_pb2

_INPUT = ("params", "args", "env")
_KEY = ("key", "keep_existing")
# By the schema that they need, and then by message.
FIELDS: dict[int, dict[str, tuple[str, ...]]] = {
    6: {
        "Job": (
            *("params", "needs", "needs_timeout", "keep_runs", "uncounted_drains"),
            *("parts", "each_host", "max_parallel", "tolerate", "host_wait"),
            *("finish_within", "pause_after_failures", "start_paused"),
        ),
        "Notify": ("after_failures", "summary"),
        "PauseJobRequest": ("hold", "resume_time"),
        "ResumeJobRequest": ("skip",),
        "TriggerJobRequest": _INPUT,
        "TriggerJobsRequest.Trigger": _INPUT,
        "BackfillJobRequest": ("downstream",),
        "RetryRunsRequest": ("ignore_needs", "downstream"),
        "PauseQueueRequest": ("resume_time",),
        "ApplyAccessRequest": ("reinstate", "bindings"),
        "NamespacePolicy": (
            *("max_priority", "max_payload_bytes", "max_checkpoint_bytes", "max_fences"),
            *("max_calendars", "max_backfills", "max_watches", "max_log_followers"),
            "max_queued_requests",
        ),
    },
    7: {
        "Job": ("stop_on_failure",),
        "TriggerJobRequest": ("only",),
        "TriggerJobLaterRequest": ("only",),
        "Need": ("same_day",),
        "Notify": ("all_namespaces",),
        "Param": ("today_zone",),
        "PauseJobRequest": ("silent",),
        "PauseQueueRequest": ("silent",),
    },
    8: {
        "CreateJobRequest": ("restored",),
        "ExportRunsRequest": ("with_archived",),
        "MoveRunsRequest": ("current_definition",),
        "TriggerJobRequest": _KEY,
        "TriggerJobLaterRequest": _KEY,
        "TriggerJobsRequest.Trigger": (*_KEY, "due_time", "delay", "only"),
        "UpdateJobRequest": ("keep_paused_times",),
        "ApplyJobsRequest": ("keep_paused_times",),
    },
    9: {
        "ApplyAccessRequest": ("release_runs",),
        "Job": ("fixed_delay",),
        "Notify": ("only_with_output", "include_output"),
        "ResumeJobRequest": ("end_restore",),
        "RestoredJob": ("plain_pause", "resume_time"),
        "TriggerJobsRequest.Trigger": ("restored",),
    },
    10: {
        "PauseQueueRequest": ("team",),
        "ResumeQueueRequest": ("team",),
        "RestoredJob": ("delay_start_time",),
    },
    11: {
        "Notify": ("labels", "include_labels"),
    },
    12: {
        "Job": (
            "latest_only",
            "min_parts",
        ),
        "DismissFailuresRequest": ("run", "part", "note"),
        "TriggerJobRequest": ("keep_unfinished",),
        "TriggerJobLaterRequest": ("keep_unfinished",),
        "TriggerJobsRequest.Trigger": ("keep_unfinished",),
    },
}
_SCHEMAS = {
    f"tocsin.v1.{message}.{name}": schema
    for schema, messages in FIELDS.items()
    for message, names in messages.items()
    for name in names
}
_ENCODED_JOBS = "tocsin.v1.ApplyJobsRequest.Columns.definitions"
_NEWEST = max(*FIELDS, *_http_features.FEATURES, *_scripts.SCHEMAS.values())


class NewerField(NamedTuple):
    schema: int
    name: str


def newest_field(request: Message, known: int) -> NewerField | None:
    """The field of a request that needs the newest schema. None if `known` is enough."""
    if known >= _NEWEST:
        return None
    newer = (each for each in _set_fields(request) if each.schema > known)
    return max(newer, key=lambda each: each.schema, default=None)


def _set_fields(message: Message) -> Iterator[NewerField]:
    for payload in _payloads(message, _http_features.HANDLER):
        if key := _http_features.newer_key(payload):
            yield NewerField(*key)
    for payload in _payloads(message, _scripts.HANDLER):
        if key := _scripts.newer_key(payload):
            yield NewerField(*key)
    if getattr(message, "overlap_policy", None) == job_pb2.OVERLAP_POLICY_PER_KEY:
        yield NewerField(9, "overlap per_key")
    if getattr(message, "overlap_policy", None) == job_pb2.OVERLAP_POLICY_IN_ORDER:
        yield NewerField(12, "overlap in_order")
    if isinstance(message, job_pb2.Job) and "{{" in message.concurrency_key:
        yield NewerField(12, "a placeholder in concurrency_key")
    if isinstance(message, job_pb2.Job) and _parts.LISTING in message.parts.names:
        yield NewerField(_parts.SCHEMA, "listed parts")
    if isinstance(message, job_pb2.Notify) and run_pb2.EVENT_KIND_SUCCEEDED in message.events:
        yield NewerField(9, "the event succeeded")
    for field, value in message.ListFields():
        if (schema := _SCHEMAS.get(field.full_name)) is not None and not _is_zero_duration(value):
            yield NewerField(schema, field.name)
        items: Iterable[Message] = ()
        if field.full_name == _ENCODED_JOBS:
            items = map(_decoded_job, value)
        elif field.message_type is not None and _may_hold_any(field.message_type):
            items = [value] if isinstance(value, Message) else value
        for item in items:
            yield from _set_fields(item)


def _payloads(message: Message, handler: str) -> list[bytes]:
    if isinstance(message, job_pb2.ApplyJobsRequest.Columns):
        jobs = enumerate(map(_decoded_job, message.definitions))
        own = {place for place, job in jobs if job.handler == handler}
        pairs = zip(message.places, message.payloads, strict=False) if own else ()
        return [payload for place, payload in pairs if place in own]
    return (
        [message.payload] if isinstance(message, job_pb2.Job) and message.handler == handler else []
    )


def _is_zero_duration(value: object) -> bool:
    """It turns a setting off, as leaving it out does."""
    return isinstance(value, Duration) and not value.ByteSize()


def _decoded_job(data: bytes) -> job_pb2.Job:
    try:
        return job_pb2.Job.FromString(data)
    except DecodeError:
        return job_pb2.Job()  # The leader reports the error.


@functools.cache
def _may_hold_any(descriptor: Any) -> bool:
    """Whether a message, or one inside it, has a field of the table. It is false for a map."""
    found = [descriptor]
    for message in found:
        for field in message.fields:
            if field.full_name in _SCHEMAS or field.full_name == _ENCODED_JOBS:
                return not descriptor.GetOptions().map_entry
            if field.message_type is not None and field.message_type not in found:
                found.append(field.message_type)
    return False
