"""Adapts gRPC calls to the service layer: admit, decode, route, then encode the result or error.

Every response names the leader in its trailing metadata; streams also do so in initial metadata.
That is always the leader of this port's shard, whichever shard has answered.
"""

import asyncio
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
)
from contextlib import aclosing
from typing import Any, NoReturn

import grpc
from google.protobuf.message import Message

from tocsin_node.admission import RequestError
from tocsin_node.api.decoding import Decoder, Parse
from tocsin_node.api.fitting import serialize_fitted
from tocsin_node.api.forwarder import ForwardedError, serialize
from tocsin_node.api.metadata import (
    DETAILS_KEY,
    INVALID_SHARD,
    LEADER_ADDRESS_KEY,
    LEADER_ID_KEY,
    MISSING_SHARDS_KEY,
    OWNER_KEY,
    SHARD_KEY,
    TERM_KEY,
    Metadata,
    call_context,
)
from tocsin_node.api.relay import Relay
from tocsin_node.service.access import bare_names
from tocsin_node.service.access.guard import Guard
from tocsin_node.service.access.redaction import redacted
from tocsin_node.service.call_queue import CallQueue
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import METHODS, PATH_PREFIX, Effect, Method
from tocsin_node.service.routing import Router, UnaryHandler
from tocsin_node.service.status import to_status
from tocsin_node.shards.routing.errors import for_caller
from tocsin_node.shards.routing.routing import Routing

_HINT_KEYS = (SHARD_KEY, LEADER_ID_KEY, LEADER_ADDRESS_KEY, TERM_KEY)
_GRPC_CODES = {code.value[0]: code for code in grpc.StatusCode}


async def _refuse_unknown(requests: object, call: Any) -> None:
    """gRPC's own answer is "Method not found!", which does not say what to do."""
    await call.abort(
        grpc.StatusCode.UNIMPLEMENTED,
        "this node does not have the call, so it has another release than the client; upgrade "
        "the older of the two, and see the changelog for a call that was removed",
    )


# A call of any kind can be served as a stream in both directions.
_UNKNOWN: grpc.RpcMethodHandler[Any, Any] = grpc.stream_stream_rpc_method_handler(_refuse_unknown)


class RoutingInterceptor(grpc.aio.ServerInterceptor):
    """Wraps the handlers of the Tocsin services. The health service passes through unchanged."""

    def __init__(
        self,
        router: Router,
        guard: Guard,
        relay: Relay | None = None,
        queue: CallQueue | None = None,
        shards: Routing | None = None,
    ) -> None:
        self._shards = shards
        self.on_call: Callable[[], None] = lambda: None
        self._relay = relay
        self._queue = queue
        self._guard = guard
        self._decoder = Decoder()
        self._router = router
        self._wrapped: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}

    async def intercept_service(
        self,
        continuation: Callable[
            [grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any] | None]
        ],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        self.on_call()
        path = handler_call_details.method
        if not path.startswith(PATH_PREFIX):
            return await continuation(handler_call_details)
        if path not in self._wrapped:
            handler = await continuation(handler_call_details)
            if handler is None or path not in METHODS:
                return _UNKNOWN  # not cached: callers can send any number of unknown names
            self._wrapped[path] = self._wrap(METHODS[path], handler)
        return self._wrapped[path]

    def _wrap(self, method: Method, handler: Any) -> grpc.RpcMethodHandler[Any, Any]:
        # Requests stay bytes until the call is admitted. Decoding them here also makes a malformed
        # request INVALID_ARGUMENT, where gRPC would report INTERNAL.
        parse = handler.request_deserializer
        write = serialize_fitted if method.effect is Effect.WRITE else serialize
        if handler.unary_unary is not None:
            unary = handler.unary_unary
            if self._queue is not None:
                unary = self._queue.wrap(method, unary)
            serve = self._unary(method, self._guard.protect(method, unary), parse)
            return grpc.unary_unary_rpc_method_handler(serve, None, write)
        if handler.unary_stream is not None:
            serve = self._server_stream(method, handler.unary_stream, parse)
            return grpc.unary_stream_rpc_method_handler(serve, None, serialize)
        assert handler.stream_stream is not None, f"{method.name}: client streaming is unsupported"
        serve = self._bidirectional(method, handler.stream_stream, parse)
        return grpc.stream_stream_rpc_method_handler(serve, None, write)

    def _unary(self, method: Method, handler: UnaryHandler, parse: Parse) -> Callable[..., Any]:
        async def serve(data: bytes, call: Any) -> Message | bytes:
            request = None
            try:
                context = await self._admit(method, call, streaming=False)
                if method.permission.public:
                    self._guard.limit_public(len(data), context)
                request = await self._decoder.decode(parse, data, context.caller)
                team = self._guard.resolve_names(method, request, context)
                if self._shards is not None and self._shards.applies(context):
                    response = await self._shards.route(method, request, context)
                else:
                    response = await self._router.route(method, handler, request, context)
                if team is not None and team.has_named_columns:
                    response = bare_names.with_results(request, response)
            except Exception as error:
                await self._fail(call, error, method, request)
            trailing = self._leader_metadata()
            if context.owner is not None:
                trailing += ((OWNER_KEY, str(context.owner)),)
            if context.missing:
                trailing += ((MISSING_SHARDS_KEY, ",".join(map(str, context.missing))),)
            call.set_trailing_metadata(trailing)
            return response

        return serve

    def _server_stream(
        self, method: Method, handler: Callable[..., AsyncGenerator[Message]], parse: Parse
    ) -> Callable[..., Any]:
        async def serve(data: bytes, call: Any) -> None:
            await call.send_initial_metadata(self._leader_metadata())
            try:
                context = await self._admit(method, call, streaming=True)
                request = await self._decoder.decode(parse, data, context.caller)
                self._guard.resolve_names(method, request, context)
                self._guard.authorize(method, request, context)
                responses: AsyncGenerator[Message | bytes]
                if self._shards is None:
                    responses = redacted(handler(request, context), context)
                else:
                    responses = self._shards.stream(method, request, context)
                async with self._guard.stream(method, context), aclosing(responses):
                    async for response in responses:
                        await call.write(response)
            except Exception as error:
                await self._fail(call, error, method)
            call.set_trailing_metadata(self._leader_metadata())

        return serve

    def _bidirectional(
        self, method: Method, handler: Callable[..., Awaitable[None]], parse: Parse
    ) -> Callable[..., Any]:
        async def serve(frames: AsyncIterable[bytes], call: Any) -> None:
            # This shard's leader and term mean nothing to a worker whose session is with another.
            shards, hinted = self._shards, True
            if shards is not None and shards.is_sharded:
                hinted = shards.elsewhere(method, call_context(call, streaming=True)) is None
            await call.send_initial_metadata(self._leader_metadata(hinted=hinted))
            try:
                context = await self._admit(method, call, streaming=True)
                self._guard.authorize(method, None, context)
                async with self._guard.stream(method, context):
                    relay = self._relay
                    if relay is None or not await relay.serve(method, frames, call.write, context):
                        await handler(self._requests(method, parse, frames, context), context)
            except Exception as error:
                await self._fail(call, error, method)
            call.set_trailing_metadata(self._leader_metadata(hinted=hinted))

        return serve

    async def _requests(
        self, method: Method, parse: Parse, frames: AsyncIterable[bytes], context: CallContext
    ) -> AsyncIterator[Message]:
        has_names = bool(context.caller.namespace)
        async for data in frames:
            request = await self._decoder.decode(parse, data, context.caller)
            if has_names:
                self._guard.resolve_names(method, request, context)
            yield request

    async def _admit(self, method: Method, call: Any, *, streaming: bool) -> CallContext:
        context = call_context(call, streaming=streaming)
        self._router.admit(context)
        if context.shard == INVALID_SHARD:
            raise RequestError("FIELD_INVALID", f"the metadata {SHARD_KEY} must be a shard's id")
        await self._guard.authenticate(method, context)
        return context

    async def _fail(
        self, call: Any, error: Exception, method: Method, request: Message | None = None
    ) -> NoReturn:
        if isinstance(error, grpc.aio.AbortError):
            raise error
        if isinstance(error, ForwardedError):
            passed = error.error
            await _abort(call, passed.code(), passed.details() or "", self._passed_metadata(passed))
        refusal = self._router.error_for(error, method, request)
        context = call_context(call, streaming=True)
        self._guard.note_error(method, refusal, context)
        refusal = for_caller(refusal, context)
        await abort(call, refusal, trailing=self._leader_metadata())

    def _leader_metadata(self, *, hinted: bool = True) -> Metadata:
        leader = self._router.leader()
        shards = self._shards
        port: Metadata = ()
        if shards is not None and shards.is_sharded:
            port = ((SHARD_KEY, str(shards.shard_id)),)
        if leader is None or not hinted:
            return port
        leader_id, address = leader
        return (
            *port,
            (LEADER_ID_KEY, leader_id),
            (LEADER_ADDRESS_KEY, address),
            (TERM_KEY, str(self._router.term)),
        )

    def _passed_metadata(self, error: grpc.aio.AioRpcError) -> Metadata:
        """The details of another node's error. Its hints are newer, if it is of the same shard."""
        said = dict(iter(error.trailing_metadata() or ()))
        hints = self._leader_metadata()
        if LEADER_ID_KEY in said and said.get(SHARD_KEY) == dict(hints).get(SHARD_KEY):
            hints = tuple((key, said[key]) for key in _HINT_KEYS if key in said)
        return hints + (((DETAILS_KEY, said[DETAILS_KEY]),) if DETAILS_KEY in said else ())


async def abort(
    call: Any, error: RequestError, *, trailing: Iterable[tuple[str, str | bytes]] = ()
) -> NoReturn:
    """Ends a gRPC call with the error's code, message and details, and extra trailing metadata."""
    status = to_status(error)
    details = (DETAILS_KEY, status.SerializeToString())
    await _abort(call, _GRPC_CODES[status.code], status.message, (*trailing, details))


async def _abort(call: Any, code: grpc.StatusCode, message: str, trailing: Metadata) -> NoReturn:
    try:
        await call.abort(code, message, trailing)
    except grpc.aio.AbortError as error:
        asyncio.get_running_loop().call_soon(_drop_frames, error)
        raise
    raise AssertionError("abort always raises")


def _drop_frames(error: BaseException) -> None:
    """gRPC stores the error in its call, which the error's frames would keep alive in a cycle."""
    error.__traceback__ = error.__context__ = None
