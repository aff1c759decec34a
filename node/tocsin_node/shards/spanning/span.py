"""Asks all shards, and checks that their answers together cover each namespace exactly once.

Each answer carries its shard's `Version`. If the leaders report the same versions after all
answers are in, there was an instant at which all of them held. Such a set of versions stays valid,
so the second round is needed only once after a move.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, NamedTuple, TypeVar

from google.protobuf.message import Message

from tocsin_node.admission import RequestError
from tocsin_node.runtime.tasks import spawn
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.shards.node import ShardNode
from tocsin_node.shards.spanning import parts
from tocsin_node.shards.spanning.parts import Answer, Part, Version

PROBE_AFTER_S = 0.5  # a shard that has not answered by then must show that it has a leader
PROBE_S = 1.5
MOVE_PATIENCE_S = 1.0  # how long the node retries a call that a move disturbs
RETRY_S = 0.05

_T = TypeVar("_T")


class Reply(NamedTuple):
    """One shard's `Answer`, with its response decoded."""

    response: Any
    notes: Any
    version: Version
    time_ms: int


Merge = Callable[["Span", Any], Awaitable[Message]]


class Spans:
    """Runs the calls that need every shard."""

    def __init__(self, node: ShardNode) -> None:
        self.node = node
        self._confirmed: dict[int, Version] = {}

    async def run(
        self,
        method: Method,
        request: Message,
        context: CallContext,
        merge: Merge,
        *,
        partial: bool,
        namespaces: frozenset[str] | None = None,
    ) -> Message:
        """Runs one call across the shards.

        Args:
            partial: leave out the shards that cannot answer, and list them in `context.missing`.
            namespaces: all that the result depends on. It is complete once their owners answer.
        """
        clock = self.node.replica.clock
        last_try_ms = clock.elapsed_ms() + 1_000 * min(MOVE_PATIENCE_S, context.timeout_s() / 2)
        missing: dict[int, RequestError] = {}
        may_omit = partial or namespaces is not None
        while True:
            span = Span(self.node, method, context, missing if may_omit else None)
            try:
                response = await merge(span, request)
                await self._confirm(span, stale_ok=method.is_local(request))
            except RequestError as error:
                if error.reason not in ("NAMESPACE_MOVING", "WRONG_SHARD"):
                    raise
                if clock.elapsed_ms() >= last_try_ms:
                    if not may_omit or "shard" not in error.detail:
                        raise
                    missing.setdefault(int(error.detail["shard"]), error)
                await asyncio.sleep(RETRY_S)
            else:
                if missing and namespaces is not None and span.covers(namespaces):
                    missing.clear()
                if missing and not partial:
                    raise next(iter(missing.values()))
                context.missing = sorted(missing)
                return response

    async def _confirm(self, span: Span, *, stale_ok: bool) -> None:
        versions = span.versions
        if versions.items() <= self._confirmed.items() or set(versions.values()) <= {Version()}:
            return
        arrived = {each.arrival for each in versions.values() if each.arrived}
        for shard, version in versions.items():
            if version.departure in arrived and not version.departed:
                raise parts.moving(shard)  # its old copy is still there

        async def check(shard: int) -> None:
            try:
                current = await span.probe(shard)
            except RequestError as error:
                if not stale_ok or error.reason != "SHARD_UNAVAILABLE":
                    raise
            else:
                if current != versions[shard]:
                    raise parts.moving(shard)

        if len(await span.each(list(versions), check)) < len(versions):
            raise parts.moving(max(span.missing or ()))  # read again without the lost shard
        self._confirmed = versions


class Span:
    """One attempt at a call.

    Attributes:
        missing: the shards that are left out, each with its error; None if all must answer.
    """

    def __init__(
        self,
        node: ShardNode,
        method: Method,
        context: CallContext,
        missing: dict[int, RequestError] | None,
    ) -> None:
        self.method = method
        self.context = context
        self.missing = missing
        self.clock = node.replica.clock
        self.shards = parts.active_shards(node.replica.state)
        if missing:
            self.shards = [shard for shard in self.shards if shard not in missing]
        self.versions: dict[int, Version] = {}
        self._owned: dict[int, list[str]] = {}
        self._node = node

    def covers(self, namespaces: frozenset[str]) -> bool:
        """Whether the shards that have answered own all of these namespaces."""
        left_out = self.missing or ()
        owned = (names for shard, names in self._owned.items() if shard not in left_out)
        return not namespaces.difference(*owned)

    async def ask_all(self, request: Message, **options: Any) -> dict[int, Reply]:
        return await self.ask(dict.fromkeys(self.shards, request), **options)

    async def ask(
        self, requests: Mapping[int, Message], *, past_ms: int = 0, position: Any = None
    ) -> dict[int, Reply]:
        """The replies by shard, in the order of the requests. Missing shards have none."""
        context, parse = self.context, parts.response_type(self.method).FromString

        async def one(shard: int) -> Reply:
            request = requests[shard]
            caller = context.authorization, context.request_time_ms, context.timeout_s()
            part = Part(self.method.name, request.SerializeToString(), *caller, past_ms, position)
            if self.method.is_local(request):
                answer = await self._call(shard, parts.STALE_PART, part, part.timeout_s)
            else:
                answer = await self._at_leader(shard, part)
            if self.versions.setdefault(shard, answer.version) != answer.version:
                raise parts.moving(shard)
            self._check_shards(answer.shards)
            self._owned[shard] = answer.owned
            return Reply(parse(answer.response), answer.notes, answer.version, answer.time_ms)

        replies = await self.each(requests, one)
        if not self.versions:
            names = ", ".join(map(str, sorted(self.missing or ())))
            raise RequestError("SHARD_UNAVAILABLE", f"no shard can answer; tried {names}")
        return replies

    async def probe(self, shard: int) -> Version:
        """Raises SHARD_UNAVAILABLE unless the shard has a leader that a majority follows."""
        timeout_s = min(PROBE_S, self.context.timeout_s())
        version: Version = await self._call(shard, parts.VERSION, timeout_s, timeout_s)
        return version

    async def each(
        self, shards: Iterable[int], work: Callable[[int], Awaitable[_T]]
    ) -> dict[int, _T]:
        """Works on all shards at once. The first error ends the work on the others."""

        async def one(shard: int) -> list[_T]:
            try:
                return [await work(shard)]
            except RequestError as error:
                if self.missing is None or error.reason != "SHARD_UNAVAILABLE":
                    raise
                self.missing[shard] = error
                return []

        tasks = {
            shard: spawn(one(shard), "asking a shard", expected=(Exception,)) for shard in shards
        }
        try:
            results = await asyncio.gather(*tasks.values())
        finally:
            for task in tasks.values():
                task.cancel()
        return {shard: found[0] for shard, found in zip(tasks, results, strict=True) if found}

    async def _at_leader(self, shard: int, part: Part) -> Answer:
        """Asks a shard's leader. A slow one gets the whole deadline; a missing one fails early."""
        calling = self._call(shard, parts.PART, part, part.timeout_s)
        call = spawn(calling, "asking a shard", expected=(Exception,))
        try:
            while not (await asyncio.wait([call], timeout=PROBE_AFTER_S))[0]:
                await self.probe(shard)
            answer: Answer = call.result()
            return answer
        finally:
            call.cancel()

    async def _call(self, shard: int, procedure: Any, request: Any, timeout_s: float) -> Any:
        try:
            return await self._node.peers.call(shard, procedure, request, timeout_s=timeout_s)
        except RequestError as error:
            if error.reason == "SHARD_NOT_FOUND":  # it was removed just now
                raise parts.moving(shard) from None
            raise

    def _check_shards(self, reported: list[int]) -> None:
        """This node's list of shards may be behind another shard's."""
        sharding = self._node.replica.state.sharding
        for shard in set(reported).difference(self.shards, self.missing or ()):
            is_removed = shard in sharding.shards and sharding.shard(shard) is None
            if not is_removed:
                raise parts.moving(shard)
