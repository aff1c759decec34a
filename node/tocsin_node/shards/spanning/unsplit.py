"""Recognizes the repeat of a batch that was first sent before the cluster had shards.

Such a batch is recorded whole and not by namespace, so a shard cannot tell it from its own part.
Every move copies those records, so each shard with one of the batch's namespaces has them.
"""

from __future__ import annotations

from typing import Any

from tocsin_node.admission import RequestError
from tocsin_node.service.access.caller import ANONYMOUS
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.shards.node import ShardNode
from tocsin_node.shards.procedures import CALL_TIMEOUT_S, Procedure
from tocsin_node.shards.spanning.span import Span

RECALL = "recall"  # as the position of a part: return the stored results, and their places as notes
PARTS_MAX = 70  # more than the largest ApplyJobs call has

# Takes a request's scope and id. It is much cheaper than sending the whole batch.
IS_RECORDED = Procedure("spanning.is_recorded", tuple[str, str], bool)


class Unsplit:
    def __init__(self, node: ShardNode) -> None:
        self._node = node
        node.procedures.add(IS_RECORDED, self._is_recorded)

    async def recall(
        self, shard: int, method: Method, request: Any, context: CallContext
    ) -> dict[int, Any]:
        """The results that a shard has stored for the whole batch, by place."""
        if getattr(request, "validate_only", False):
            return {}
        scope = "" if context.caller is ANONYMOUS else f"@{context.caller.party}"
        asked, timeout_s = (scope, request.request_id), min(CALL_TIMEOUT_S, context.timeout_s())
        try:
            if not await self._node.peers.call(shard, IS_RECORDED, asked, timeout_s=timeout_s):
                return {}
        except RequestError as error:
            if error.reason in ("SCHEMA_TOO_OLD", "SHARD_NOT_FOUND"):  # it is old, or was removed
                return {}
            raise
        span = Span(self._node, method, context, None)
        reply = (await span.ask({shard: request}, position=RECALL))[shard]
        return dict(zip(reply.notes, reply.response.results, strict=True))

    async def _is_recorded(self, asked: tuple[str, str]) -> bool:
        (scope, request_id), requests = asked, self._node.replica.state.requests
        ids = [request_id, *(f"{request_id}.0.{number}" for number in range(PARTS_MAX))]
        return any(each in requests or f"{scope}/{each}" in requests for each in ids)
