"""Single sign-on for the dashboard: the code flow with PKCE, state and nonce.

The secrets of a sign-in are in a cookie, so any web process can finish what another one began.
"""

import asyncio
import base64
import re
import time
from collections.abc import Callable
from typing import TypeVar

import msgspec
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from tocsin._transport import oidc
from tocsin._transport.credentials import new_token, token_hash
from tocsin.errors import ApiError, InvalidArgument, NotFound, Overloaded, Unavailable
from tocsin.v1 import access_pb2
from tocsin_node.runtime.threads import in_own_thread
from tocsin_node.web import guards, sessions
from tocsin_node.web.errors import status_of
from tocsin_node.web.pages.view import View
from tocsin_node.web.settings import Settings

CALLBACK_PATH = "/login/callback"
FLOW_S = 600
DISCOVERY_S = 300.0  # for how long a discovery document is used
THREADS_MAX = 32  # for each provider
WAIT_S = 2 * oidc.TIMEOUT_S

_LOCAL_PATH = re.compile(r"/(?![/\\])[!-~]{0,2000}")
_SUFFIX = "+sign-in"  # of the cookie's name; no cluster id has a plus sign
_T = TypeVar("_T")


class _Pending(msgspec.Struct, array_like=True):
    issuer: str
    next_path: str
    flow: oidc.CodeFlow


class Connection:
    """Calls one provider, in a bounded number of threads."""

    def __init__(self, app: oidc.App, ca_file: str | None) -> None:
        self._app, self._ca_file = app, ca_file
        self._provider: oidc.Provider | None = None
        self._expires = 0.0
        self._threads = 0

    async def call(self, function: Callable[[oidc.Provider], _T]) -> _T:
        if self._threads >= THREADS_MAX:
            raise Overloaded(f"too many sign-ins are waiting for {self._app.name}; retry later")
        self._threads += 1
        result = in_own_thread(lambda: function(self._discovered()))
        result.add_done_callback(self._finished)
        if not (await asyncio.wait([result], timeout=WAIT_S))[0]:
            raise Unavailable(f"{self._app.url} does not respond")
        return result.result()

    def _finished(self, result: object) -> None:
        self._threads -= 1

    def _discovered(self) -> oidc.Provider:
        if self._provider is None or time.monotonic() > self._expires:
            self._provider = oidc.Provider(self._app, self._ca_file)
            self._expires = time.monotonic() + DISCOVERY_S
        return self._provider


def connections(settings: Settings) -> dict[str, Connection]:
    return {name: Connection(*each) for name, each in settings.issuers.items()}


async def _begin(request: Request) -> Response:
    query, flow = request.query_params, oidc.CodeFlow()
    pending = _Pending(query.get("issuer", ""), query.get("next") or "/", flow)
    try:
        url = await _connection(request, pending).call(
            lambda provider: provider.authorization_url(flow, _redirect_uri(request))
        )
    except ApiError as error:
        return await _failure(request, error)
    response = RedirectResponse(url, 303)
    value = base64.urlsafe_b64encode(msgspec.json.encode(pending)).decode().rstrip("=")
    sessions.set_cookie(request, response, value, FLOW_S, suffix=_SUFFIX)
    return response


async def _finish(request: Request) -> Response:
    callback, session = dict(request.query_params), new_token()
    try:
        pending = _pending(request)
        if not pending.flow.has_state(callback):
            raise oidc.refused("the response belongs to another sign-in; start again")
    except ApiError as error:
        return await _failure(
            request, error
        )  # The cookie stays for the sign-in that it belongs to.
    try:
        tokens = await _connection(request, pending).call(
            lambda provider: provider.redeem(pending.flow, _redirect_uri(request), callback)
        )
        signing_in = access_pb2.SignInRequest(
            id_token=tokens.id_token,
            access_token=tokens.access_token,
            sha256=token_hash(session).hex(),
            nonce_secret=pending.flow.nonce_secret,
        )
        await request.app.state.backend.call("", signing_in)
        response: Response = RedirectResponse(pending.next_path, 303)
        sessions.set_cookie(request, response, session, sessions.SESSION_S)
    except ApiError as error:
        response = await _failure(request, error)
    sessions.set_cookie(request, response, "", 0, suffix=_SUFFIX)
    return response


def _pending(request: Request) -> _Pending:
    try:
        value = sessions.cookie_of(request, suffix=_SUFFIX) or ""
        data = base64.b64decode(value, altchars=b"-_", padded=False, ignorechars=b"")
        return msgspec.json.decode(data, type=_Pending)
    except ValueError, msgspec.DecodeError:
        message = "this sign-in was already used, has expired, or began in another browser"
        raise oidc.refused(message) from None


def _connection(request: Request, pending: _Pending) -> Connection:
    if not _LOCAL_PATH.fullmatch(pending.next_path):
        raise InvalidArgument("a sign-in can continue only to a page of this dashboard")
    found: Connection | None = request.app.state.providers.get(pending.issuer)
    if found is None:
        raise NotFound("this dashboard has no such sign-in provider")
    return found


def _redirect_uri(request: Request) -> str:
    return guards.origin(request) + CALLBACK_PATH


async def _failure(request: Request, error: ApiError) -> Response:
    if error.reason == "NO_ROLE":
        return await View(request).render("no_role", 403, about=error.metadata)
    return await View(request).render("login", status_of(error), problem=error.message)


ROUTES = [Route("/login/start", _begin), Route(CALLBACK_PATH, _finish)]
