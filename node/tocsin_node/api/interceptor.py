"""Adapts gRPC calls to the service layer: admit, decode, route, then encode the result or error.

Every response names the leader in its trailing metadata; streams also do so in initial metadata.
"""

from __future__ import annotations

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
from google.protobuf.message import DecodeError, Message

from tocsin_node.admission import RequestError
from tocsin_node.api.forwarder import ForwardedError, serialize
from tocsin_node.api.metadata import (
    DETAILS_KEY,
    LEADER_ADDRESS_KEY,
    LEADER_ID_KEY,
    TERM_KEY,
    Metadata,
    call_context,
)
from tocsin_node.api.relay import Relay
from tocsin_node.service.access.guard import Guard
from tocsin_node.service.access.redaction import redact
from tocsin_node.service.call_queue import CallQueue
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import METHODS, PATH_PREFIX, Method
from tocsin_node.service.routing import Router, UnaryHandler
from tocsin_node.service.status import to_status

Parse = Callable[[bytes], Message]

_GRPC_CODES = {code.value[0]: code for code in grpc.StatusCode}


class RoutingInterceptor(grpc.aio.ServerInterceptor):
    """Wraps the handlers of the Tocsin services. The health service passes through unchanged."""

    def __init__(
        self,
        router: Router,
        guard: Guard,
        relay: Relay | None = None,
        queue: CallQueue | None = None,
    ) -> None:
        self.on_call: Callable[[], None] = lambda: None
        self._relay = relay
        self._queue = queue
        self._guard = guard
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
                return None  # not cached: callers can send any number of unknown names
            self._wrapped[path] = self._wrap(METHODS[path], handler)
        return self._wrapped[path]

    def _wrap(self, method: Method, handler: Any) -> grpc.RpcMethodHandler[Any, Any]:
        # Requests stay bytes until the call is admitted. Decoding them here also makes a malformed
        # request INVALID_ARGUMENT, where gRPC would report INTERNAL.
        parse, encode = handler.request_deserializer, handler.response_serializer
        if handler.unary_unary is not None:
            unary = handler.unary_unary
            if self._queue is not None:
                unary = self._queue.wrap(method, unary)
            serve = self._unary(method, self._guard.protect(method, unary), parse)
            return grpc.unary_unary_rpc_method_handler(serve, None, serialize)
        if handler.unary_stream is not None:
            serve = self._server_stream(method, handler.unary_stream, parse)
            return grpc.unary_stream_rpc_method_handler(serve, None, encode)
        assert handler.stream_stream is not None, f"{method.name}: client streaming is unsupported"
        serve = self._bidirectional(method, handler.stream_stream, parse)
        return grpc.stream_stream_rpc_method_handler(serve, None, serialize)

    def _unary(self, method: Method, handler: UnaryHandler, parse: Parse) -> Callable[..., Any]:
        async def serve(data: bytes, call: Any) -> Message | bytes:
            request = None
            try:
                context = await self._admit(method, call, streaming=False)
                if method.permission.public:
                    self._guard.limit_public(len(data), context)
                request = _decode(parse, data)
                response = await self._router.route(method, handler, request, context)
            except Exception as error:
                await self._fail(call, error, method, request)
            call.set_trailing_metadata(self._leader_metadata())
            return response

        return serve

    def _server_stream(
        self, method: Method, handler: Callable[..., AsyncGenerator[Message, None]], parse: Parse
    ) -> Callable[..., Any]:
        async def serve(data: bytes, call: Any) -> None:
            await call.send_initial_metadata(self._leader_metadata())
            try:
                context = await self._admit(method, call, streaming=True)
                request = _decode(parse, data)
                self._guard.authorize(method, request, context)
                async with (
                    self._guard.stream(method, context),
                    aclosing(handler(request, context)) as responses,
                ):
                    async for response in responses:
                        redact(response, context.caller)
                        await call.write(response)
            except Exception as error:
                await self._fail(call, error, method)
            call.set_trailing_metadata(self._leader_metadata())

        return serve

    def _bidirectional(
        self, method: Method, handler: Callable[..., Awaitable[None]], parse: Parse
    ) -> Callable[..., Any]:
        async def serve(frames: AsyncIterable[bytes], call: Any) -> None:
            await call.send_initial_metadata(self._leader_metadata())
            try:
                context = await self._admit(method, call, streaming=True)
                self._guard.authorize(method, None, context)
                async with self._guard.stream(method, context):
                    relay = self._relay
                    if relay is None or not await relay.serve(method, frames, call.write, context):
                        await handler(_decode_each(parse, frames), context)
            except Exception as error:
                await self._fail(call, error, method)
            call.set_trailing_metadata(self._leader_metadata())

        return serve

    async def _admit(self, method: Method, call: Any, *, streaming: bool) -> CallContext:
        context = call_context(call, streaming=streaming)
        self._router.admit(context)
        await self._guard.authenticate(method, context)
        return context

    async def _fail(
        self, call: Any, error: Exception, method: Method, request: Message | None = None
    ) -> NoReturn:
        if isinstance(error, grpc.aio.AbortError):
            raise error
        if isinstance(error, ForwardedError):
            passed = error.error
            await call.abort(passed.code(), passed.details() or "", self._passed_metadata(passed))
        refusal = self._router.error_for(error, method, request)
        self._guard.note_error(method, refusal, call_context(call, streaming=True))
        await abort(call, refusal, trailing=self._leader_metadata())

    def _leader_metadata(self) -> Metadata:
        leader = self._router.leader()
        if leader is None:
            return ()
        leader_id, address = leader
        return (
            (LEADER_ID_KEY, leader_id),
            (LEADER_ADDRESS_KEY, address),
            (TERM_KEY, str(self._router.term)),
        )

    def _passed_metadata(self, error: grpc.aio.AioRpcError) -> Metadata:
        """What a refusal of the leader said; who leads it knows better than this node."""
        kept = tuple(
            (key, value)
            for key, value in error.trailing_metadata() or ()
            if key in (DETAILS_KEY, LEADER_ID_KEY, LEADER_ADDRESS_KEY, TERM_KEY)
        )
        said = {key for key, _ in kept}
        return kept + (() if LEADER_ID_KEY in said else self._leader_metadata())


async def abort(
    call: Any, error: RequestError, *, trailing: Iterable[tuple[str, str | bytes]] = ()
) -> NoReturn:
    """Ends a gRPC call with the error's code, message and details, and extra trailing metadata."""
    status = to_status(error)
    details = (DETAILS_KEY, status.SerializeToString())
    await call.abort(_GRPC_CODES[status.code], status.message, (*trailing, details))
    raise AssertionError("abort always raises")


async def _decode_each(parse: Parse, frames: AsyncIterable[bytes]) -> AsyncIterator[Message]:
    async for data in frames:
        yield _decode(parse, data)


def _decode(parse: Parse, data: bytes) -> Message:
    try:
        return parse(data)
    except DecodeError as error:
        raise RequestError("FIELD_INVALID", f"the request cannot be read: {error}") from None
