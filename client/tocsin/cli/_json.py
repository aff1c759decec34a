"""The output of `-o json`: the protobuf JSON mapping of the API's messages.

Field names, times, enum names and 64-bit integers (as strings) are therefore what any other API
client sees. Values are copied into their message by field name. Only bytes differ: valid UTF-8 is
printed as text, and anything else in base64 under `<name>Base64`, so both are lossless.
"""

import functools
from datetime import UTC, datetime, timedelta
from typing import Any

from google.protobuf import json_format
from google.protobuf.message import Message

from tocsin import access, calendar, diagnostics, graph, shards, types, usage
from tocsin._convert.common import is_repeated
from tocsin._convert.job import to_job
from tocsin._convert.params import to_param
from tocsin.params import Param
from tocsin.schedule import At, Cron, Every
from tocsin.v1 import (
    access_pb2,
    calendar_pb2,
    cluster_pb2,
    fence_pb2,
    job_pb2,
    overview_pb2,
    queue_pb2,
    run_pb2,
    shard_pb2,
    usage_pb2,
    worker_pb2,
)

MESSAGES: dict[type[object], type[Message]] = {
    access.Identity: access_pb2.WhoAmIResponse,
    access.AccessEvent: access_pb2.AccessEvent,
    access.NamespacePolicy: access_pb2.NamespacePolicy,
    access.Principal: access_pb2.Principal,
    access.BoundRoles: access_pb2.BoundRoles,
    access.SignInSession: access_pb2.SignInSession,
    access.Token: access_pb2.Token,
    calendar.Calendar: calendar_pb2.Calendar,
    calendar.CalendarDates: calendar_pb2.CalendarDates,
    calendar.CalendarPreview: calendar_pb2.PreviewCalendarResponse,
    calendar.CalendarStretch: calendar_pb2.PreviewCalendarResponse.Stretch,
    calendar.CalendarWindow: calendar_pb2.CalendarWindow,
    calendar.WideChangeProgress: calendar_pb2.WideChangeProgress,
    diagnostics.Advice: job_pb2.Advice,
    diagnostics.Problem: job_pb2.Problem,
    graph.GraphNode: overview_pb2.GraphNode,
    graph.GridCell: overview_pb2.GridCell,
    graph.GridRow: overview_pb2.GridRow,
    graph.JobGrid: overview_pb2.JobGrid,
    graph.JobGraph: overview_pb2.JobGraph,
    shards.Move: shard_pb2.Move,
    shards.Shard: shard_pb2.Shard,
    types.After: job_pb2.After,
    types.Attempt: run_pb2.Attempt,
    types.AttemptDetails: run_pb2.AttemptDetails,
    types.AttemptError: run_pb2.AttemptError,
    types.AuditFault: job_pb2.AuditFault,
    types.HandledJob: job_pb2.HandledJob,
    types.Backfill: job_pb2.Backfill,
    types.ReconciledJob: job_pb2.ReconciledJob,
    types.RepairPlan: job_pb2.RepairPlan,
    types.RepairStep: job_pb2.RepairStep,
    types.Dismissal: job_pb2.Dismissal,
    types.DismissalRecord: run_pb2.DismissalRecord,
    types.Chain: run_pb2.Chain,
    types.ChainStep: run_pb2.ChainStep,
    types.Children: run_pb2.Children,
    types.ClusterStatus: cluster_pb2.GetStatusResponse,
    types.Explanation: job_pb2.Explanation,
    types.ExplanationStep: job_pb2.ExplanationStep,
    types.Event: run_pb2.Event,
    types.Incident: run_pb2.Incident,
    types.Fence: fence_pb2.Fence,
    types.Fire: job_pb2.PreviewFireTimesResponse.Fire,
    types.Host: worker_pb2.Host,
    types.InferredSetting: job_pb2.InferredSetting,
    types.Job: job_pb2.Job,
    types.FailureCause: job_pb2.FailureCause,
    types.FailureCauses: job_pb2.FailureCauses,
    types.FailureExample: job_pb2.FailureExample,
    types.UndoneWork: job_pb2.UndoneWork,
    types.JobAlert: job_pb2.JobAlert,
    types.JobAudit: job_pb2.JobAudit,
    types.JobChange: job_pb2.JobChange,
    types.JobTimes: job_pb2.JobTimes,
    types.Member: cluster_pb2.Member,
    types.Notify: job_pb2.Notify,
    types.OccurrenceRange: job_pb2.OccurrenceRange,
    types.OccurrenceResult: job_pb2.OccurrenceResult,
    types.Part: run_pb2.Part,
    types.Preview: job_pb2.PreviewFireTimesResponse,
    types.ProcessExit: run_pb2.ProcessExit,
    types.TzdataMember: cluster_pb2.TzdataMember,
    types.TzdataMove: cluster_pb2.TzdataMove,
    types.TzdataPlan: cluster_pb2.PreviewTzdataResponse,
    types.TzdataStatus: cluster_pb2.GetTzdataResponse,
    types.TzdataApplied: cluster_pb2.ApplyTzdataResponse,
    types.Restored: cluster_pb2.Restored,
    types.NamespacePause: queue_pb2.NamespacePause,
    types.Queue: queue_pb2.Queue,
    types.RateLimit: queue_pb2.RateLimit,
    types.RetryPolicy: job_pb2.RetryPolicy,
    types.Run: run_pb2.Run,
    types.WorkerInfo: worker_pb2.Worker,
    usage.Lateness: usage_pb2.Lateness,
    usage.NamespaceUsage: usage_pb2.NamespaceUsage,
    usage.QueueDemand: usage_pb2.QueueDemand,
    usage.ResourceUsage: usage_pb2.ResourceUsage,
}

# The fields of a job that have another form in Python than in its message.
_CONVERTED = frozenset({"needs", "parts", "each_host"})
# For each kind of schedule, its field in the oneof and the attribute that holds its value.
_KINDS = {Cron: ("cron", "expr"), Every: ("every", "interval"), At: ("at", "time")}


def as_json(value: object) -> dict[str, Any]:
    """A value of `tocsin.types` as the JSON object that the API's JSON mapping defines for it."""
    message = _filled(value)
    found = json_format.MessageToDict(message, always_print_fields_with_no_presence=True)
    for field in _bytes_fields(message.DESCRIPTOR):
        if field.json_name in found:
            try:
                found[field.json_name] = getattr(message, field.name).decode()
            except UnicodeDecodeError:
                found[f"{field.json_name}Base64"] = found.pop(field.json_name)
    return found


@functools.cache
def _bytes_fields(descriptor: Any) -> list[Any]:
    return [field for field in descriptor.fields if field.type == field.TYPE_BYTES]


def instant_json(value: datetime) -> str:
    """Formats an instant as the protobuf JSON mapping does, for values outside a message."""
    return value.astimezone(UTC).isoformat().replace("+00:00", "Z")


def _filled(value: object) -> Message:
    if isinstance(value, Cron | Every | At):
        return _filled_schedule(value)
    if isinstance(value, Param):
        return to_param(value)
    message = next(MESSAGES[kind] for kind in type(value).__mro__ if kind in MESSAGES)()
    converted: Message | None = to_job(value) if isinstance(value, types.Job) else None
    for field in message.DESCRIPTOR.fields:
        if converted is None or field.name not in _CONVERTED:
            _set(message, field, getattr(value, field.name))
        elif field in dict(converted.ListFields()):
            getattr(message, field.name).MergeFrom(getattr(converted, field.name))
    return message


def _filled_schedule(schedule: Cron | Every | At) -> Message:
    message = job_pb2.Schedule()
    kind, attribute = _KINDS[type(schedule)]
    fields = message.DESCRIPTOR.fields_by_name
    _set(message, fields[kind], getattr(schedule, attribute))
    for name in ("time_zone", "dst_gap", "dst_fold", "start_time", "end_time"):
        _set(message, fields[name], getattr(schedule, name, None))
    return message


def _set(message: Message, field: Any, value: Any) -> None:
    if value is None or value == () or (not value and not field.has_presence):
        return
    target = getattr(message, field.name)
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        target.update(value)
    elif field.message_type is not None and is_repeated(field):
        for item in value:
            if isinstance(item, datetime):
                target.add().FromDatetime(item)
            else:
                target.append(_filled(item))
    elif field.message_type is not None and isinstance(value, datetime):
        target.FromDatetime(value)
    elif field.message_type is not None and isinstance(value, timedelta):
        target.FromTimedelta(value)
    elif field.message_type is not None:
        target.CopyFrom(_filled(value))
    elif is_repeated(field) and field.enum_type is not None:
        target.extend(_enum_number(field.enum_type, item) for item in value)
    elif is_repeated(field):
        target.extend(value)
    elif field.enum_type is not None:
        setattr(message, field.name, _enum_number(field.enum_type, value))
    else:
        setattr(message, field.name, value)


def _enum_number(enum: Any, value: str) -> int:
    """Number of RUN_STATE_PENDING for PENDING; 0 for what the API leaves unset (DEFAULT, AUTO)."""
    prefix = enum.values_by_number[0].name.removesuffix("UNSPECIFIED")
    found = enum.values_by_name.get(prefix + value)
    return int(found.number) if found else 0
