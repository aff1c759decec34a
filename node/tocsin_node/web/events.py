"""Streamed responses and server-sent events."""

import contextlib
import json
from collections.abc import AsyncGenerator, Mapping

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import StreamingResponse
from starlette.types import Receive, Scope, Send

from tocsin.errors import ApiError
from tocsin_node.web.errors import error_response

MEDIA_TYPE = "text/event-stream"


def event(data: object, *, name: str = "", position: int | None = None) -> bytes:
    """Encodes an event. JSON has no raw line breaks, so data cannot end it or forge another."""
    head = (f"event: {name}\n" if name else "") + ("" if position is None else f"id: {position}\n")
    return f"{head}data: {json.dumps(data)}\n\n".encode()


def last_position(request: Request, most: int = 10**15) -> int | None:
    """Where a reconnecting client left off."""
    text = request.headers.get("last-event-id")
    if text and not (text.isascii() and text.isdecimal() and len(text) < 20 and int(text) < most):
        raise HTTPException(400, "Last-Event-ID must be the id of an earlier event")
    return int(text) if text else None


async def stream(
    parts: AsyncGenerator[bytes],
    media_type: str = MEDIA_TYPE,
    headers: Mapping[str, str] | None = None,
) -> StreamingResponse:
    """Waits for the first part, so that an early failure gets its own HTTP status.

    A later one becomes a `failure` event, or aborts a download so that it does not look complete.
    """
    first = await anext(parts, b"")

    async def body() -> AsyncGenerator[bytes]:
        yield first
        try:
            async for part in parts:
                yield part
        except ApiError as error:
            if media_type != MEDIA_TYPE:
                raise
            yield event(json.loads(bytes(error_response(error).body))["error"], name="failure")

    unbuffered = {"X-Accel-Buffering": "no", **(headers or {})}
    response = _ClosingResponse(body(), media_type=media_type, headers=unbuffered)
    response.source = parts
    return response


class _ClosingResponse(StreamingResponse):
    """Ends the source as soon as the client has gone, rather than at garbage collection."""

    source: AsyncGenerator[bytes]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with contextlib.aclosing(self.source):
            await super().__call__(scope, receive, send)
