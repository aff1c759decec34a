"""Applies a tzdata update, or the choice of a trusted clock, to every shard."""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any

from tocsin.v1 import calendar_pb2, cluster_pb2
from tocsin_node.admission import RequestError
from tocsin_node.core.command import BeginExclusive, EndExclusive
from tocsin_node.core.model import release_order
from tocsin_node.core.movement import ExclusiveKind
from tocsin_node.core.result import Rejected
from tocsin_node.core.sharding import HOME
from tocsin_node.replica import Refused, Replica
from tocsin_node.service._pages import decode_token, encode_token
from tocsin_node.service.access.caller import Role
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.shards.routing.routing import Routing

EXCLUSIVE_MS = 60_000
_HOLDER = "tzdata"  # one for all callers, so that a repeat continues an interrupted update
_LIST = "PreviewTzdata of all shards"


class Clocks:
    def __init__(self, replica: Replica, routing: Routing) -> None:
        self._replica = replica
        self._routing = routing
        routing.spanning["ClusterService/TrustClock"] = self._trust
        routing.spanning["ClusterService/GetTzdata"] = self._status
        routing.spanning["ClusterService/PreviewTzdata"] = self._preview
        routing.spanning["ClusterService/ApplyTzdata"] = self._apply

    def _shards(self) -> list[int]:
        return [shard.id for shard in self._replica.state.sharding.active()]

    async def _ask_all(
        self, method: Method, request: Any, context: CallContext, *, passed_over: str = ""
    ) -> list[bytes]:
        """Calls all shards and raises the first error, ignoring `passed_over` if one succeeds."""
        answers = await asyncio.gather(
            *(self._routing.ask(shard, method, request, context) for shard in self._shards()),
            return_exceptions=True,
        )
        found = [answer for answer in answers if isinstance(answer, bytes)]
        errors = [answer for answer in answers if isinstance(answer, BaseException)]
        serious = [error for error in errors if getattr(error, "reason", None) != passed_over]
        if serious or not found:
            raise (serious or errors)[0]
        return found

    async def _trust(self, method: Method, request: Any, context: CallContext) -> bytes:
        return (await self._ask_all(method, request, context, passed_over="CLOCK_KNOWN"))[0]

    async def _status(
        self, method: Method, request: Any, context: CallContext
    ) -> cluster_pb2.GetTzdataResponse:
        answers = await self._ask_all(method, request, context)
        parts = [cluster_pb2.GetTzdataResponse.FromString(answer) for answer in answers]
        merged = parts[0]
        merged.release = min((part.release for part in parts), key=release_order)
        merged.zoned_job_count = sum(part.zoned_job_count for part in parts)
        merged.zone_count = max(part.zone_count for part in parts)
        _merge_changes(parts)
        return merged

    async def _preview(
        self, method: Method, request: cluster_pb2.PreviewTzdataRequest, context: CallContext
    ) -> cluster_pb2.PreviewTzdataResponse:
        """Lists one shard after another. The first page also has the zones of all of them."""
        position = decode_token(request.page_token, _LIST)
        shard, request.page_token = position or (HOME, "")
        page = cluster_pb2.PreviewTzdataResponse.FromString(
            await self._routing.ask(shard, method, request, context)
        )
        if position is None:
            first = cluster_pb2.PreviewTzdataRequest(page_size=1)
            answers = await self._ask_all(method, first, context)
            parts = [cluster_pb2.PreviewTzdataResponse.FromString(each) for each in answers]
            page.release = min((part.release for part in parts), key=release_order)
            page.changed_zones[:] = sorted({zone for part in parts for zone in part.changed_zones})
        if page.next_page_token:
            page.next_page_token = encode_token((shard, page.next_page_token), _LIST)
        elif later := [other for other in self._shards() if other > shard]:
            page.next_page_token = encode_token((later[0], ""), _LIST)
        return page

    async def _apply(
        self, method: Method, request: Any, context: CallContext
    ) -> cluster_pb2.ApplyTzdataResponse:
        """Blocks moves until every shard's bulk operation has begun and blocks them itself."""
        context.caller.require(Role.ADMIN)
        peers, kind = self._routing.peers, ExclusiveKind.TZDATA
        begin = BeginExclusive(kind, _HOLDER, EXCLUSIVE_MS)
        begun = await peers.execute(HOME, begin, timeout_s=context.timeout_s())
        if isinstance(begun, Rejected):
            raise Refused(begun)
        try:
            answers = await self._ask_all(method, request, context)
        finally:
            with contextlib.suppress(RequestError):  # it lapses by itself
                await peers.execute(HOME, EndExclusive(kind, _HOLDER))
        parts = [cluster_pb2.ApplyTzdataResponse.FromString(answer) for answer in answers]
        merged = parts[0]
        merged.repeated = all(part.repeated for part in parts)
        _merge_changes(parts)
        return merged


def _merge_changes(parts: Sequence[Any]) -> None:
    """Merges all parts' progress into the first. The change has ended once every part has."""
    changes = [part.change for part in parts if part.HasField("change")]
    if not changes:
        return
    merged = calendar_pb2.WideChangeProgress(
        id=changes[0].id,
        total_count=sum(change.total_count for change in changes),
        done_count=sum(change.done_count for change in changes),
    )
    merged.begin_time.FromMilliseconds(min(each.begin_time.ToMilliseconds() for each in changes))
    if all(change.HasField("end_time") for change in changes):
        merged.end_time.FromMilliseconds(max(each.end_time.ToMilliseconds() for each in changes))
    parts[0].change.CopyFrom(merged)
