"""Converts the messages of usage.proto to the public types."""

from __future__ import annotations

from typing import Any

from tocsin._convert.common import from_duration, from_enum, optional_duration
from tocsin.usage import Lateness, NamespaceUsage, QueueDemand, ResourceUsage, UsageStatus
from tocsin.v1 import usage_pb2


def from_usage(message: usage_pb2.NamespaceUsage) -> NamespaceUsage:
    return NamespaceUsage(
        name=message.name,
        status=from_enum(usage_pb2.UsageStatus, message.status, UsageStatus),
        problems=tuple(message.problems),
        resources=tuple(map(_from_resource, message.resources)),
        max_priority=_optional(message, "max_priority"),
        paused=message.paused,
        running_count=message.running_count,
        max_concurrent_runs=message.max_concurrent_runs,
        lateness=_from_lateness(message.lateness) if message.HasField("lateness") else None,
        longest_wait=optional_duration(message, "longest_wait"),
    )


def from_demand(message: usage_pb2.QueueDemand) -> QueueDemand:
    return QueueDemand(
        name=message.name,
        ready_count=message.ready_count,
        running_count=message.running_count,
        upcoming_count=message.upcoming_count,
        upcoming_peak_count=message.upcoming_peak_count,
    )


def _from_resource(message: usage_pb2.ResourceUsage) -> ResourceUsage:
    return ResourceUsage(
        name=message.name,
        label=message.label,
        in_bytes=message.in_bytes,
        evicts=message.evicts,
        per_node=message.per_node,
        used=_optional(message, "used"),
        quota=message.quota,
        cluster_limit=message.cluster_limit,
        cluster_used=_optional(message, "cluster_used"),
        status=from_enum(usage_pb2.UsageStatus, message.status, UsageStatus),
    )


def _from_lateness(message: usage_pb2.Lateness) -> Lateness:
    return Lateness(
        run_count=message.run_count,
        p50=from_duration(message.p50),
        p90=from_duration(message.p90),
        p99=from_duration(message.p99),
        max=from_duration(message.max),
    )


def _optional(message: Any, field: str) -> int | None:
    return getattr(message, field) if message.HasField(field) else None
