"""Converts the messages of shard.proto to the public types."""

from __future__ import annotations

from tocsin._convert.common import from_enum, optional_time
from tocsin.shards import Move, MoveState, Shard, ShardState
from tocsin.v1 import shard_pb2


def from_shard(message: shard_pb2.Shard) -> Shard:
    return Shard(
        id=message.id,
        port_offset=message.port_offset,
        state=from_enum(shard_pb2.ShardState, message.state, ShardState),
        api_addresses=dict(sorted(message.api_addresses.items())),
        raft_addresses=dict(sorted(message.raft_addresses.items())),
        http_addresses=dict(sorted(message.http_addresses.items())),
        error=message.error,
        leader_id=message.leader_id,
        namespace_count=message.namespace_count,
        job_count=message.job_count,
        active_run_count=message.active_run_count,
        cpu_load=message.cpu_load,
        unreachable_ids=tuple(message.unreachable_ids),
    )


def from_move(message: shard_pb2.Move) -> Move:
    return Move(
        id=message.id,
        namespaces=tuple(message.namespaces),
        source=message.source,
        target=message.target,
        state=from_enum(shard_pb2.MoveState, message.state, MoveState),
        detail=message.detail,
        ties=dict(sorted(message.ties.items())),
        job_count=message.job_count,
        start_time=optional_time(message, "start_time"),
        end_time=optional_time(message, "end_time"),
    )
