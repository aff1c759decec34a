"""Converts between the messages of worker.proto and the public types."""

from __future__ import annotations

from tocsin._convert.common import optional_time
from tocsin.types import Host, WorkerInfo
from tocsin.v1 import worker_pb2


def from_worker(message: worker_pb2.Worker) -> WorkerInfo:
    return WorkerInfo(
        worker_id=message.worker_id,
        instance_id=message.instance_id,
        queues=tuple(message.queues),
        handlers=tuple(message.handlers),
        slots=message.slots,
        busy=message.busy,
        last_heartbeat_time=optional_time(message, "last_heartbeat_time"),
        draining=message.draining,
        sdk=message.sdk,
        labels=dict(message.labels),
        lost=message.lost,
        host=message.host,
    )


def from_host(message: worker_pb2.Host) -> Host:
    return Host(
        name=message.name,
        queue=message.queue,
        labels=dict(message.labels),
        principal=message.principal,
        join_time=optional_time(message, "join_time"),
        connected=message.connected,
        absent_since_time=optional_time(message, "absent_since_time"),
    )
