"""What all pages share: login, errors, and what is shown without a quorum."""

import math
import time
from collections.abc import Awaitable, Callable
from urllib.parse import urlencode

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from tocsin.errors import ApiError, DeadlineExceeded, Unavailable
from tocsin.v1 import cluster_pb2
from tocsin_node.web import sessions
from tocsin_node.web.errors import status_of
from tocsin_node.web.pages.view import READ_S, View

STALE_MAX_S = 60.0
CHECK_EVERY_S = 1.0


class Quorum:
    """Whether the cluster has a leader, as the most recent page request found."""

    def __init__(self) -> None:
        self._checked = -math.inf
        self._lost: float | None = None
        self._follower_in_touch = True

    async def check(self, view: View) -> None:
        """Chooses where the view reads. Raises Unavailable once data is too stale to show."""
        if time.monotonic() - self._checked > CHECK_EVERY_S:
            request = cluster_pb2.GetStatusRequest(own_shard_only=True)
            status = await sessions.call(view.request, request, within=READ_S, follower=True)
            self._follower_in_touch = bool(status.leader_id and status.has_quorum)
            # With shards, each page says which of them did not answer.
            has_leader = (self._follower_in_touch or status.shard_count > 1) or any(
                each.leader_id and each.has_quorum for each in await view.statuses()
            )
            self._checked = time.monotonic()
            self._lost = None if has_leader else self._lost or self._checked
        view.use_followers &= self._follower_in_touch
        view.stale = self._lost is not None
        if self._lost is not None and time.monotonic() - self._lost > STALE_MAX_S:
            raise Unavailable("the cluster has no leader")


def page(
    handler: Callable[[View], Awaitable[Response]],
) -> Callable[[Request], Awaitable[Response]]:
    async def respond(view: View) -> Response:
        try:
            await view.request.app.state.quorum.check(view)
            await view.identify()
            return await handler(view)
        except Unavailable, DeadlineExceeded:
            return await view.render(
                "cluster", 503, statuses=await view.statuses(), unavailable=True
            )

    async def endpoint(request: Request) -> Response:
        view = View(request)
        try:
            return await respond(view)
        except ApiError as error:
            return await error_page(view, error)

    return endpoint


async def error_page(view: View, error: ApiError | HTTPException) -> Response:
    status = status_of(error)
    if status == 401:
        return RedirectResponse("/login?" + urlencode({"next": view.link()}), 303)
    message = error.detail if isinstance(error, HTTPException) else str(error)
    return await view.render("error", status, status=status, message=message)


async def login(request: Request) -> Response:
    view = View(request)
    return await view.render("login") if view.settings.secured else RedirectResponse("/", 303)
