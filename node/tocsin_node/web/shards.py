"""Keeps the web process serving while a shard, even home, does not answer.

Every port serves every namespace, so calls enter through home while it answers, and otherwise
through another shard. Each shard has its own call slots, so a frozen one cannot take them all.
"""

import functools
import math
import random
import time
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from google.protobuf.descriptor import Descriptor, MethodDescriptor

from tocsin._transport.channel import BaseRouter, Caller, Pool
from tocsin._transport.retry import Failure
from tocsin.errors import NotAllowed, Overloaded
from tocsin.v1.access_pb2 import SignInRequest
from tocsin.v1.shard_pb2 import GetDirectoryRequest, GetDirectoryResponse
from tocsin_node.admission import NAME_PART
from tocsin_node.core.sharding import HOME
from tocsin_node.runtime.turns import Turns
from tocsin_node.service.methods import METHODS, Method, Scope
from tocsin_node.web.settings import Settings

SIGN_INS_MAX = 32
LOOKUP_S = 2.0
HEAD_START_S = 0.5  # for home to answer a lookup before the other shards are asked too
LOOKUP_WAIT_S = 1.0
REFRESH_EVERY_S = 10.0

# Groups of slots besides those of the shards.
_DIRECT = -1  # calls that the receiving process answers by itself
_WIDE = -2  # calls that may wait for any shard
_SIGN_IN = -3  # these may wait for an issuer, and have their own pool too

# These act on the shard whose port is called, which users of the HTTP API expect to be home.
_ABOUT_HOME = {
    f"ClusterService/{name}"
    for name in ("TransferLeadership", "RequireSchema", "ListEndpoints", "GetDiagnostics")
}


class Shards(BaseRouter):
    """The web process's pools. Lookups use the token of the current call.

    Args:
        slots: the number of calls in flight for each group.
    """

    refusals = (NotAllowed, Overloaded)
    hurries = True

    def __init__(self, settings: Settings, caller: Caller, slots: int) -> None:
        super().__init__(caller, settings.shards)
        self.is_sharded = bool(settings.shards)
        self._endpoints = settings.endpoints
        self._slots: defaultdict[int, Turns] = defaultdict(lambda: Turns(slots))
        self._slots[_SIGN_IN] = Turns(SIGN_INS_MAX)
        self._answered = -math.inf
        self.pools[_SIGN_IN, False] = Pool(settings.endpoints, caller)

    @property
    def entry(self) -> int:
        """The shard whose ports are called: the first to answer the last lookup."""
        return HOME if self.detour is None else self.detour

    def for_request(self, request: Any, *, follower: bool = False) -> Pool:
        if isinstance(request, SignInRequest):
            self.pools[_SIGN_IN, False].nodes.update(self.for_shard(HOME).members())
            return self.pools[_SIGN_IN, False]
        is_home = self.entry == HOME or _row(request.DESCRIPTOR).name in _ABOUT_HOME
        return self.for_shard(HOME if is_home else self.entry, follower=follower)

    def for_shard(self, shard: int, *, follower: bool = False) -> Pool:
        if (shard, follower) not in self.pools:
            nodes = self._endpoints if shard == HOME else self.directory.addresses[shard]
            for key, prefer in (False, lambda *_: None), (True, _OneFollower()):
                self.pools[shard, key] = Pool(
                    nodes, self.caller, prefer=prefer, on_shard=self._note_shard
                )
        return self.pools[shard, follower]

    async def way_to(self, node: str, request: Any) -> tuple[Pool, str]:
        pool = self.for_request(request)
        return pool if node in pool.nodes else self.for_shard(HOME), node

    def slots(self, request: Any) -> Turns:
        return self._slots[self.group(request)]

    def group(self, request: Any) -> int:
        """The slot group of a request. Calls of one group wait for the same shards."""
        if isinstance(request, SignInRequest):
            return _SIGN_IN
        if not self.is_sharded:
            return _DIRECT
        if namespace := _namespace(request):
            owner = self.directory.owner(namespace)
            return _WIDE if owner is None else owner
        method = _row(request.DESCRIPTOR)
        if method.scope is Scope.HOME or method.name in _ABOUT_HOME:
            return HOME
        if method.scope is Scope.OWNER or method.name == "AccessService/WhoAmI":
            return _DIRECT
        return _DIRECT if getattr(request, "own_shard_only", False) else _WIDE

    async def prepare(self, request: Any) -> None:
        """Looks up a namespace on its first use, and notices when home is back."""
        if not self.is_sharded or isinstance(request, SignInRequest):
            return
        namespace = _namespace(request)
        if namespace and not self.directory.knows(namespace):
            await self.directory.learn(namespace, LOOKUP_WAIT_S)
        elif self.entry != HOME or time.monotonic() - self._answered > REFRESH_EVERY_S:
            self.directory.refresh()

    def doubt(self, request: Any) -> None:
        """After a failure or a silence, finds out in the background which shard answers."""
        if self.is_sharded and not isinstance(request, SignInRequest):
            self.directory.refresh(_namespace(request))

    def lookup_delays(self) -> Mapping[int | None, float]:
        return {None: 0.0, **dict.fromkeys(self.directory.addresses.keys() - {HOME}, HEAD_START_S)}

    async def ask(self, shard: int | None, request: GetDirectoryRequest) -> GetDirectoryResponse:
        """Takes no slot, and does not retry: a throttled token must not delay others' lookups."""
        pool = self.for_shard(HOME if shard is None else shard)
        if shard is not None:
            pool.nodes.update(self.directory.addresses.get(shard, {}))
        node, found = await pool.choose(), None
        try:
            found = await pool.attempt(
                lambda s: s.shards.GetDirectory, request, node, LOOKUP_S, pinned=True
            )
        finally:
            if found is None or (isinstance(found, Failure) and not found.reason):
                pool.forget(node)  # the next lookup asks another node
        if isinstance(found, Failure):
            raise found.error(None)
        self._answered = time.monotonic()
        return found

    def _note_shard(self, port: int, owner: int | None, request: Any) -> None:
        if not self.is_sharded:
            self.is_sharded = True
            self.directory.refresh()  # for the other shards' addresses, while home still answers
        if owner is not None and (namespace := _namespace(request)):
            self.directory.note_owner(namespace, owner)


class _OneFollower:
    """Stays with one follower, so that successive reads do not go back in time."""

    _node = ""

    def __call__(self, pool: Pool, avoid: str | None) -> str | None:
        others = (node for node in pool.members() if node not in (pool.leader, avoid))
        followers = [node for node in others if pool.reaches(node)]
        if followers and self._node not in followers:
            self._node = random.choice(followers)  # noqa: S311 - only spreads the load
        return self._node if followers else None


def _namespace(request: Any) -> str:
    """The one valid namespace that a request names, or else ""."""
    named = _row(request.DESCRIPTOR).namespaces(request)
    return named[0] if len(named) == 1 and NAME_PART.fullmatch(named[0]) else ""


def method_of(request: Descriptor) -> MethodDescriptor:
    services = request.file.services_by_name.values()
    return next(
        each for service in services for each in service.methods if each.input_type is request
    )


@functools.cache
def _row(request: Descriptor) -> Method:
    method = method_of(request)
    return METHODS[f"/{method.containing_service.full_name}/{method.name}"]
