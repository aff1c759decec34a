"""Checks that a new token has only the roles that were asked for, and raises no other token."""

from tocsin_node.core import command as c
from tocsin_node.core import schemas


class Roles:
    """The roles of the tokens just before an entry. It judges entries with one access change."""

    def __init__(self, state, commands):
        changes = [each for each in commands if not isinstance(each, c.EnableAuth)]
        is_judged = state.schema >= schemas.EXACT_ROLES and len(changes) == 1
        self._command = changes[0] if is_judged and type(changes[0]) is c.ApplyAccess else None
        tokens = state.access.tokens.values() if self._command else ()
        self._before = [(token, _roles(state, token)) for token in tokens]

    def check(self, state):
        if (command := self._command) is None:
            return
        # A token that has expired holds no roles. A command that renews it issues it anew.
        held = {
            token.id: roles
            for token, roles in self._before
            if token.status(state.time_ms) != "expired"
        }
        asked = {each.name: set(each.roles) for each in command.principals}
        stated = set() if command.merge else {each.id for each in command.tokens}
        tokens = (each for each in state.access.tokens.values() if not each.parent)
        valid = [each for each in tokens if each.status(state.time_ms) == "active"]
        new = [each for each in valid if each.id not in held]
        for token in new:
            wanted = asked.get(token.principal)
            assert not wanted or _roles(state, token) <= wanted, f"{token.id} exceeds {wanted}"
        recipients = {each.principal for each in new}
        for token in valid:
            before = held.get(token.id)
            if before is not None and token.principal in recipients and token.id not in stated:
                assert _roles(state, token) <= before, f"a new token raises {token.id}"


def _roles(state, token):
    principal = state.access.principals.get(token.principal)
    return set(principal.roles if principal else token.pruned_roles)
