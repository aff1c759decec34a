"""The HTTP API: each gRPC method as `POST /v1/<Service>/<Method>`, in proto JSON."""

import contextlib
import functools
from collections.abc import AsyncGenerator
from typing import Any

from google.protobuf import json_format
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from tocsin._transport import partial
from tocsin._transport.retry import new_request_id
from tocsin.errors import ApiError
from tocsin.v1 import access_pb2
from tocsin_node.service.access.caller import NOBODY, Caller
from tocsin_node.service.access.permission import Permission
from tocsin_node.service.methods import METHODS, PUBLIC_BYTES_MAX
from tocsin_node.web import events, guards, openapi, request_json
from tocsin_node.web.backend import Backend
from tocsin_node.web.computing import Computing
from tocsin_node.web.errors import error_response
from tocsin_node.web.sessions import token_of

SMALL_BYTES_MAX = 16 * 1024  # parsed or written at once, in a few milliseconds


async def _call(method: MethodDescriptor, request: Request) -> Response:
    backend: Backend = request.app.state.backend
    computing: Computing = request.app.state.computing
    permission = METHODS[f"/{method.containing_service.full_name}/{method.name}"].permission
    token = "" if permission.public else token_of(request)
    limit_bytes = PUBLIC_BYTES_MAX if permission.public else guards.BODY_BYTES_MAX
    body = await guards.read_body(request, limit_bytes)
    is_large, kind = len(body) > SMALL_BYTES_MAX and not permission.public, method.input_type
    caller = await _admitted(backend, token, permission) if is_large else None
    if caller:
        document = await computing.run(caller, "call", guards.object_of, body)
    else:
        document = guards.object_of(body)
    warnings: list[str] = []
    if caller or request_json.has_file_jobs(document, kind):
        caller = caller or await _admitted(backend, token, permission)
        message, warnings = await computing.run(
            caller, "call", request_json.read, document, kind, caller
        )
    else:
        message = request_json.parse(document, kind)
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
            result = await backend.call(token, message)
        if warnings and hasattr(result, "job"):
            result.job.warnings.extend(warnings)
        if result.ByteSize() > SMALL_BYTES_MAX:
            caller = caller or await _named(backend, token)
            response = await computing.run(caller, "call", _response, result)
        else:
            response = _response(result)
    except ApiError as error:
        response = error_response(error)
    if missing:
        headers[partial.MISSING_SHARDS] = ",".join(map(str, sorted(missing)))
    response.headers.update(headers)
    return response


async def _admitted(backend: Backend, token: str, permission: Permission) -> Caller:
    """Checks the token and role before costly parsing. The node checks them again."""
    caller = await _identified(backend, token)
    if not permission.admits(caller):
        raise request_json.denial(caller, permission.roles[0])
    return caller


async def _named(backend: Backend, token: str) -> Caller:
    """Whose turn a response takes. The call has succeeded, so this must not fail it."""
    try:
        return await _identified(backend, token)
    except ApiError:
        return NOBODY


async def _identified(backend: Backend, token: str) -> Caller:
    principal = (await backend.call(token, access_pb2.WhoAmIRequest())).principal
    return Caller(principal.name, tuple(principal.roles))


async def _watch(backend: Backend, token: str, request: Any) -> AsyncGenerator[bytes]:
    async with contextlib.aclosing(backend.stream(token, lambda: request)) as messages:
        async for message in messages:
            request.from_revision = max(request.from_revision, message.revision)
            yield events.event(_to_json(message), position=request.from_revision)


def _response(message: Message) -> Response:
    return JSONResponse(_to_json(message))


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
