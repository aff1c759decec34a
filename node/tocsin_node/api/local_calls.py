"""Makes a caller's call to this process's own shard. Implements `Local` of shards/routing/."""

from collections.abc import AsyncGenerator, Mapping
from typing import Any

from google.protobuf.message import Message

from tocsin_node.admission import RequestError
from tocsin_node.api.forwarder import ForwardedError
from tocsin_node.api.peers import peer_error
from tocsin_node.service.access.guard import Guard
from tocsin_node.service.access.redaction import redacted
from tocsin_node.service.call_queue import CallQueue
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.service.routing import Router, UnaryHandler, interrupted
from tocsin_node.shards.routing.checks import OwnershipChecks


class LocalCalls:
    def __init__(
        self,
        services: Mapping[str, object],
        router: Router,
        guard: Guard,
        queue: CallQueue,
        checks: OwnershipChecks,
    ) -> None:
        self._services = services
        self._router = router
        self._guard = guard
        self._queue = queue
        self._checks = checks
        self._handlers: dict[str, UnaryHandler] = {}

    async def call(self, method: Method, request: Message, context: CallContext) -> Message | bytes:
        if method.name not in self._handlers:
            checked = self._checks.wrap(method, self._handler(method))
            queued = self._queue.wrap(method, checked)
            self._handlers[method.name] = self._guard.protect(method, queued)
        try:
            return await self._router.route(method, self._handlers[method.name], request, context)
        except ForwardedError as error:
            refusal = peer_error(error.error)
            if not isinstance(refusal, RequestError):
                refusal = interrupted(method, request, (self._router.leader() or ("",))[0])
            raise refusal from error
        except RequestError:
            raise
        except Exception as error:
            raise self._router.error_for(error, method, request) from error

    def stream(
        self, method: Method, request: Message, context: CallContext
    ) -> AsyncGenerator[Message]:
        return redacted(self._handler(method)(request, context), context)

    def _handler(self, method: Method) -> Any:
        service, _, name = method.name.partition("/")
        return getattr(self._services[service], name)
