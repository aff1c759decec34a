"""Finalizes an upgrade in every shard.

Home switches first, and a shard that holds an older schema follows it. That also covers a shard
that was down during the call, or is added later.
"""

from google.protobuf.message import Message

from tocsin_node.admission import RequestError
from tocsin_node.core.sharding import HOME
from tocsin_node.group import RaftGroup
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.shards.procedures import Procedure, Procedures
from tocsin_node.shards.routing.routing import Routing

READ_SCHEMA = Procedure("read_schema", bool, int, any_node=True)  # the request is unused


class Upgrades:
    def __init__(self, group: RaftGroup, routing: Routing, procedures: Procedures) -> None:
        self._replica = group.replica
        self._routing = routing
        procedures.add(READ_SCHEMA, self._own_schema)
        routing.spanning["ClusterService/FinalizeUpgrade"] = self._finalize
        if routing.shard_id != HOME:
            group.upgrade.home_schema = self._home_schema

    async def _own_schema(self, _: bool) -> int:
        return self._replica.state.schema

    async def _home_schema(self) -> int:
        try:
            return await self._routing.peers.call(HOME, READ_SCHEMA, True)
        except RequestError:  # Home is down.
            return 0

    async def _finalize(self, method: Method, request: Message, context: CallContext) -> bytes:
        response = await self._routing.ask(HOME, method, request, context)
        for shard in self._replica.state.sharding.active():
            try:
                if shard.id != HOME:
                    await self._routing.ask(shard.id, method, request, context)
            except RequestError as error:
                raise RequestError(
                    "SHARDS_BEHIND",
                    f"the upgrade is final, but shard {shard.id} has not confirmed it, and "
                    f"switches by itself when it can: {error.message}",
                    detail={"shards": str(shard.id)},
                ) from error
        return response
