"""One user's request for a page: identity, preferences, reads and rendering."""

import asyncio
import contextlib
from collections.abc import Callable
from datetime import UTC, datetime, tzinfo
from typing import Any, TypeVar
from urllib.parse import unquote, urlencode

from google.protobuf.message import Message
from starlette.requests import Request
from starlette.responses import HTMLResponse

from tocsin._specs.times import in_zone, known_zone, parse_instant
from tocsin._transport import partial
from tocsin.errors import ApiError, InvalidArgument, NotAllowed
from tocsin.v1 import access_pb2, cluster_pb2
from tocsin_node.core.model import namespace_of
from tocsin_node.service.access.caller import NOBODY, Caller, Role
from tocsin_node.web import sessions
from tocsin_node.web.computing import Computing
from tocsin_node.web.pages.rendering import TEMPLATES

READ_S = 6.0
STATUS_S = 1.5
# The script sets this for a few seconds after a change, which a follower may not have yet.
CHANGED_COOKIE = "tocsin_changed"

_T = TypeVar("_T")


class View:
    def __init__(self, request: Request) -> None:
        self.request = request
        self.settings = request.app.state.settings
        self.caller = NOBODY
        self.display_name = ""  # of a user who used single sign-on
        self.granted_queues: dict[str, list[str]] = {}  # by namespace
        self.stale = False  # there is no leader
        self.missing_shards: set[int] = set()  # left out of what the page has read
        self.use_followers = CHANGED_COOKIE not in request.cookies
        self.now = datetime.now(UTC)
        self.zone: tzinfo = UTC
        with contextlib.suppress(ValueError, OSError):
            default = request.cookies.get("tocsin_browser_zone", "UTC")
            self.zone = known_zone(unquote(request.cookies.get("tocsin_zone", default)))
        self.user_zone = self.zone  # A page about one job's days replaces `zone` with the job's.

    @property
    def name(self) -> str:
        """The job or run that the path names."""
        return "/".join(self.request.path_params.values())

    def query(self, key: str) -> str:
        return self.request.query_params.get(key, "").strip()

    def number(self, key: str) -> int:
        text = self.query(key) or "0"
        if not text.isdecimal() or len(text) > 19 or int(text) >= 2**63:
            raise _invalid(key, "expected a whole number")
        return int(text)

    def instant(self, key: str) -> datetime | None:
        """Parses a time in the query. One without an offset is in the page's zone."""
        try:
            text = self.query(key)
            return in_zone(parse_instant(text), str(self.zone), option=key) if text else None
        except (ValueError, OverflowError) as error:
            raise _invalid(key, str(error)) from None

    def link(self, path: str = "", **changes: object) -> str:
        """This page with a changed query, or another page in the same namespace."""
        kept = {"namespace": self.query("namespace")} if path else self.request.query_params
        query = urlencode({key: value for key, value in {**kept, **changes}.items() if value})
        return (path or self.request.url.path) + (f"?{query}" if query else "")

    def has(self, role: str, name: str = "") -> bool:
        """Whether the user has a role for this job or run, or without a name, anywhere."""
        if name:
            return self.caller.has(Role(role), namespace_of(name))
        return bool(self.caller.scopes[Role(role)])

    def offers(self, role: str, name: str = "") -> bool:
        """Whether to offer an action. The nodes enforce roles regardless."""
        return not self.stale and self.has(role, name)

    def require(self, role: str, name: str = "") -> None:
        if not self.has(role, name):
            raise NotAllowed(self.caller.missing(Role(role), namespace_of(name)).message)

    async def identify(self) -> None:
        identity = await self.call(access_pb2.WhoAmIRequest())
        self.caller = Caller(identity.principal.name, tuple(identity.principal.roles))
        self.display_name = identity.session.display_name
        self.granted_queues = {each.name: list(each.queues) for each in identity.namespaces}

    async def call(self, request: Message) -> Any:
        with partial.collecting(self.missing_shards):
            return await sessions.call(self.request, request, within=READ_S)

    async def get(self, request: Any) -> Any:
        """Reads from the leader, which alone knows why runs wait."""
        request.stale_ok = self.stale
        return await self.call(request)

    async def scan(self, request: Any) -> Any:
        """Reads from a follower if possible."""
        request.stale_ok = self.stale or self.use_followers
        return await self.call(request)

    async def statuses(self) -> list[cluster_pb2.GetStatusResponse]:
        """The status of each node that answers. The leader's comes first."""

        async def ask(node: str) -> Any:
            request = cluster_pb2.GetStatusRequest()
            try:
                return await sessions.call(self.request, request, within=STATUS_S, node=node)
            except NotAllowed:
                raise
            except ApiError:
                return None

        found = await asyncio.gather(*map(ask, self.request.app.state.backend.nodes))
        return sorted(filter(None, found), key=lambda s: (s.node_id != s.leader_id, -s.term))

    async def compute(self, function: Callable[..., _T], *args: object) -> _T:
        """Calls a function whose time depends on users' data, without delaying other teams."""
        computing: Computing = self.request.app.state.computing
        return await computing.run(self.caller, "page", function, *args)

    async def render(self, template: str, status_code: int = 200, /, **values: Any) -> HTMLResponse:
        def response() -> HTMLResponse:
            html = TEMPLATES.get_template(f"{template}.html").render(view=self, **values)
            return HTMLResponse(html, status_code)

        return await self.compute(response)


def _invalid(key: str, problem: str) -> InvalidArgument:
    return InvalidArgument(f"{key}: {problem}", violations=[(key, problem)])
