"""Restricts a namespace's owner to managing that namespace's principals and tokens.

The checks that must hold when the command is applied are in core/rules/auth/teams.py.
"""

from collections import Counter
from collections.abc import Callable
from functools import cached_property
from typing import Any

from tocsin.v1 import access_pb2
from tocsin_node.admission import RequestError, printable
from tocsin_node.core.access import NamespacePolicy, Principal, Token, team_of
from tocsin_node.core.model import DEFAULT_NAMESPACE
from tocsin_node.core.rules.auth.teams import PRINCIPALS_MAX
from tocsin_node.core.store.access import Access
from tocsin_node.service.access.caller import Caller, Role

_OWNER_FIELDS = {"principals", "tokens", "merge", "validate_only", "request_id"}
_ONBOARDED = ("editor", "worker")  # `tocsin access onboard` makes TEAM-editor and TEAM-worker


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
    team = "" if token is None else _Teams(caller, access).of_record(token)
    if not (team and caller.has(Role.OWNER, team)):
        message = f"no token {token_id} in the namespaces that {caller.name} owns"
        raise RequestError("TOKEN_NOT_FOUND", message, detail={"token": token_id})
    return team


def listing_filter(caller: Caller, access: Access, parent: str) -> Callable[[Any], bool]:
    """Returns a predicate for the records that ListAccess may show to the caller."""
    if not parent and caller.has(Role.ADMIN):
        return lambda record: True
    teams = _Teams(caller, access)

    def shows(record: object) -> bool:
        team = teams.of_record(record)
        return bool(team) and parent in ("", team) and caller.has(Role.OWNER, team)

    return shows


class _Teams:
    """Finds the namespace whose owners may list a record, and revoke it if it is a token."""

    def __init__(self, caller: Caller, access: Access) -> None:
        self._caller, self._access = caller, access

    def of_record(self, record: object) -> str:
        if isinstance(record, Token):
            return self._of_principal(record.principal)
        if isinstance(record, Principal):
            return self._of_principal(record.name)
        return record.name if isinstance(record, NamespacePolicy) else ""

    def _of_principal(self, name: str) -> str:
        if team := team_of(name):
            return team
        team, _, kind = name.rpartition("-")
        if kind not in _ONBOARDED or not self._caller.has(Role.OWNER, team):
            return ""
        principal = self._access.principals.get(name)
        if principal is None:
            return ""
        return team if self._caller.has(Role.ADMIN) or self._is_confined(principal, team) else ""

    def _is_confined(self, principal: Principal, team: str) -> bool:
        """Whether an owner could have given these roles, so that no other team depends on them."""
        queues = self._access.policy(team).queues
        own = {f"worker:{queue}" for queue in queues if self._grant_counts[queue] == 1}
        return own.union([f"editor:{team}"]).issuperset(principal.roles)

    @cached_property
    def _grant_counts(self) -> Counter[str]:
        """By queue, the number of namespaces that may use it."""
        names = {DEFAULT_NAMESPACE, *self._access.namespaces}
        return Counter(queue for name in names for queue in self._access.policy(name).queues)
