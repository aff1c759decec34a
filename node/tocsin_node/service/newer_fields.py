"""Keeps a node from forwarding a request to an older leader that would ignore part of it.

The Python client asks for the schema before it sends such a request. Other callers may not.
"""

from __future__ import annotations

from google.protobuf.message import Message

from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.service import status

_INPUT = ("params", "args", "env")
# The fields of schema 6 without which a run would do something else than was asked.
_FIELDS: dict[type[Message], tuple[str, ...]] = {
    job_pb2.Job: (
        *("params", "needs", "needs_timeout", "parts", "each_host"),
        *("keep_runs", "uncounted_drains", "pause_after_failures", "start_paused"),
    ),
    job_pb2.PauseJobRequest: ("hold", "resume_time"),
    job_pb2.ResumeJobRequest: ("skip",),
    job_pb2.TriggerJobRequest: _INPUT,
    job_pb2.TriggerJobsRequest.Trigger: _INPUT,
    job_pb2.BackfillJobRequest: ("downstream",),
    run_pb2.RetryRunsRequest: ("ignore_needs", "downstream"),
}


def refuse(request: Message, schema: int) -> None:
    """Raises RequestError if the request sets a field that the cluster's schema lacks."""
    if schema < 6 and (name := _first_set(request)):
        message = f"a node is too old for the field {name}: upgrade all nodes"
        raise status.of_rejected(Rejected(Reason.SCHEMA_TOO_OLD, message))


def _first_set(message: Message) -> str:
    for field, value in message.ListFields():
        if field.name in _FIELDS.get(type(message), ()):
            return field.name
        if field.name in ("job", "jobs", "triggers") and field.message_type is not None:
            for item in [value] if isinstance(value, Message) else value:
                if name := _first_set(item):
                    return name
    return ""
