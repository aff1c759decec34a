"""Restricts a namespace's owner to managing that namespace's principals and tokens.

The checks that must hold when the command is applied are in core/rules/auth/teams.py.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tocsin.v1 import access_pb2
from tocsin_node.admission import RequestError, printable
from tocsin_node.core.access import NamespacePolicy, Principal, Token, team_of
from tocsin_node.core.rules.auth.teams import PRINCIPALS_MAX
from tocsin_node.core.store.access import Access
from tocsin_node.service.access.caller import Caller, Role

_OWNER_FIELDS = {"principals", "tokens", "merge", "validate_only", "request_id"}


def applying_team(caller: Caller, request: access_pb2.ApplyAccessRequest) -> str:
    """Checks that the caller may make this request, and returns the namespace it acts for.

    That is the namespace whose principals an owner is changing. The result is "" for an admin, and
    for a request without principals.
    """
    if caller.has(Role.ADMIN):
        return ""
    for field, _ in request.ListFields():
        if field.name not in _OWNER_FIELDS:
            raise caller.missing(Role.ADMIN, purpose=f"to use {field.name}")
    if len(request.principals) > PRINCIPALS_MAX:
        purpose = f"to change more than {PRINCIPALS_MAX} principals at once"
        raise caller.missing(Role.ADMIN, purpose=purpose)
    teams = set()
    for principal in request.principals:
        if not (team := team_of(principal.name)):
            raise caller.missing(
                Role.ADMIN,
                purpose=f"to manage {printable(principal.name[:80])}; an owner's principals are "
                "named NAMESPACE:name",
            )
        caller.require(Role.OWNER, team)
        teams.add(team)
    if len(teams) > 1:
        raise caller.missing(Role.ADMIN, purpose="to change several namespaces at once")
    return teams.pop() if teams else ""


def revoking_team(caller: Caller, access: Access, token_id: str) -> str:
    """Returns a token's namespace if the caller owns it; otherwise raises TOKEN_NOT_FOUND."""
    token = access.tokens.get(token_id)
    team = "" if token is None else team_of(token.principal)
    if not (team and caller.has(Role.OWNER, team)):
        message = f"no token {token_id} in the namespaces that {caller.name} owns"
        raise RequestError("TOKEN_NOT_FOUND", message, detail={"token": token_id})
    return team


def listing_filter(caller: Caller, parent: str) -> Callable[[Any], bool]:
    """Returns a predicate for the records that ListAccess may show to the caller."""
    if parent:
        caller.require(Role.OWNER, parent)
    elif caller.has(Role.ADMIN):
        return lambda record: True

    def shows(record: object) -> bool:
        team = _team(record)
        return team == parent if parent else bool(team) and caller.has(Role.OWNER, team)

    return shows


def _team(record: object) -> str:
    if isinstance(record, Token):
        return team_of(record.principal)
    if isinstance(record, Principal):
        return team_of(record.name)
    return record.name if isinstance(record, NamespacePolicy) else ""
