"""Rules for principals that belong to one namespace, and for the owners who manage them.

Here a "team" is a namespace, and its principals are named `NAMESPACE:name`. An "owner" is a caller
with the `owner` role in that namespace. Team principals exist only from schema 6, so these rules do
not affect older log entries.
"""

from collections import defaultdict
from collections.abc import Iterator
from functools import cached_property

from msgspec.structs import replace

from tocsin_node.core.access import Principal, Token, team_of
from tocsin_node.core.command import ApplyAccess
from tocsin_node.core.model import DAY_MS, DEFAULT_NAMESPACE
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.store.access import Access
from tocsin_node.core.store.state import State

TOKENS_MAX = 100  # active or suspended tokens per team
STORED_TOKENS_MAX = 1_000  # tokens per team, including revoked and expired ones
# The most principals that one request by a namespace's owner may list. If a request takes the
# namespace's total above this number, its unlisted principals without a usable token are removed
# (see `idle_principals`).
PRINCIPALS_MAX = 100
SESSIONS_PER_TOKEN_MAX = 5
LIFETIME_MAX_MS = 90 * DAY_MS
# A token's requested lifetime may exceed `LIFETIME_MAX_MS` by this much, in case the caller's clock
# is ahead. Such a token gets the maximum lifetime instead of being rejected.
CLOCK_SLACK_MS = DAY_MS // 24
# Once the cluster has this many principals, or tokens, a namespace's owner cannot add more.
RECORDS_MAX = 45_000

_WORKER = "worker:"


class Grants:
    """Which namespaces will be allowed to use each queue after an `ApplyAccess` command."""

    def __init__(self, access: Access, command: ApplyAccess) -> None:
        self._access, self._command = access, command

    @cached_property
    def _holders(self) -> dict[str, set[str]]:
        access, command = self._access, self._command
        before = Access() if command.prune else access
        queues = {
            name: before.policy(name).queues for name in (DEFAULT_NAMESPACE, *before.namespaces)
        }
        for policy in command.namespaces:
            kept = access.policy(policy.name).queues if command.merge else ()
            queues[policy.name] = (*kept, *policy.queues)
        holders = defaultdict(set)
        for name, granted in queues.items():
            for queue in granted:
                holders[queue].add(name)
        return holders

    def is_foreign(self, team: str, role: str) -> bool:
        """Whether `role` lets a worker serve a queue that a namespace other than `team` may use."""
        if not (team and role.startswith(_WORKER)):
            return False
        return any(name != team for name in self._holders.get(role.removeprefix(_WORKER), ()))

    def confined(self, principal: Principal) -> Principal:
        """Returns the principal without worker roles for queues that other teams may use."""
        team = team_of(principal.name)
        roles = tuple(role for role in principal.roles if not self.is_foreign(team, role))
        return principal if roles == principal.roles else replace(principal, roles=roles)


def cannot_apply(state: State, command: ApplyAccess) -> Rejected | None:
    grants = Grants(state.access, command)
    for principal in command.principals:
        team = team_of(principal.name)
        for role in principal.roles:
            queue = role.removeprefix(_WORKER)
            is_missing = command.by_owner and queue not in state.access.policy(team).queues
            if role.startswith(_WORKER) and (is_missing or grants.is_foreign(team, role)):
                return _denied(
                    f"{principal.name} cannot hold {role}, because queue {queue} is not granted "
                    f"to namespace {team} alone"
                )
    return _beyond_owner(state, command) if command.by_owner else None


def _beyond_owner(state: State, command: ApplyAccess) -> Rejected | None:
    access, team = state.access, command.by_owner
    added: set[str] = set()
    for token in command.tokens:
        if (old := access.tokens.get(token.id)) is None:
            added.add(token.id)
            if not 0 < token.expire_time_ms <= state.time_ms + LIFETIME_MAX_MS + CLOCK_SLACK_MS:
                return _denied("a token that an owner creates must expire within 90 days")
        elif old.suspended or old.expire_time_ms != shortened(state, token).expire_time_ms:
            return _denied(f"only an admin can reactivate or change token {old.id}; create another")
    stored = len(added)
    usable = len(added)
    for token in access.tokens.values() if added else ():
        # A login session's `parent` is the id of the token that opened it. No stored token has an
        # id in `added`, so a match means that a root token from the cluster file has the new
        # token's id. Reject the new token, because adding it would end that root token's sessions.
        if token.parent in added:
            return Rejected(Reason.TOKEN_EXISTS, "a token id is in use", {"token": token.parent})
        if token.principal.startswith(f"{team}:") and not token.parent:
            stored += 1
            usable += _is_usable(state, token)
    if usable > TOKENS_MAX:
        return _full(f"namespace {team} may have {TOKENS_MAX} tokens; revoke one first")
    if stored > STORED_TOKENS_MAX:
        return _full(
            f"namespace {team} has {STORED_TOKENS_MAX} tokens, including revoked and expired ones; "
            "each is forgotten 30 days after its expiry, and until then only an admin can add more"
        )
    new_names = sum(each.name not in access.principals for each in command.principals)
    for stored_count, count in (
        (len(access.tokens), len(added)),
        (len(access.principals), new_names),
    ):
        if count and stored_count + count > RECORDS_MAX:
            return _full("the cluster is near its limit of tokens or principals; ask an admin")
    return None


def shortened(state: State, token: Token) -> Token:
    """Caps the expiry of a token that an owner creates at `LIFETIME_MAX_MS` from now."""
    return replace(token, expire_time_ms=min(token.expire_time_ms, state.time_ms + LIFETIME_MAX_MS))


def idle_principals(state: State, command: ApplyAccess) -> Iterator[Principal]:
    """Yields the principals to remove if a command takes a namespace over `PRINCIPALS_MAX`.

    A principal of the namespace is removed if the command does not list it and it has no active or
    suspended token.
    """
    access, listed = state.access, {each.name for each in command.principals}
    if listed <= access.principals.keys():
        return
    own = {name for name in access.principals if name.startswith(f"{command.by_owner}:")}
    if len(own | listed) > PRINCIPALS_MAX:
        tokens = (each for each in access.tokens.values() if each.principal in own)
        busy = {each.principal for each in tokens if _is_usable(state, each)}
        yield from (access.principals[name] for name in sorted(own - listed - busy))


def _is_usable(state: State, token: Token) -> bool:
    return token.status(state.time_ms) in ("active", "suspended")


def _denied(message: str) -> Rejected:
    return Rejected(Reason.PERMISSION_DENIED, message)


def _full(message: str) -> Rejected:
    return Rejected(Reason.QUOTA_EXCEEDED, message)
