"""Converts between the messages of queue.proto and the public types."""

from __future__ import annotations

from typing import Any

from tocsin._convert.common import (
    from_enum,
    optional_duration,
    optional_time,
    to_enum,
    wire_duration,
)
from tocsin.types import Queue, QueueKind, RateLimit
from tocsin.v1 import queue_pb2


def to_queue_kind(kind: QueueKind | str) -> Any:
    """Raises ValueError for a word that is no kind."""
    return to_enum(queue_pb2.QueueKind, QueueKind(kind))


def to_queue(queue: Queue) -> queue_pb2.Queue:
    """A queue's limits for the wire, without the fields that the cluster sets, with the etag."""
    message = queue_pb2.Queue(
        kind=to_queue_kind(queue.kind),
        name=queue.name,
        etag=queue.etag,
        max_concurrent_runs=queue.max_concurrent_runs,
    )
    if queue.rate_limit is not None:
        message.rate_limit.runs = queue.rate_limit.runs
        message.rate_limit.burst = queue.rate_limit.burst
        if queue.rate_limit.interval is not None:
            message.rate_limit.interval.CopyFrom(wire_duration(queue.rate_limit.interval))
    return message


def from_queue(message: queue_pb2.Queue) -> Queue:
    rate = None
    if message.HasField("rate_limit"):
        rate = RateLimit(
            message.rate_limit.runs,
            optional_duration(message.rate_limit, "interval"),
            message.rate_limit.burst,
        )
    return Queue(
        name=message.name,
        kind=from_enum(queue_pb2.QueueKind, message.kind, QueueKind),
        max_concurrent_runs=message.max_concurrent_runs,
        rate_limit=rate,
        etag=message.etag,
        paused=message.paused,
        pause_note=message.pause_note,
        resume_time=optional_time(message, "resume_time"),
        held_run_count=message.held_run_count,
        waiting_run_count=message.waiting_run_count,
        worker_count=message.worker_count,
    )
