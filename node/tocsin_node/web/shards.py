"""Keeps the web process serving while a shard, even home, does not answer.

Every port serves every namespace, so calls enter through home while it answers, and otherwise
through another shard. Each shard has its own call slots, so a frozen one cannot take them all.
"""

from __future__ import annotations

import asyncio
import functools
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from google.protobuf.descriptor import Descriptor

from tocsin._transport.directory import Directory
from tocsin.errors import ApiError, NotAllowed, Overloaded, Unavailable
from tocsin.v1.shard_pb2 import GetDirectoryRequest, GetDirectoryResponse
from tocsin_node.admission import NAME_PART
from tocsin_node.core.sharding import HOME
from tocsin_node.runtime.tasks import spawn
from tocsin_node.runtime.turns import Turns
from tocsin_node.service.methods import METHODS, Method, Scope

HEAD_START_S = 0.5  # for home to answer a lookup before the other shards are asked too
LOOKUP_WAIT_S = 1.0
REFRESH_EVERY_S = 10.0

# Groups of slots besides those of the shards.
_DIRECT = -1  # calls that the receiving process answers by itself
_WIDE = -2  # calls that may wait for any shard

# These act on the shard whose port is called, which users of the HTTP API expect to be home.
_ABOUT_HOME = {
    f"ClusterService/{name}"
    for name in ("TransferLeadership", "RequireSchema", "ListEndpoints", "GetDiagnostics")
}

Ask = Callable[[int, GetDirectoryRequest], Awaitable[GetDirectoryResponse]]


class Shards:
    """What the web process knows about shards. Lookups use the token of the current call.

    Args:
        addresses: by shard and member, the API addresses that are known without a lookup.
        ask: makes one try of a lookup at a shard.
        slots: the number of calls in flight for each group.

    Attributes:
        entry: the shard whose ports are called.
    """

    def __init__(self, addresses: Mapping[int, Mapping[str, str]], ask: Ask, slots: int) -> None:
        self.entry = HOME
        self.is_sharded = bool(addresses)
        self.directory = Directory()
        self.directory.addresses = {shard: dict(each) for shard, each in addresses.items()}
        self._ask = ask
        self._slots: defaultdict[int, Turns] = defaultdict(lambda: Turns(slots))
        self._answered = -math.inf

    def entry_for(self, request: Any) -> int:
        if self.entry == HOME or _row(request.DESCRIPTOR).name in _ABOUT_HOME:
            return HOME
        return self.entry

    def slots(self, request: Any) -> Turns:
        return self._slots[self.group(request)]

    def group(self, request: Any) -> int:
        """The slot group of a request. Calls of one group wait for the same shards."""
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
        if not self.is_sharded:
            return
        namespace = _namespace(request)
        if namespace and not self.directory.knows(namespace):
            await self.directory.learn(self._look_up, namespace, LOOKUP_WAIT_S)
        elif self.entry != HOME or time.monotonic() - self._answered > REFRESH_EVERY_S:
            self.directory.refresh(self._look_up)

    def doubt(self, request: Any) -> None:
        """After a failure or a silence, finds out in the background which shard answers."""
        if self.is_sharded:
            self.directory.refresh(self._look_up, _namespace(request))

    def note_sharded(self) -> None:
        """Learns the other shards' addresses while home still answers."""
        if not self.is_sharded:
            self.is_sharded = True
            self.directory.refresh(self._look_up)

    def note_owner(self, request: Any, shard: int) -> None:
        if namespace := _namespace(request):
            self.directory.note_owner(namespace, shard)

    async def _look_up(self, namespaces: Sequence[str]) -> GetDirectoryResponse:
        """The first shard to answer becomes the entry. Refusing the token is an answer too."""
        request = GetDirectoryRequest(namespaces=namespaces)

        async def ask(shard: int) -> tuple[int, GetDirectoryResponse | ApiError]:
            try:
                return shard, await self._ask(shard, request)
            except ApiError as error:
                return shard, error

        def start(shard: int) -> asyncio.Task[tuple[int, GetDirectoryResponse | ApiError]]:
            return spawn(ask(shard), "looking up the shards")

        tasks = [start(HOME)]
        try:
            await asyncio.wait(tasks, timeout=HEAD_START_S)
            if not (tasks[0].done() and _is_answer(tasks[0].result()[1])):
                tasks += map(start, self.directory.addresses.keys() - {HOME})
            for task in asyncio.as_completed(tasks):
                shard, found = await task
                if not _is_answer(found):
                    continue
                self.entry = shard
                if isinstance(found, ApiError):
                    raise found
                self._answered = time.monotonic()
                self.directory.update(found)
                return found
        finally:
            for each in tasks:
                each.cancel()
        raise Unavailable("no shard answers")


def _is_answer(found: GetDirectoryResponse | ApiError) -> bool:
    return isinstance(found, GetDirectoryResponse | NotAllowed | Overloaded)


def _namespace(request: Any) -> str:
    """The one valid namespace that a request names, or else ""."""
    named = _row(request.DESCRIPTOR).namespaces(request)
    return named[0] if len(named) == 1 and NAME_PART.fullmatch(named[0]) else ""


@functools.cache
def _row(request: Descriptor) -> Method:
    return next(
        METHODS[f"/{service.full_name}/{method.name}"]
        for service in request.file.services_by_name.values()
        for method in service.methods
        if method.input_type is request
    )
