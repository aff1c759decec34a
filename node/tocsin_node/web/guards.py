"""The checks on every request that keep another website from acting through a user's browser."""

import json
import re
from typing import Any

from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from tocsin._input.nesting import is_deeper_than
from tocsin._transport.addresses import is_loopback, join_address
from tocsin._transport.credentials import SERVER_NAME
from tocsin_node.web.errors import error_response

BODY_BYTES_MAX = 6 * 1024 * 1024  # the largest gRPC message, in base64
BODY_DEPTH_MAX = 600  # the deepest arguments, with room for the request around them
PAGE_HEADER = "X-Tocsin-Request"
HEALTH_PATH = "/healthz"
SAFE_METHODS = ("GET", "HEAD")

_NO_OBJECT = "the request body must be a JSON object"
_JSON_PROBLEMS: dict[type, str] = {
    UnicodeDecodeError: "it is not valid UTF-8",
    UnicodeEncodeError: "a string has half of a surrogate pair",
    RecursionError: f"it is nested too deeply; the limit is {BODY_DEPTH_MAX} levels",
}
_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9._-]+))(?::[0-9]{1,5})?")
_RESPONSE_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'self'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}


class Guards:
    """Checks Host, Origin and Content-Type, and adds the security headers to responses."""

    def __init__(self, app: ASGIApp, hosts: frozenset[str]) -> None:
        self._app = app
        self._hosts = hosts | {SERVER_NAME}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in _RESPONSE_HEADERS.items():
                    headers.setdefault(name, value)
                if "location" in headers:
                    headers["location"] = _relative(headers["location"], Request(scope))
            await send(message)

        refusal = self._refusal(Request(scope)) if scope["type"] == "http" else None
        app = error_response(refusal) if refusal else self._app
        await app(scope, receive, send_with_headers)

    def _refusal(self, request: Request) -> HTTPException | None:
        if request.scope["path"] == HEALTH_PATH:
            return None  # Load balancers send no Host or an IP address, and the reply is constant.
        if not _is_local(request) and _host(request) not in self._hosts:
            return HTTPException(421, "unknown Host; add the name to web.hosts, or pass --host")
        if request.headers.get("origin") not in (None, origin(request)):
            return HTTPException(403, "cross-origin requests are not allowed")
        media_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
        if request.method == "POST" and media_type != "application/json":
            return HTTPException(415, "a POST needs the header Content-Type: application/json")
        return None


def is_https(request: Request) -> bool:
    """Whether the browser uses TLS. Beyond loopback it must, either to here or to a proxy."""
    # Anyone may send this header: it only makes the cookie stricter.
    forwarded = request.headers.get("x-forwarded-proto", "").partition(",")[0].strip().lower()
    return "https" in (request.scope["scheme"], forwarded) or not _is_local(request)


def origin(request: Request) -> str:
    return f"{'https' if is_https(request) else 'http'}://{request.headers['host'].lower()}"


def require_own_page(request: Request) -> None:
    """Refuses a change that did not come from the dashboard's own script."""
    headers = request.headers
    if request.method != "POST" or "origin" not in headers or PAGE_HEADER not in headers:
        raise HTTPException(403, f"a login session needs POST, Origin and {PAGE_HEADER}")


async def read_body(request: Request, limit_bytes: int = BODY_BYTES_MAX) -> bytes:
    body = bytearray()
    try:
        async for chunk in request.stream():
            body += chunk
            if len(body) > limit_bytes:
                raise HTTPException(413, f"the request body exceeds {limit_bytes} bytes")
    except ClientDisconnect:
        raise HTTPException(400, "the request body is incomplete") from None
    return bytes(body)


async def read_object(request: Request, limit_bytes: int = BODY_BYTES_MAX) -> dict[str, Any]:
    return object_of(await read_body(request, limit_bytes))


def object_of(body: bytes) -> dict[str, Any]:
    try:
        document = json.loads(body, object_pairs_hook=_object)
        brackets = body.count(b"[") + body.count(b"{")  # Counting saves walking most bodies.
        if brackets > BODY_DEPTH_MAX and is_deeper_than(document, BODY_DEPTH_MAX):
            raise RecursionError
        json.dumps(document, ensure_ascii=False).encode()  # rejects lone surrogates
    except (ValueError, RecursionError) as error:
        raise HTTPException(400, f"{_NO_OBJECT}: {_json_problem(error)}") from None
    if not isinstance(document, dict):
        raise HTTPException(400, _NO_OBJECT)
    return document


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    for key, value in pairs if len(found) < len(pairs) else ():
        if found[key] is not value and found[key] != value:
            raise ValueError(f"the key {json.dumps(key[:64])} is repeated")
    return found


def _json_problem(error: Exception) -> str:
    if not isinstance(error, json.JSONDecodeError):
        return _JSON_PROBLEMS.get(type(error)) or str(error).partition(";")[0]
    text, cause = error.doc, error.msg.removesuffix(" at").removesuffix(" starting")
    before = text[: error.pos].rstrip()
    if "trailing comma" in cause or (
        before.endswith(",") and text.startswith(("}", "]"), error.pos)
    ):
        cause = "a trailing comma"
        error = json.JSONDecodeError(cause, text, text.rfind(",", 0, error.pos + 1))
    elif text.startswith(("//", "/*", "#"), error.pos):
        cause = "a comment"
    elif text.startswith("```", error.pos):
        cause = "a code fence"
    return f"line {error.lineno}, column {error.colno}: {cause}"


def _relative(url: str, request: Request) -> str:
    """Drops this server's scheme and host from a URL, since a proxy's may differ."""
    path = "/" + url.removeprefix(str(request.base_url))
    return path if url.startswith(str(request.base_url)) and path[1:2] not in ("/", "\\") else url


def _host(request: Request) -> str:
    found = _HOST.fullmatch(request.headers.get("host", "").lower())
    return (found[1] or found[2]) if found else ""


def _is_local(request: Request) -> bool:
    return is_loopback(join_address(_host(request), 0))
