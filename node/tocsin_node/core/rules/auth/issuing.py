"""Decides the roles of a principal when an `ApplyAccess` command issues it a token.

All tokens of a principal share its roles. A new token must have exactly the roles that the command
lists, and must not change those of another token. The listed roles therefore replace the
principal's, even with `merge`, and the command is rejected if another token has different ones.

There are two exceptions. With `merge`, a principal that is listed without roles keeps its own, as
rotating a token requires. Without `merge`, the command states what becomes of the tokens that it
lists or prunes, so it may change their roles.
"""

from collections import defaultdict
from collections.abc import Container, Iterator, Sequence

from tocsin_node.core.access import Principal, Token, team_of
from tocsin_node.core.command import ApplyAccess
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.store.state import State

TOKENS_NAMED_MAX = 3  # in an error message


def recipients(state: State, command: ApplyAccess) -> set[str]:
    """The principals to which the command issues a token."""
    return {token.principal for token in command.tokens if _is_issued(state, command, token)}


def _is_issued(state: State, command: ApplyAccess, token: Token) -> bool:
    stored = state.access.tokens.get(token.id)
    if command.merge:
        # A late repeat of a token's creation must not add its roles, although the token has ended.
        return stored is None or not _holds_roles(state, stored)
    # An access file may go on listing a token that has ended.
    is_valid = token.status(state.time_ms) == "active"
    return is_valid and (stored is None or stored.status(state.time_ms) == "expired")


def principals(state: State, command: ApplyAccess, exact: Container[str]) -> Iterator[Principal]:
    """Yields each listed principal with the roles that the command gives it.

    Args:
        exact: the principals whose listed roles, if any, replace their own in spite of `merge`.
    """
    returning = sorted(reinstated(state, command), key=lambda each: each.reinstate_until_ms)
    pruned_roles = {each.principal: each.pruned_roles for each in returning}
    for wanted in command.principals:
        name, old = wanted.name, state.access.principals.get(wanted.name)
        if not command.merge or (wanted.roles and name in exact):
            yield wanted
        elif old is not None or name in pruned_roles:
            kept = pruned_roles[name] if old is None else old.roles
            yield Principal(name, tuple(sorted({*kept, *wanted.roles})))
        else:
            yield wanted


def reinstated(state: State, command: ApplyAccess) -> list[Token]:
    """The stored tokens whose revocation the command undoes."""
    stored = (state.access.tokens.get(each.id) for each in command.tokens if command.reinstate)
    return [each for each in stored if each is not None and each.can_be_reinstated(state.time_ms)]


def refusal(state: State, command: ApplyAccess) -> Rejected | None:
    """Rejects a command whose new token would change the roles of another token."""
    if not (names := recipients(state, command)):
        return None
    holders: defaultdict[str, list[Token]] = defaultdict(list)
    for token in _bystanders(state, command):
        if token.principal in names and _holds_roles(state, token):
            holders[token.principal].append(token)
    for new in principals(state, command, names):
        if affected := [each for each in holders[new.name] if _roles(state, each) != new.roles]:
            return _roles_differ(state, new, affected)
    return None


def _bystanders(state: State, command: ApplyAccess) -> Iterator[Token]:
    """Yields the stored tokens whose roles the command does not state."""
    listed = {each.id for each in command.tokens}
    for token in state.access.tokens.values():
        is_pruned = command.prune and not team_of(token.principal)
        is_stated = not command.merge if token.id in listed else is_pruned
        if not is_stated:
            yield token


def _holds_roles(state: State, token: Token) -> bool:
    """Whether a token is valid, or can be reactivated. A login session ends with its token."""
    is_usable = token.status(state.time_ms) in ("active", "suspended")
    return not token.parent and (is_usable or token.can_be_reinstated(state.time_ms))


def _roles(state: State, token: Token) -> tuple[str, ...]:
    principal = state.access.principals.get(token.principal)
    return token.pruned_roles if principal is None else principal.roles


def _roles_differ(state: State, new: Principal, affected: Sequence[Token]) -> Rejected:
    ids = ", ".join(each.id for each in affected[:TOKENS_NAMED_MAX])
    if len(affected) > TOKENS_NAMED_MAX:
        ids += f" and {len(affected) - TOKENS_NAMED_MAX} more"
    first = affected[0]
    kind = "a pruned token that can be reactivated" if first.revoked else "a token"
    message = (
        f"{new.name} has {kind} with {_described(_roles(state, first))}, and all its tokens share "
        f"their roles; for a token with {_described(new.roles)}, choose another name, or first "
        f"revoke {ids}"
    )
    return Rejected(Reason.ROLES_DIFFER, message, {"principal": new.name})


def _described(roles: Sequence[str]) -> str:
    return " and ".join(roles) or "no role"
