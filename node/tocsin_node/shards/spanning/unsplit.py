"""Recognizes the repeat of a batch that was first sent before the cluster had shards.

Such a batch is recorded whole and not by namespace, so a shard cannot tell it from its own part.
Every move copies those records, so each shard with one of the batch's namespaces has them.
A shard that has a record of the id rejects its part, and is then asked about the whole batch.
"""

from typing import Any

from tocsin_node.admission import RequestError
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.shards.node import ShardNode
from tocsin_node.shards.procedures import CALL_TIMEOUT_S, Procedure
from tocsin_node.shards.routing import whole_batches
from tocsin_node.shards.spanning.span import Span

RECALL = "recall"  # as the position of a part: return the stored results, and their places as notes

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
        asked = whole_batches.scope_of(context), request.request_id
        timeout_s = min(CALL_TIMEOUT_S, context.timeout_s())
        try:
            if not await self._node.peers.call(shard, IS_RECORDED, asked, timeout_s=timeout_s):
                return {}
        except RequestError as error:
            if error.reason == "SHARD_NOT_FOUND":  # It was removed.
                return {}
            raise
        span = Span(self._node, method, context, None)
        reply = (await span.ask({shard: request}, position=RECALL))[shard]
        return dict(zip(reply.notes, reply.response.results, strict=True))

    async def _is_recorded(self, asked: tuple[str, str]) -> bool:
        return whole_batches.is_recorded(self._node.replica.state, *asked)
