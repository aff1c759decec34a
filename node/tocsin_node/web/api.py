"""The HTTP API: each gRPC method as `POST /v1/<Service>/<Method>`, in proto JSON."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncGenerator
from typing import Any

from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor, MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from tocsin._transport import partial
from tocsin._transport.retry import new_request_id
from tocsin.errors import ApiError, InvalidArgument
from tocsin_node.service.access.guard import PUBLIC_BYTES_MAX
from tocsin_node.service.methods import METHODS
from tocsin_node.web import events, guards, openapi
from tocsin_node.web.backend import Backend
from tocsin_node.web.errors import error_response
from tocsin_node.web.sessions import token_of

ERROR_LENGTH_MAX = 600


async def _call(method: MethodDescriptor, request: Request) -> Response:
    backend: Backend = request.app.state.backend
    is_public = METHODS[f"/{method.containing_service.full_name}/{method.name}"].permission.public
    token = "" if is_public else token_of(request)
    limit_bytes = PUBLIC_BYTES_MAX if is_public else guards.BODY_BYTES_MAX
    message = _parse(await guards.read_object(request, limit_bytes), method.input_type)
    if method.server_streaming:
        message.from_revision = events.last_position(request, 2**63) or message.from_revision
        return await events.stream(_watch(backend, token, message))
    headers = {}
    if getattr(message, "request_id", None) == "":
        message.request_id = headers[openapi.REQUEST_ID_HEADER] = new_request_id()
    missing: set[int] = set()
    allows_partial = request.headers.get(partial.ALLOW_PARTIAL) == "1"
    try:
        with partial.collecting(missing if allows_partial else None):
            response = JSONResponse(_to_json(await backend.call(token, message)))
    except ApiError as error:
        response = error_response(error)
    if missing:
        headers[partial.MISSING_SHARDS] = ",".join(map(str, sorted(missing)))
    response.headers.update(headers)
    return response


async def _watch(backend: Backend, token: str, request: Any) -> AsyncGenerator[bytes, None]:
    async with contextlib.aclosing(backend.stream(token, lambda: request)) as messages:
        async for message in messages:
            request.from_revision = max(request.from_revision, message.revision)
            yield events.event(_to_json(message), position=request.from_revision)


def _parse(document: dict[str, Any], kind: Descriptor) -> Any:
    try:
        _check_objects(document, kind)
        return json_format.ParseDict(document, GetMessageClass(kind)())
    except (json_format.ParseError, ValueError, TypeError, AttributeError, OverflowError) as error:
        message = " ".join(str(error)[:ERROR_LENGTH_MAX].split())
        raise InvalidArgument(message, reason="FIELD_INVALID") from None


def _check_objects(document: object, kind: Descriptor, path: str = "") -> None:
    """Rejects what the parser would misread: text as base64, and "" or [] as an empty object."""
    if not isinstance(document, dict):
        raise InvalidArgument("expected an object", reason="FIELD_INVALID", field=path[:-1])
    for field in kind.fields:
        value = document.get(field.json_name, document.get(field.name))
        inner, name = field.message_type, path + field.json_name
        if value is None:
            continue
        for item in value if isinstance(value, list) and openapi.is_list(kind, field) else [value]:
            if field.type == field.TYPE_BYTES:
                if not (isinstance(item, str) and openapi.BASE64.fullmatch(item)):
                    raise InvalidArgument("expected base64", reason="FIELD_INVALID", field=name)
            elif field.type == field.TYPE_STRING and not isinstance(item, str):
                advice = "; encode the object as JSON text" if isinstance(item, dict) else ""
                message = f"{name}: expected a string{advice}"
                raise InvalidArgument(message, reason="FIELD_INVALID", field=name)
            elif inner and inner.file.package == kind.file.package and not openapi.is_map(inner):
                _check_objects(item, inner, f"{name}.")


def _to_json(message: Message) -> object:
    return json_format.MessageToDict(message, always_print_fields_with_no_presence=True)


def _document(request: Request) -> Response:
    return JSONResponse(openapi.document())


async def _unknown(request: Request) -> Response:
    raise HTTPException(404, "there is no such method; /openapi.json lists them")


ROUTES = [
    Route("/openapi.json", _document),
    *(
        Route(path, functools.partial(_call, method), methods=["POST"])
        for path, method in openapi.methods().items()
    ),
    Route("/v1/{service}Service/{method}", _unknown, methods=["POST"]),
]
