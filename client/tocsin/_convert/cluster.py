"""Converts between the messages of cluster.proto and the public types."""

from __future__ import annotations

from typing import Any

from tocsin._convert.calendar import from_change
from tocsin._convert.common import (
    from_duration,
    from_enum,
    from_timestamp,
    optional_duration,
    optional_time,
)
from tocsin.calendar import WideChangeProgress
from tocsin.diagnostics import DiskProbe, NodeDiagnostics, StateDigest
from tocsin.types import (
    ClusterStatus,
    Member,
    NodeRole,
    Restored,
    TzdataApplied,
    TzdataMember,
    TzdataMove,
    TzdataPlan,
    TzdataStatus,
)
from tocsin.v1 import cluster_pb2


def from_status(message: cluster_pb2.GetStatusResponse) -> ClusterStatus:
    return ClusterStatus(
        cluster_id=message.cluster_id,
        node_id=message.node_id,
        leader_id=message.leader_id,
        term=message.term,
        commit_index=message.commit_index,
        applied_index=message.applied_index,
        has_quorum=message.has_quorum,
        members=tuple(from_member(member) for member in message.members),
        membership_index=message.membership_index,
        uptime=from_duration(message.uptime),
        cluster_time=optional_time(message, "cluster_time"),
        job_count=message.job_count,
        active_run_count=message.active_run_count,
        worker_count=message.worker_count,
        version=message.version,
        process_id=message.process_id,
        alert_count=message.alert_count,
        dead_letter_count=message.dead_letter_count,
        incarnation=message.incarnation,
        restored=_from_restored(message.restored) if message.HasField("restored") else None,
        rejoining=message.rejoining,
        clock_source=message.clock_source,
        trusted_node=message.trusted_node,
        tzdata_version=message.tzdata_version,
        alarms=tuple(message.alarms),
        warnings=tuple(message.warnings),
        shard_count=message.shard_count,
    )


def from_diagnostics(message: cluster_pb2.GetDiagnosticsResponse) -> NodeDiagnostics:
    disk = DiskProbe(
        free_bytes=message.disk.free_bytes,
        min_free_bytes=message.disk.min_free_bytes,
        sync_latency=from_duration(message.disk.sync_latency),
        error=message.disk.error,
    )
    found = message.state_digest
    state = StateDigest(index=found.index, format=found.format, digest=found.digest)
    return NodeDiagnostics(
        node_id=message.node_id,
        ca_bundle=message.ca_bundle,
        certificate=message.certificate,
        schema=message.schema,
        supported_schema=message.supported_schema,
        max_clock_skew=from_duration(message.max_clock_skew),
        alarm_kinds=dict(message.alarm_kinds),
        disk=disk if message.HasField("disk") else None,
        link_faults=dict(message.link_faults),
        web_faults=dict(message.web_faults),
        root_admins_digest=message.root_admins_digest,
        state_digest=state if message.HasField("state_digest") else None,
    )


def _from_restored(message: cluster_pb2.Restored) -> Restored:
    return Restored(
        restore_time=optional_time(message, "restore_time"),
        index=message.index,
        in_flight_count=message.in_flight_count,
        in_flight_runs=tuple(message.in_flight_runs),
    )


def from_member(message: cluster_pb2.Member) -> Member:
    return Member(
        id=message.id,
        raft_address=message.raft_address,
        api_address=message.api_address,
        role=from_enum(cluster_pb2.NodeRole, message.role, NodeRole),
        reachable=message.reachable,
        match_index=message.match_index,
        clock_skew=optional_duration(message, "clock_skew"),
        tzdata_version=message.tzdata_version,
        unfit_reasons=tuple(message.unfit_reasons),
        replication_fault=message.replication_fault,
        learner=message.learner,
        join_progress=message.join_progress,
        web_url=message.web_url,
    )


def from_tzdata_status(message: cluster_pb2.GetTzdataResponse) -> TzdataStatus:
    return TzdataStatus(
        release=message.release,
        leader_release=message.leader_release,
        members=tuple(
            TzdataMember(id=one.id, release=one.release, reachable=one.reachable)
            for one in message.members
        ),
        zoned_job_count=message.zoned_job_count,
        zone_count=message.zone_count,
        change=_optional_change(message),
    )


def from_tzdata_plan(message: cluster_pb2.PreviewTzdataResponse) -> TzdataPlan:
    return TzdataPlan(
        release=message.release,
        new_release=message.new_release,
        changed_zones=tuple(message.changed_zones),
        moves=tuple(map(_from_tzdata_move, message.moves)),
        next_page_token=message.next_page_token,
    )


def _from_tzdata_move(message: cluster_pb2.TzdataMove) -> TzdataMove:
    return TzdataMove(
        job=message.job,
        time_zone=message.time_zone,
        local_time=message.local_time,
        old_time=optional_time(message, "old_time"),
        new_time=optional_time(message, "new_time"),
        local_new_time=message.local_new_time,
        late=message.late,
        decided_time=tuple(map(from_timestamp, message.decided_time)),
    )


def from_tzdata_applied(message: cluster_pb2.ApplyTzdataResponse) -> TzdataApplied:
    return TzdataApplied(
        release=message.release, change=_optional_change(message), repeated=message.repeated
    )


def _optional_change(message: Any) -> WideChangeProgress | None:
    return from_change(message.change) if message.HasField("change") else None
