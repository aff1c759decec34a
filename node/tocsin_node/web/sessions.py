"""Login sessions. The cookie holds a child of the user's token, which every web process accepts."""

import contextlib
import re
import secrets
import time
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from tocsin._transport.credentials import new_token, token_hash
from tocsin.errors import ApiError, NotAllowed
from tocsin.v1 import access_pb2
from tocsin_node.web import guards

SESSION_S = 12 * 3600
LINK_S = 3600
LINKS_MAX = 1000
LOGIN_BYTES_MAX = 4096

_TOKEN = re.compile(r"[!-~]{1,512}")


def token_of(request: Request) -> str:
    """The caller's bearer token or session, not yet verified. Empty without `auth:`."""
    if not request.app.state.settings.secured:
        return ""
    if (bearer := bearer_of(request)) is not None:
        return _well_formed(bearer)
    token = _well_formed(cookie_of(request))
    if request.method not in guards.SAFE_METHODS:
        guards.require_own_page(request)
    return token


def bearer_of(request: Request) -> str | None:
    scheme, _, bearer = request.headers.get("authorization", "").partition(" ")
    return bearer.strip() if scheme.lower() == "bearer" else None


def cookie_of(request: Request, *, suffix: str = "") -> str | None:
    return request.cookies.get(_cookie_name(request) + suffix)


def set_cookie(
    request: Request, response: Response, value: str, seconds: int, *, suffix: str = ""
) -> None:
    name, secure = _cookie_name(request) + suffix, guards.is_https(request)
    response.set_cookie(name, value, seconds, secure=secure, httponly=True)


async def call(request: Request, message: Message, **options: Any) -> Any:
    """Calls the cluster as the sender of an HTTP request. Takes the options of `Backend.call`."""
    return await request.app.state.backend.call(token_of(request), message, **options)


@dataclass(frozen=True, repr=False)
class _Link:
    token: str
    deadline: float


class LoginLinks:
    """One-time codes that stand for a token. They exist only in this process's memory."""

    def __init__(self) -> None:
        self._links: dict[str, _Link] = {}

    def issue(self, token: str) -> str:
        """Returns the link's path. The code is in the fragment, which proxies do not see."""
        now, code = time.monotonic(), secrets.token_urlsafe(24)
        valid = [item for item in self._links.items() if item[1].deadline > now]
        self._links = dict(valid[-LINKS_MAX:]) | {code: _Link(token, now + LINK_S)}
        return f"/login#{code}"

    def redeem(self, code: str) -> str:
        link = self._links.pop(code, None)
        if link is None or link.deadline <= time.monotonic():
            raise NotAllowed("this login link has been used or has expired", reason="LINK_EXPIRED")
        return link.token


async def _log_in(request: Request) -> Response:
    guards.require_own_page(request)
    body, state = await guards.read_object(request, LOGIN_BYTES_MAX), request.app.state
    parent = state.links.redeem(str(body["code"])) if "code" in body else body.get("token")
    if not isinstance(parent, str) or not _TOKEN.fullmatch(parent):
        message = "this is not a token; paste a token, or choose a credential file"
        raise NotAllowed(message, reason="UNAUTHENTICATED")
    session = new_token()
    opening = access_pb2.OpenSessionRequest(sha256=token_hash(session).hex())
    await state.backend.call(parent, opening)
    return _with_cookie(request, session, SESSION_S)


async def _log_out(request: Request) -> Response:
    guards.require_own_page(request)
    with contextlib.suppress(ApiError):  # The browser forgets the session even without a quorum.
        await call(request, access_pb2.CloseSessionRequest(), within=3.0)
    return _with_cookie(request, "", 0)


async def _create_link(request: Request) -> Response:
    path = "/"
    if token := token_of(request):
        await call(request, access_pb2.WhoAmIRequest())
        path = request.app.state.links.issue(token)
    return JSONResponse({"url": guards.origin(request) + path})


def _with_cookie(request: Request, value: str, seconds: int) -> Response:
    response = JSONResponse({})
    set_cookie(request, response, value, seconds)
    return response


def _cookie_name(request: Request) -> str:
    # Cookies ignore ports, so clusters on one host need different names.
    prefix = "__Host-" if guards.is_https(request) else ""
    return f"{prefix}tocsin-{request.app.state.settings.cluster_id}"


def _well_formed(token: object) -> str:
    if not isinstance(token, str) or not _TOKEN.fullmatch(token):
        message = "a token is required: log in, or send the header Authorization: Bearer TOKEN"
        raise NotAllowed(message, reason="UNAUTHENTICATED")
    return token


ROUTES = [
    Route("/login", _log_in, methods=["POST"]),
    Route("/login/link", _create_link, methods=["POST"]),
    Route("/logout", _log_out, methods=["POST"]),
]
