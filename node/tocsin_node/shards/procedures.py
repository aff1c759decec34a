"""Internal calls between shards: how they are declared, served and made."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, Protocol, TypeVar

import msgspec
from google.protobuf.message import Message

from tocsin_node.admission import RequestError
from tocsin_node.core.command import ShardCommand
from tocsin_node.core.result import Applied, Rejected, Result
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method

CALL_TIMEOUT_S = 5.0

_Request = TypeVar("_Request")
_Response = TypeVar("_Response")


@dataclass(frozen=True)
class Procedure(Generic[_Request, _Response]):
    """An internal call. It must be safe to repeat, and msgspec must be able to encode its types.

    Attributes:
        any_node: the node that receives it answers from its own state, rather than the leader.
    """

    name: str
    request: type[_Request]
    response: type[_Response]
    any_node: bool = False


class Executed(msgspec.Struct, frozen=True, array_like=True):
    applied: Applied | None = None
    rejected: Rejected | None = None


EXECUTE = Procedure("execute", bytes, Executed)  # an encoded ShardCommand


class Procedures:
    """The handlers of one process."""

    def __init__(self) -> None:
        self._handlers: dict[str, tuple[Procedure[Any, Any], Callable[[Any], Awaitable[Any]]]] = {}

    def add(
        self,
        procedure: Procedure[_Request, _Response],
        handler: Callable[[_Request], Awaitable[_Response]],
    ) -> None:
        assert procedure.name not in self._handlers, f"{procedure.name} already has a handler"
        self._handlers[procedure.name] = procedure, handler

    def needs_leader(self, name: str) -> bool:
        return name not in self._handlers or not self._handlers[name][0].any_node

    async def serve(self, name: str, body: bytes) -> bytes:
        if name not in self._handlers:
            raise RequestError("SCHEMA_TOO_OLD", f"a node does not know {name}; upgrade all nodes")
        procedure, handler = self._handlers[name]
        request = msgspec.msgpack.decode(body, type=procedure.request)
        return msgspec.msgpack.encode(await handler(request))


class Peers(Protocol):
    """Reaches any shard, including this process's own.

    Calls raise RequestError: the other shard's own, SHARD_UNAVAILABLE, or OUTCOME_UNKNOWN for a
    user's write. A procedure may have run even if it raises SHARD_UNAVAILABLE.
    """

    def addresses(self, shard: int) -> Mapping[str, str]:
        """The shard's API addresses by member."""

    async def call(
        self,
        shard: int,
        procedure: Procedure[_Request, _Response],
        request: _Request,
        *,
        timeout_s: float = CALL_TIMEOUT_S,
        member: str | None = None,
    ) -> _Response:
        """Runs a procedure. It waits out an election until the timeout.

        Args:
            member: the one member to ask, for a procedure with `any_node`.
        """

    async def execute(
        self, shard: int, command: ShardCommand, *, timeout_s: float = CALL_TIMEOUT_S
    ) -> Result:
        """Proposes a command. The value of its result arrives as lists, strings and numbers."""

    async def forward(
        self, shard: int, method: Method, request: Message, context: CallContext
    ) -> bytes:
        """Makes a user's unary call, pinned to the shard. Returns the serialized response."""

    def stream(
        self, shard: int, method: Method, request: Message, context: CallContext
    ) -> AsyncGenerator[bytes]:
        """As `forward`, for a server stream."""

    async def connect(self, shard: int, timeout_s: float, method: Method) -> Any:
        """A gRPC channel to a process of the shard that answers, and may serve the method."""
