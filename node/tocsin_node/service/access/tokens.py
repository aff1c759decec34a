"""Checks tokens against this node's cluster file and its copy of the replicated state."""

import hashlib
from collections.abc import Iterable

from tocsin_node.admission import RequestError
from tocsin_node.core.access import ROOT, TOKEN_ID_LENGTH
from tocsin_node.core.model import utc_text
from tocsin_node.core.store.state import State
from tocsin_node.service.access.caller import Caller, Role


def bearer_hash(authorization: str) -> str:
    """The SHA-256 of the token in an Authorization header, or "" if it has none."""
    scheme, _, token = authorization.partition(" ")
    if scheme.lower() != "bearer" or not (
        token.strip() and token.isascii() and token.isprintable()
    ):
        return ""
    return hashlib.sha256(token.strip().encode()).hexdigest()


class Verifier:
    """Maps token hashes to callers. Only hashes are compared, so timing reveals no secret."""

    def __init__(self, admins: Iterable[bytes]) -> None:
        self._admins = {sha256[:TOKEN_ID_LENGTH]: sha256 for sha256 in map(bytes.hex, admins)}

    def caller(self, state: State, sha256: str, now_ms: int) -> Caller | None:
        token_id = sha256[:TOKEN_ID_LENGTH]
        if self._admins.get(token_id) == sha256:
            return Caller(ROOT, (Role.ADMIN,), token_id, is_root_token=True)
        session = state.access.sign_ins.active(token_id, now_ms)
        if session is not None and session.sha256 == sha256:
            return Caller(session.principal, session.roles, token_id).under(state.access)
        token = state.access.tokens.get(token_id)
        if token is None or token.sha256 != sha256 or token.status(now_ms) != "active":
            return None
        if token.principal == ROOT:
            return Caller(ROOT, (Role.ADMIN,), token_id) if token.parent in self._admins else None
        # A login that was in flight during its token's revocation has still stored a session.
        parent = state.access.tokens.get(token.parent)
        if parent is not None and parent.status(now_ms) != "active":
            return None
        principal = state.access.principals.get(token.principal)
        if principal is None:
            return None
        return Caller(principal.name, principal.roles, token_id).under(state.access)


def invalid_token(state: State, sha256: str, now_ms: int) -> RequestError:
    """Explains why `Verifier.caller` returned None."""
    session = state.access.sign_ins.sessions.get(sha256[:TOKEN_ID_LENGTH])
    if session is not None and session.sha256 == sha256:
        binding = state.access.sign_ins.changed_binding(session)
        why = f"ended when binding {binding} was changed or removed" if binding else "has expired"
        return RequestError("UNAUTHENTICATED", f"the session {why}; run tocsin login")
    token = state.access.tokens.get(sha256[:TOKEN_ID_LENGTH])
    if token is None or token.sha256 != sha256:
        message = "the token is not known to this cluster"
        # Ended sign-in sessions are deleted, so an unknown token may belong to one.
        if state.access.sign_ins.bindings:
            message += "; if it is from a sign-in, the session has ended: run tocsin login"
        return RequestError("UNAUTHENTICATED", message)
    why = {
        "expired": "has expired",
        "suspended": "was suspended by a restore; an admin must run tocsin token reactivate",
    }.get(token.status(now_ms), "was revoked")
    if token.can_be_reinstated(now_ms):
        until = utc_text(token.reinstate_until_ms)
        why += f" by a prune; until {until}, an admin can run tocsin token reactivate"
    return RequestError("UNAUTHENTICATED", f"token {token.id} of {token.principal} {why}")
