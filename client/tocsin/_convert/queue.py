"""Converts a queue to and from its message."""

from typing import Any

from tocsin._convert.common import (
    to_enum,
    wire_duration,
)
from tocsin._convert.reader import read
from tocsin.types import Queue, QueueKind
from tocsin.v1 import queue_pb2


def to_queue_kind(kind: QueueKind | str) -> Any:
    """Raises ValueError for an unknown kind."""
    return to_enum(queue_pb2.QueueKind, QueueKind(kind))


def to_queue(queue: Queue) -> queue_pb2.Queue:
    """Encodes a queue's limits and etag, without the other fields that the cluster sets."""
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
    return read(Queue, message)
