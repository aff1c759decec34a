"""Converts between the messages of run.proto and the public types."""

import dataclasses
from collections.abc import Iterable

from google.rpc import error_details_pb2, status_pb2

from tocsin._convert.common import from_enum, optional_time, wire_duration
from tocsin._convert.reader import read, read_optional
from tocsin.types import (
    Attempt,
    AttemptDetails,
    AttemptError,
    AttemptOutcome,
    Children,
    DismissalRecord,
    Event,
    ItemResult,
    Part,
    Run,
    RunCause,
    RunChanges,
    RunState,
)
from tocsin.v1 import run_pb2


def from_run(message: run_pb2.Run) -> Run:
    return Run(
        name=message.name,
        idempotency_key=message.idempotency_key,
        repeats=message.repeats if message.HasField("repeats") else None,
        state=from_enum(run_pb2.RunState, message.state, RunState),
        state_reason=message.state_reason,
        cause=from_enum(run_pb2.RunCause, message.cause, RunCause),
        nominal_time=optional_time(message, "nominal_time"),
        due_time=optional_time(message, "due_time"),
        attempts=tuple(_from_attempt(attempt) for attempt in message.attempts),
        progress=message.progress,
        result=message.result,
        output_dropped=message.output_dropped,
        covers_from_time=optional_time(message, "covers_from_time"),
        covers_to_time=optional_time(message, "covers_to_time"),
        covers_count=message.covers_count,
        next_attempt_time=optional_time(message, "next_attempt_time"),
        cancel_requested=message.cancel_requested,
        job_version=message.job_version,
        handler=message.handler,
        queue=message.queue,
        priority=message.priority if message.HasField("priority") else None,
        create_time=optional_time(message, "create_time"),
        end_time=optional_time(message, "end_time"),
        revision=message.revision,
        attempt_count=message.attempt_count,
        max_attempts=message.max_attempts,
        refused_report_count=message.refused_report_count,
        upstream=message.upstream,
        params=dict(sorted(message.params.items())) if message.params else {},
        payload=message.payload,
        event=read_optional(Event, message, "event"),
        checkpoint_size=message.checkpoint_size,
        hand_retry_count=message.hand_retry_count,
        awaits_needs=message.awaits_needs,
        blocked_by=message.blocked_by,
        outdated=message.outdated,
        deferred=message.deferred,
        snoozed=message.snoozed,
        snooze_count=message.snooze_count,
        first_snooze_time=optional_time(message, "first_snooze_time"),
        erased=message.erased,
        repeated=message.repeated,
        shortened=message.shortened,
        key=message.key,
        superseded=message.superseded,
        key_cancelled=message.key_cancelled,
        replaced=message.replaced,
        kept=message.kept,
        overtakes_retry=message.overtakes_retry,
        held=message.held,
        left_out_parts=tuple(message.left_out_parts),
        archived=message.archived,
        before_restore=message.before_restore,
        uncounted_drains_left=message.uncounted_drains_left,
        start_deadline_time=optional_time(message, "start_deadline_time"),
        parent=message.parent,
        part=read(Part, message.part) if message.parent else None,
        host=message.host,
        only=tuple(message.only),
        children=read_optional(Children, message, "children"),
        dismissed=message.dismissed,
        dismissals=tuple(read(DismissalRecord, each) for each in message.dismissals),
        undone=message.undone,
    )


def _from_attempt(message: run_pb2.Attempt) -> Attempt:
    return Attempt(
        number=message.number,
        worker_id=message.worker_id,
        fencing_token=message.fencing_token,
        start_time=optional_time(message, "start_time"),
        end_time=optional_time(message, "end_time"),
        outcome=from_enum(run_pb2.AttemptOutcome, message.outcome, AttemptOutcome),
        error=read_optional(AttemptError, message, "error"),
        output_dropped=message.output_dropped,
        details=read_optional(AttemptDetails, message, "details"),
    )


def wire_details(details: AttemptDetails) -> run_pb2.AttemptDetails:
    fields = dataclasses.asdict(details)
    if details.process is not None:
        fields["process"]["cpu_duration"] = wire_duration(details.process.cpu_duration)
    return run_pb2.AttemptDetails(**fields)


def from_changes(message: run_pb2.WatchRunsResponse) -> RunChanges:
    return RunChanges(
        revision=message.revision,
        runs=tuple(from_run(run) for run in message.runs),
        caught_up=message.caught_up,
        leaderless=message.leaderless,
    )


def from_item_results(messages: Iterable[run_pb2.ItemResult]) -> list[ItemResult]:
    return [
        from_item_status(item.name, item.status, item.warning, item.advice) for item in messages
    ]


def from_item_status(
    name: str, status: status_pb2.Status, warning: str = "", advice: str = ""
) -> ItemResult:
    reason = status_reason(status)
    return ItemResult(
        name=name, reason=reason, message=status.message, warning=warning, advice=advice
    )


def status_reason(status: status_pb2.Status) -> str:
    """The error reason of one item in a batch. Empty if it succeeded."""
    if status.code == 0:
        return ""
    for detail in status.details:
        info = error_details_pb2.ErrorInfo()
        if detail.Unpack(info):
            return info.reason
    return "UNKNOWN"
