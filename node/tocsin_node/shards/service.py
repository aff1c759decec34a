"""The ShardService, whose methods are implemented by the parts of this package."""

from typing import Any

from google.protobuf.message import Message

from tocsin_node.service.context import CallContext
from tocsin_node.service.routing import UnaryHandler


class ShardService:
    def __init__(self) -> None:
        self._handlers: dict[str, UnaryHandler] = {}

    def implement(self, name: str, handler: UnaryHandler) -> None:
        self._handlers[name] = handler

    def __getattr__(self, name: str) -> UnaryHandler:
        async def handle(request: Any, context: CallContext) -> Message:
            return await self._handlers[name](request, context)

        return handle
