"""Builds the web application. Handlers find `settings`, `backend` and `links` in `app.state`."""

import contextlib
from collections.abc import AsyncIterator

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from tocsin.errors import ApiError
from tocsin_node.runlogs.membership import NodeLink
from tocsin_node.web import api, logs, pages, sessions, sign_in
from tocsin_node.web.backend import Backend
from tocsin_node.web.computing import Computing
from tocsin_node.web.errors import error_response
from tocsin_node.web.guards import HEALTH_PATH, Guards
from tocsin_node.web.pages.frame import Quorum, error_page
from tocsin_node.web.pages.view import View
from tocsin_node.web.proxy_tokens import ProxyTokens
from tocsin_node.web.settings import Settings


def create_app(settings: Settings) -> Starlette:
    app = Starlette(
        routes=[
            Route(HEALTH_PATH, _health, methods=["GET", "OPTIONS"]),
            *sessions.ROUTES,
            *sign_in.ROUTES,
            *logs.ROUTES,
            *api.ROUTES,
            *pages.ROUTES,
        ],
        middleware=[Middleware(Guards, hosts=settings.hosts), Middleware(ProxyTokens)],
        exception_handlers={ApiError: _failed, HTTPException: _failed},
        lifespan=_lifespan,
    )
    app.state.settings = settings
    app.state.backend = Backend(settings)
    app.state.links = sessions.LoginLinks()
    app.state.providers = sign_in.connections(settings)
    app.state.node_link = NodeLink()
    app.state.log_followers = logs.Followers()
    app.state.computing = Computing()
    app.state.quorum = Quorum()
    return app


@contextlib.asynccontextmanager
async def _lifespan(app: Starlette) -> AsyncIterator[None]:
    async with contextlib.aclosing(app.state.backend), logs.running(app):
        yield


async def _health(request: Request) -> Response:
    return PlainTextResponse("ok\n")


async def _failed(request: Request, error: Exception) -> Response:
    assert isinstance(error, ApiError | HTTPException)
    if request.headers.get("accept", "").startswith("text/html"):
        return await error_page(View(request), error)
    return error_response(error)
