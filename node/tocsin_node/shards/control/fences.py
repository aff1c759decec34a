"""Keeps a fence from falling back when its prefix is taken from a namespace, or given to another.

The fence stays with the namespace that last advanced it, which may be in any shard.
"""

import asyncio
from collections.abc import Iterable

from tocsin.v1 import fence_pb2
from tocsin_node.core.access import NamespacePolicy
from tocsin_node.core.command import PlaceNamespace
from tocsin_node.core.model import namespace_of
from tocsin_node.core.rules.sharding import fence_ties, ownership
from tocsin_node.core.sharding import HOME
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service import status
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.shards.procedures import CALL_TIMEOUT_S, Procedure, Procedures
from tocsin_node.shards.routing.routing import Routing

SCAN_STEP = 1_000

# Takes prefixes with their namespaces. Returns each such namespace with the last user and the name
# of a live fence under its prefix.
LIVE_FENCES = Procedure("live-fences", list[tuple[str, str]], list[tuple[str, str, str]])


class SharedFences:
    def __init__(self, replica: Replica, routing: Routing, procedures: Procedures) -> None:
        self._replica = replica
        self._routing = routing
        procedures.add(LIVE_FENCES, self._live_fences)
        routing.spanning["FenceService/GetFence"] = self._get

    async def prepare_grant(
        self, policies: Iterable[NamespacePolicy], timeout_s: float, validate_only: bool
    ) -> None:
        """At home, ensures that each namespace shares a shard with the fences that it will get.

        Raises:
            RequestError: SHARDS_TIED, NAMESPACE_MOVING, or a shard does not answer.
        """
        state = self._replica.state
        grants = [
            (prefix, policy.name)
            for policy in policies
            for prefix in policy.fence_prefixes
            if not state.access.policy(policy.name).allows_fence(prefix)
        ]
        if not (grants and state.sharding.is_sharded and state.access.enabled):
            return
        call, wait_s = self._routing.peers.call, min(CALL_TIMEOUT_S, timeout_s)
        shards = state.sharding.active()
        found = await asyncio.gather(
            *(call(s.id, LIVE_FENCES, grants, timeout_s=wait_s) for s in shards)
        )
        for holder, user, resource in sorted(each for answer in found for each in answer):
            for namespace in holder, user:
                if fence_ties.is_moving(self._replica.state, namespace):
                    raise status.of_rejected(ownership.moving(namespace))
            shard = fence_ties.located(self._replica.state, user) or HOME
            own = fence_ties.located(self._replica.state, holder)
            if own is None and not validate_only:
                await self._replica.execute(PlaceNamespace(holder, shard), timeout=timeout_s)
                own = fence_ties.located(self._replica.state, holder)
            if own not in (None, shard):
                problem = (
                    f"fence {resource}, last advanced by {user}, is in shard {shard}, but {holder} "
                    f"is in shard {own}"
                )
                raise status.of_rejected(fence_ties.tie_refusal(problem, holder, shard))

    async def _live_fences(self, grants: list[tuple[str, str]]) -> list[tuple[str, str, str]]:
        await self._replica.engine.read_barrier()
        state, holders = self._replica.state, fence_ties.Holders(grants)
        found: dict[tuple[str, str], str] = {}
        async for part in TimeSlice(self._replica.clock).parts(list(state.fences), SCAN_STEP):
            for fence in filter(None, map(state.fence, part)):
                for holder in holders.of(fence.resource):
                    found.setdefault((holder, namespace_of(fence.run)), fence.resource)
        return [(*names, resource) for names, resource in found.items() if names[0] != names[1]]

    async def _get(
        self, method: Method, request: fence_pb2.GetFenceRequest, context: CallContext
    ) -> fence_pb2.GetFenceResponse:
        """Reads a fence that belongs to no namespace by its name or by a prefix."""
        state = self._replica.state
        shards = [each.id for each in state.sharding.active()] if state.access.enabled else [HOME]
        ask = self._routing.ask
        answers = await asyncio.gather(*(ask(shard, method, request, context) for shard in shards))
        responses = map(fence_pb2.GetFenceResponse.FromString, answers)
        return max(responses, key=lambda response: response.fence.highest_token)
