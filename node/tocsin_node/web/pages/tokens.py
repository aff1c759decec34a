"""The tokens that the owners of a namespace manage."""

from starlette.responses import Response

from tocsin._transport import credentials
from tocsin.errors import NotFound
from tocsin.v1 import access_pb2
from tocsin_node.service.access.caller import ALL, Role
from tocsin_node.web.pages.view import View
from tocsin_node.web.settings import Settings

PAGE_SIZE = 100


async def tokens(view: View) -> Response:
    view.require("owner")
    scopes = view.caller.scopes[Role.OWNER]
    owned = sorted(scopes - {ALL})
    team = view.query("namespace") or next(iter(owned), "")
    found = await _list_access(view, team) if team else access_pb2.ListAccessResponse()
    own = [each for each in found.tokens if not each.parent_id]
    if not view.query("show"):
        own = [each for each in own if each.status in ("active", "suspended")]
    own.sort(key=lambda each: (each.principal, each.create_time.ToMilliseconds()))
    start = view.number("page")
    return await view.render(
        "tokens",
        team=team,
        owned=owned,
        has_choice=ALL in scopes or len(owned) > 1,
        tokens=own[start : start + PAGE_SIZE],
        following=start + PAGE_SIZE if own[start + PAGE_SIZE :] else 0,
        roles={each.name: each.roles for each in found.principals},
        queues=[queue for each in found.namespaces for queue in each.queues],
        connection=_connection(view.settings),
    )


async def find(view: View, token_id: str) -> access_pb2.Token:
    """A token of one of the user's teams. Raises NotFound."""
    scopes = view.caller.scopes[Role.OWNER]
    for team in [""] if ALL in scopes else sorted(scopes):
        for token in (await _list_access(view, team)).tokens:
            if token.id == token_id:
                return token
    raise NotFound(f"no token {token_id}")


async def _list_access(view: View, team: str) -> access_pb2.ListAccessResponse:
    found, request = access_pb2.ListAccessResponse(), access_pb2.ListAccessRequest(parent=team)
    while True:
        page = await view.call(request)
        found.MergeFrom(page)
        if not page.next_page_token:
            return found
        request.page_token = page.next_page_token


def _connection(settings: Settings) -> str:
    """A credential file with an empty token, which the browser fills in; "" without `auth:`."""
    if settings.ca is None:
        return ""
    return credentials.dumps(
        credentials.Credentials(
            settings.cluster_id or "",
            settings.endpoints,
            settings.ca().decode(),
            token="",
            web=tuple(settings.config.web_urls().values()) if settings.config else (),
            server_name=settings.server_name,
        )
    )
