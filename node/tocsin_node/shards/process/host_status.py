"""Adds the other shards' processes on this host to a node's status and diagnostics.

Every client, including a released one, therefore sees the totals and alarms of all shards.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, TypeVar

from google.protobuf.message import Message

from tocsin.v1.cluster_pb2 import (
    GetDiagnosticsRequest,
    GetDiagnosticsResponse,
    GetStatusRequest,
    GetStatusResponse,
)
from tocsin_node.admission import RequestError
from tocsin_node.core.machine import IN_FLIGHT_MAX
from tocsin_node.replica import Replica
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.shards.routing.routing import Routing

# Released clients ask for the status to find a new leader, and wait one second for it.
STATUS_WITHIN_S = 0.8
DIAGNOSTICS_WITHIN_S = 5.0

_TOTALS = ("job_count", "active_run_count", "alert_count", "dead_letter_count")

_Response = TypeVar("_Response", bound=Message)


class HostStatus:
    def __init__(self, replica: Replica, routing: Routing) -> None:
        self._replica = replica
        self._routing = routing
        routing.spanning["ClusterService/GetStatus"] = self._status
        routing.spanning["ClusterService/GetDiagnostics"] = self._diagnostics

    async def _status(
        self, method: Method, request: GetStatusRequest, context: CallContext
    ) -> GetStatusResponse:
        own = GetStatusResponse.FromString(
            await self._routing.ask(self._routing.shard_id, method, request, context)
        )
        own.shard_count = len(self._replica.state.sharding.live())
        if request.own_shard_only:
            return own
        others = await self._ask_others(method, request, context, own, STATUS_WITHIN_S)
        alarms: list[str] = []
        for shard, other in others.items():
            if other is None:
                alarms.append(self._silent(shard))
                continue
            for total in _TOTALS:
                setattr(own, total, getattr(own, total) + getattr(other, total))
            own.worker_count = max(own.worker_count, other.worker_count)
            own.awaits_standbys |= other.awaits_standbys
            if own.HasField("standby_count"):
                own.standby_count += other.standby_count
                own.standby_coverage = min(own.standby_coverage, other.standby_coverage)
            if own.HasField("restored"):
                own.restored.in_flight_count += other.restored.in_flight_count
                room = IN_FLIGHT_MAX - len(own.restored.in_flight_runs)
                own.restored.in_flight_runs.extend(other.restored.in_flight_runs[:room])
            alarms += (f"shard {shard}: {text}" for text in _problems(other, own))
            own.warnings.extend(
                [f"shard {shard}: {text}" for text in other.warnings if text not in own.warnings]
            )
        if context.caller.sees_totals:
            own.alarms.extend(alarms)
        return own

    async def _diagnostics(
        self, method: Method, request: GetDiagnosticsRequest, context: CallContext
    ) -> GetDiagnosticsResponse:
        own = GetDiagnosticsResponse.FromString(
            await self._routing.ask(self._routing.shard_id, method, request, context)
        )
        if not request.probe:
            return own
        unprobed = GetDiagnosticsRequest()  # they share this disk
        others = await self._ask_others(method, unprobed, context, own, DIAGNOSTICS_WITHIN_S)
        for shard, other in others.items():
            if other is None:
                own.alarm_kinds[self._silent(shard)] = "shards"
                continue
            own.schema = min(own.schema, other.schema)  # each shard switches separately
            for text, kind in other.alarm_kinds.items():
                if text not in own.alarm_kinds:
                    own.alarm_kinds[f"shard {shard}: {text}"] = kind
        return own

    async def _ask_others(
        self, method: Method, request: Any, context: CallContext, like: _Response, within_s: float
    ) -> dict[int, _Response | None]:
        """Calls the other shards' processes. One that does not answer in time yields None."""
        within_s = min(within_s, context.timeout_s() / 2)
        bounded = replace(context, time_remaining=lambda: within_s)

        async def ask(shard: int) -> _Response | None:
            try:
                async with asyncio.timeout(within_s):
                    answer = await self._routing.ask(shard, method, request, bounded)
            except RequestError, TimeoutError:
                return None
            return type(like).FromString(answer)

        active = self._replica.state.sharding.active()
        shards = [shard.id for shard in active if shard.id != self._routing.shard_id]
        return dict(zip(shards, await asyncio.gather(*map(ask, shards)), strict=True))

    def _silent(self, shard: int) -> str:
        node_id = self._replica.engine.node_id
        return f"shard {shard}: its process on node {node_id} does not answer; see that node's log"


def _problems(other: GetStatusResponse, own: GetStatusResponse) -> Iterator[str]:
    """What is wrong in another shard, apart from what this one reports too."""
    yield from (text for text in other.alarms if text not in own.alarms)
    if own.leader_id and not other.leader_id:
        yield f"node {other.node_id} has no leader"
    if other.rejoining and not own.rejoining:
        yield f"node {other.node_id} has no vote until it has caught up"
    up = {member.id for member in own.members if member.reachable}
    for member in other.members:
        if other.leader_id == other.node_id and member.id in up and not member.reachable:
            yield f"leader {other.node_id} has no link to {member.id} at {member.raft_address}"
