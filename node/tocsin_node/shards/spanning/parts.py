"""Serves one shard's part of a call, and reports which namespaces the answer covers."""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import msgspec
from google.protobuf import descriptor_pool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from tocsin_node.admission import RequestError
from tocsin_node.core.movement import ArrivalStep, MoveState, Step
from tocsin_node.core.store.state import State
from tocsin_node.replica import Replica
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.service.access.guard import Guard
from tocsin_node.service.call_queue import CallQueue
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import METHODS, PATH_PREFIX, Method
from tocsin_node.shards.procedures import Procedure, Procedures
from tocsin_node.shards.spanning.ticks import Ticks


class Version(NamedTuple):
    """Changes whenever a move takes namespaces from a shard or brings it some.

    Each epoch is that of the newest move in its direction.
    """

    departure: int = 0
    departed: bool = False
    arrival: int = 0
    arrived: bool = False


class Part(msgspec.Struct, frozen=True, array_like=True):
    """A user's call, for one shard.

    Attributes:
        past_ms: first let the shard's log pass this cluster time.
        position: where a feed continues; see its module.
    """

    method: str
    request: bytes
    authorization: str
    request_time_ms: int
    timeout_s: float
    past_ms: int = 0
    position: Any = None


class Answer(msgspec.Struct, frozen=True, array_like=True):
    """One shard's answer to a `Part`.

    Attributes:
        notes: what the merger needs beyond the response.
        shards: the active shards that this one knows of.
        time_ms: the response covers every entry with an earlier cluster time.
        owned: the namespaces that the caller's roles name, and that this shard owns.
    """

    response: bytes
    notes: Any
    version: Version
    shards: list[int]
    time_ms: int
    owned: list[str]


PART = Procedure("spanning.part", Part, Answer)
STALE_PART = Procedure("spanning.stale_part", Part, Answer, any_node=True)
VERSION = Procedure("spanning.version", float, Version)  # takes a timeout in seconds

# Given the request, its context and `Part.position`, returns the response and `Answer.notes`.
Reader = Callable[[Any, CallContext, Any], Awaitable[tuple[Message, Any]]]


class Parts:
    """Serves this shard's parts. `forget_scans` discards cached scans that may predate a move."""

    def __init__(
        self,
        replica: Replica,
        procedures: Procedures,
        guard: Guard,
        queue: CallQueue,
        *,
        ticks: Ticks,
        forget_scans: Callable[[], None],
    ) -> None:
        self.readers: dict[str, Reader] = {}  # by method name
        self._replica = replica
        self._guard = guard
        self._queue = queue
        self._ticks = ticks
        self._forget_scans = forget_scans
        self._scanned = Version()
        procedures.add(PART, self._serve)
        procedures.add(STALE_PART, self._serve)
        procedures.add(VERSION, self._confirmed_version)

    async def _serve(self, part: Part) -> Answer:
        method, replica = METHODS[PATH_PREFIX + part.method], self._replica
        context = _context(part, replica)
        await self._guard.authenticate(method, context)
        if part.past_ms:
            await self._ticks.wait_past(part.past_ms)
        version, time_ms = _version(replica.state), replica.state.time_ms
        shards = active_shards(replica.state)
        if version != self._scanned:
            self._scanned = version
            self._forget_scans()
        notes: Any = None

        async def read(request: Message, context: CallContext) -> Message:
            nonlocal notes
            response, notes = await self.readers[method.name](request, context, part.position)
            return response

        handler = self._guard.protect(method, self._queue.wrap(method, read))
        try:
            response = await handler(request_type(method).FromString(part.request), context)
        except LookupError:  # a move may have deleted a record while the handler paused
            self._require(version)
            raise
        self._require(version)
        shards = sorted({*shards, *active_shards(replica.state)})
        owned = sorted(filter(replica.state.sharding.owns, viewed(context.caller) or ()))
        return Answer(response.SerializeToString(), notes, version, shards, time_ms, owned)

    def _require(self, version: Version) -> None:
        if _version(self._replica.state) != version:
            raise moving(self._replica.config.shard_id)

    async def _confirmed_version(self, timeout_s: float) -> Version:
        await self._replica.engine.read_barrier(timeout=timeout_s)
        return _version(self._replica.state)


def plain(handler: Callable[[Any, CallContext], Awaitable[Message]]) -> Reader:
    """The reader of a method whose response is all that its merger needs."""

    async def read(request: Message, context: CallContext, position: None) -> tuple[Message, None]:
        return await handler(request, context), None

    return read


def viewed(caller: Caller) -> frozenset[str] | None:
    """The namespaces that a caller's lists cover; None if they can cover all."""
    return None if caller.sees_totals else caller.scopes[Role.VIEWER]


def active_shards(state: State) -> list[int]:
    return [shard.id for shard in state.sharding.active()]


def moving(shard: int) -> RequestError:
    message = f"namespaces are moving to or from shard {shard}; retry"
    return RequestError("NAMESPACE_MOVING", message, detail={"shard": str(shard)})


def request_type(method: Method) -> Any:
    return GetMessageClass(_descriptor(method).input_type)


def response_type(method: Method) -> Any:
    return GetMessageClass(_descriptor(method).output_type)


def _descriptor(method: Method) -> Any:
    pool: Any = descriptor_pool.Default()
    return pool.FindMethodByName(method.path[1:].replace("/", "."))


def _version(state: State) -> Version:
    """Raises NAMESPACE_MOVING while the shard holds only a part of some namespace."""
    departure, arrival = state.moves.departure, state.moves.arrival
    if (departure and departure.step is Step.PURGING) or (
        arrival and arrival.step is ArrivalStep.INSTALLING
    ):
        raise moving(state.sharding.shard_id)
    return Version(
        departure.epoch if departure else 0,
        departure is not None
        and departure.state is MoveState.MOVED
        and departure.step is not Step.RELEASED,
        arrival.epoch if arrival else 0,
        arrival is not None and arrival.step is ArrivalStep.ACTIVE,
    )


def _context(part: Part, replica: Replica) -> CallContext:
    start_ms = replica.clock.elapsed_ms()

    async def write(message: Message) -> None:
        raise AssertionError("a part is a unary call")

    return CallContext(
        lambda: part.timeout_s - (replica.clock.elapsed_ms() - start_ms) / 1_000,
        write,
        part.request_time_ms,
        authorization=part.authorization,
        shard=replica.config.shard_id,
    )
