"""Calls to and from other shards over the API ports. Implements `shards.procedures.Peers`."""

import asyncio
from collections.abc import AsyncGenerator, Mapping
from typing import Any, TypeVar

import grpc
import msgspec
from google.protobuf.message import Message
from google.rpc import status_pb2

from tocsin._transport.addresses import shift_port
from tocsin_node.admission import RequestError
from tocsin_node.api.forwarder import Forwarder, serialize
from tocsin_node.api.interceptor import abort
from tocsin_node.api.metadata import DETAILS_KEY, Metadata, caller_metadata, onward_timeout
from tocsin_node.api.peer_links import PING_PATH, STREAM_PREFER_OWN_S, PeerLinks
from tocsin_node.core.command import ShardCommand, encode
from tocsin_node.core.result import Result
from tocsin_node.group import RaftGroup
from tocsin_node.security import node_proof
from tocsin_node.security.certs import NodeName
from tocsin_node.security.reloading import NodeCertificates
from tocsin_node.service import status
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Effect, Method, Scope
from tocsin_node.service.routing import ConnectionLost
from tocsin_node.service.terms import TermWatch
from tocsin_node.shards.procedures import CALL_TIMEOUT_S, EXECUTE, Procedure, Procedures

CALL_PATH = "/tocsin.internal.Shards/Call"
RETRY_S = 0.1
_NOT_SERVING = ("NOT_LEADER", "NO_LEADER", "LEADER_NOT_READY", "SHUTTING_DOWN")

_Request = TypeVar("_Request")
_Response = TypeVar("_Response")


class _Envelope(msgspec.Struct, frozen=True, array_like=True):
    proof: node_proof.Proof
    shard: int
    procedure: str
    body: bytes
    forwarded: bool = False


class GrpcPeers:
    def __init__(self, group: RaftGroup, forwarder: Forwarder, procedures: Procedures) -> None:
        self.certificates: NodeCertificates | None = None  # set when the server starts
        self._replica = group.replica
        self._config = group.replica.config
        self._leadership = group.leadership
        self._forwarder = forwarder
        self._procedures = procedures
        self._terms = TermWatch(group.leadership)
        self.links = PeerLinks(
            group.leadership.node_id, forwarder, self.addresses, group.replica.clock.elapsed_ms
        )

    def addresses(self, shard: int) -> Mapping[str, str]:
        own = self._replica.engine.members.addresses("api")
        if shard == self._config.shard_id:
            return own
        record = self._replica.state.sharding.shard(shard)
        if record is None:
            raise RequestError("SHARD_NOT_FOUND", f"there is no shard {shard}", (), _named(shard))
        shift = record.port_offset - self._config.port_offset
        return {member: shift_port(address, shift) for member, address in own.items()}

    async def connect(self, shard: int, timeout_s: float, method: Method) -> grpc.aio.Channel:
        excluded, problem = self._excluded(shard, method)
        self.links.forget(shard)  # a stream is not watched, so check now
        prefer_own_s = min(STREAM_PREFER_OWN_S, timeout_s / 2)
        try:
            async with asyncio.timeout(timeout_s):
                chosen = await self.links.choose(shard, excluded, prefer_own_s=prefer_own_s)
        except TimeoutError:
            chosen = None
        if chosen is None:
            raise _unavailable(shard, problem)
        return self._forwarder.channel(chosen[1])

    async def forward(
        self, shard: int, method: Method, request: Message, context: CallContext
    ) -> bytes:
        data = serialize(request)
        tried, problem = self._excluded(shard, method)
        while chosen := await self.links.choose(shard, tried):
            member, address = chosen
            timeout_s = context.timeout_s()
            metadata = caller_metadata(context, shard) + onward_timeout(context, timeout_s)
            try:
                return await self._send(address, method.path, data, timeout_s, metadata)
            except RequestError as error:
                if error.reason not in _NOT_SERVING:
                    raise
                problem = error.message
            except (ConnectionLost, TimeoutError) as error:
                self.links.forget(shard)
                if method.effect is Effect.WRITE:
                    raise RequestError(
                        "OUTCOME_UNKNOWN",
                        f"shard {shard} did not answer: the request may have taken effect; "
                        "retry with the same request id",
                        detail={"request_id": getattr(request, "request_id", ""), **_named(shard)},
                    ) from error
                if isinstance(error, TimeoutError):
                    raise _unavailable(shard, "it did not answer in time") from error
            tried.add(member)
        raise _unavailable(shard, problem)

    async def stream(
        self, shard: int, method: Method, request: Message, context: CallContext
    ) -> AsyncGenerator[bytes]:
        excluded, problem = self._excluded(shard, method)
        if (chosen := await self.links.choose(shard, excluded)) is None:
            raise _unavailable(shard, problem)
        address = chosen[1]
        stub: Any = self._forwarder.channel(address).unary_stream(method.path)
        call = stub(serialize(request), metadata=caller_metadata(context, shard))
        try:
            try:
                while (frame := await self.links.watch(address, call.read())) is not grpc.aio.EOF:
                    yield frame
            except grpc.aio.AioRpcError as error:
                raise peer_error(error) from error
        except RequestError as error:
            if error.reason not in _NOT_SERVING:
                raise
            self.links.forget(shard)
            raise _unavailable(shard, error.message) from error
        except (ConnectionLost, TimeoutError) as error:
            self.links.forget(shard)
            raise _unavailable(
                shard, f"lost the connection to its process on {chosen[0]}"
            ) from error
        finally:
            call.cancel()

    def _excluded(self, shard: int, method: Method) -> tuple[set[str], str]:
        """The members that must not get a user's call, and the problem if no other answers."""
        if method.scope is not Scope.PROCESS:
            return set(), "none of its processes answers"
        own = self._leadership.node_id
        return set(self.addresses(shard)) - {own}, f"its process on {own} does not answer"

    async def call(
        self,
        shard: int,
        procedure: Procedure[_Request, _Response],
        request: _Request,
        *,
        timeout_s: float = CALL_TIMEOUT_S,
        member: str | None = None,
    ) -> _Response:
        body = msgspec.msgpack.encode(request)
        problems = ["it did not answer in time"]
        avoid = set(self.addresses(shard)) - {member} if member else set()
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    answer = await self._try(
                        shard, procedure.name, body, timeout_s, problems, avoid=avoid
                    )
                    if answer is not None:
                        return msgspec.msgpack.decode(answer, type=procedure.response)
                    await asyncio.sleep(RETRY_S)
        except TimeoutError:
            raise _unavailable(shard, problems[-1]) from None

    async def execute(
        self, shard: int, command: ShardCommand, *, timeout_s: float = CALL_TIMEOUT_S
    ) -> Result:
        executed = await self.call(shard, EXECUTE, encode(command), timeout_s=timeout_s)
        result = executed.applied or executed.rejected
        assert result is not None
        return result

    def register(self, server: grpc.aio.Server) -> None:
        async def ping(data: bytes, call: Any) -> bytes:
            return b""

        service, _, _ = CALL_PATH[1:].partition("/")
        handlers: dict[str, Any] = {
            path.rpartition("/")[2]: grpc.unary_unary_rpc_method_handler(handler)
            for path, handler in ((CALL_PATH, self._serve), (PING_PATH, ping))
        }
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, handlers)])

    async def _try(
        self,
        shard: int,
        name: str,
        body: bytes,
        timeout_s: float,
        problems: list[str],
        *,
        avoid: set[str],
    ) -> bytes | None:
        """Asks each member at most once. Returns None if the shard has no serving leader."""
        if self.certificates is None:  # an embedded node, which has no network and no other shard
            if not self._leadership.serves:
                raise _unavailable(shard, f"node {self._leadership.node_id} is not its leader")
            return await self._procedures.serve(name, body)
        tried: set[str] = set()
        while chosen := await self.links.choose(shard, tried | avoid):
            member, address = chosen
            try:
                envelope = self._envelope(member, shard, name, body)
                return await self._send(address, CALL_PATH, envelope, timeout_s)
            except RequestError as error:
                if error.reason not in (*_NOT_SERVING, "OUTCOME_UNKNOWN"):
                    raise
                problems.append(error.message)
            except ConnectionLost:
                self.links.forget(shard)
            tried.add(member)
        if not tried:
            raise _unavailable(shard, "none of its processes answers")
        return None

    def _envelope(
        self, member: str, shard: int, name: str, body: bytes, *, forwarded: bool = False
    ) -> bytes:
        assert self.certificates is not None
        receiver = NodeName(self._config.cluster_id, member)
        proof = node_proof.make(self.certificates.current.pem, receiver)
        return msgspec.msgpack.encode(_Envelope(proof, shard, name, body, forwarded))

    async def _send(
        self, address: str, path: str, data: bytes, timeout_s: float, metadata: Metadata = ()
    ) -> bytes:
        """Raises the other node's RequestError, ConnectionLost or TimeoutError."""
        stub: Any = self._forwarder.channel(address).unary_unary(path)
        try:
            call = stub(data, timeout=timeout_s, metadata=metadata)
            response: bytes = await self.links.watch(address, call)
        except grpc.aio.AioRpcError as error:
            raise peer_error(error) from error
        return response

    async def _serve(self, data: bytes, call: Any) -> bytes:
        try:
            envelope = self._admit(data)
            leadership = self._leadership
            if leadership.serves or not self._procedures.needs_leader(envelope.procedure):
                return await self._procedures.serve(envelope.procedure, envelope.body)
            return await self._ask_leader(envelope, call.time_remaining() or CALL_TIMEOUT_S)
        except Exception as error:
            await abort(call, status.refusal_of(error) or status.internal(error, method=CALL_PATH))

    def _admit(self, data: bytes) -> _Envelope:
        refusal = RequestError("UNAUTHENTICATED", "only members of this cluster may make this call")
        try:
            envelope = msgspec.msgpack.decode(data, type=_Envelope)
        except msgspec.DecodeError, UnicodeDecodeError:
            raise refusal from None
        assert self.certificates is not None
        own = NodeName(self._config.cluster_id, self._leadership.node_id)
        sender = node_proof.sender(envelope.proof, self.certificates.current.pem.ca, own)
        if sender is None or self._replica.engine.members.is_removed(sender):
            raise refusal
        if envelope.shard != self._config.shard_id:
            message = f"this port belongs to shard {self._config.shard_id}"
            raise _unavailable(envelope.shard, message)
        return envelope

    async def _ask_leader(self, envelope: _Envelope, timeout_s: float) -> bytes:
        own_id, leader_id = self._leadership.node_id, self._leadership.leader_id
        addresses = self.addresses(envelope.shard)
        if envelope.forwarded or not leader_id or leader_id == own_id or leader_id not in addresses:
            raise RequestError("NO_LEADER", f"node {own_id} has no leader")
        data = self._envelope(
            leader_id, envelope.shard, envelope.procedure, envelope.body, forwarded=True
        )
        try:
            async with self._terms.until_change():
                return await self._send(addresses[leader_id], CALL_PATH, data, timeout_s)
        except ConnectionLost, TimeoutError:
            raise RequestError("NO_LEADER", f"node {own_id} lost leader {leader_id}") from None


def peer_error(error: grpc.aio.AioRpcError) -> RequestError | ConnectionLost | TimeoutError:
    """The other node's own error, or what went wrong on the way."""
    for key, value in error.trailing_metadata() or ():
        if key == DETAILS_KEY and isinstance(value, bytes):
            return status.from_status(status_pb2.Status.FromString(value))
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return TimeoutError()
    return ConnectionLost()


def _unavailable(shard: int, problem: str) -> RequestError:
    message = f"shard {shard} is unavailable: {problem}"
    return RequestError("SHARD_UNAVAILABLE", message, detail=_named(shard))


def _named(shard: int) -> dict[str, str]:
    return {"shard": str(shard)}
