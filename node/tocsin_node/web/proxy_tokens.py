"""Ignores the bearer token that a single-sign-on proxy adds to the requests of a logged-in user."""

from collections import OrderedDict

from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send

from tocsin._transport.credentials import PREFIX, token_hash
from tocsin.errors import ApiError
from tocsin.v1 import access_pb2
from tocsin_node.web import sessions

REMEMBERED_MAX = 10_000


class ProxyTokens:
    """Removes a bearer token that comes with a session cookie, if the cluster does not know it.

    Any other bearer token outranks the cookie. So does one with Tocsin's prefix, even if revoked.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        # Nodes throttle an address that keeps sending invalid tokens, so ask once per session.
        self._foreign: OrderedDict[bytes, None] = OrderedDict()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and await self._has_foreign_token(Request(scope)):
            headers = [header for header in scope["headers"] if header[0] != b"authorization"]
            scope = {**scope, "headers": headers}
        await self._app(scope, receive, send)

    async def _has_foreign_token(self, request: Request) -> bool:
        bearer = sessions.bearer_of(request)
        if bearer is None or bearer.startswith(PREFIX) or not request.app.state.settings.secured:
            return False
        if not (cookie := sessions.cookie_of(request)):
            return False
        key = token_hash(f"{bearer} {cookie}")
        if key not in self._foreign and await _is_rejected(request):
            self._foreign[key] = None
            if len(self._foreign) > REMEMBERED_MAX:
                self._foreign.popitem(last=False)
        return key in self._foreign


async def _is_rejected(request: Request) -> bool:
    try:
        await sessions.call(request, access_pb2.WhoAmIRequest(), follower=True)
    except ApiError as error:
        return error.reason == "UNAUTHENTICATED"
    return False
