"""Stores the bindings and sessions of single sign-on."""

from collections import OrderedDict
from collections.abc import Collection, Iterator, Mapping

from tocsin_node.core.access import Binding, SignInSession
from tocsin_node.core.shares import Holdings

Claims = Mapping[str, Collection[str]]
SESSIONS_MAX = 100_000


def holder(session: SignInSession) -> str:
    """Returns the name under which a session is counted toward the shared `SESSIONS_MAX`.

    That is the first of its bindings by name. Sessions are not counted by principal, because one
    binding can admit many principals.
    """
    return f"binding {min((each.binding for each in session.bound), default='')}"


class _Branch:
    """A node in a tree that finds the bindings which match an ID token's claims.

    Each edge is one condition that requires a claim to have an exact value.
    """

    __slots__ = ("bindings", "edges")

    def __init__(self) -> None:
        self.bindings: dict[str, Binding] = {}
        self.edges: dict[str, dict[str, _Branch]] = {}  # by claim, then value

    def walk(self, claims: Claims) -> Iterator[Binding]:
        yield from self.bindings.values()
        for claim, values in claims.items():
            if branches := self.edges.get(claim):
                for value in values:
                    if value in branches:
                        yield from branches[value].walk(claims)

    def remove(self, name: str, path: list[tuple[str, str]]) -> None:
        if not path:
            del self.bindings[name]
            return
        claim, value = path[0]
        branch = self.edges[claim][value]
        branch.remove(name, path[1:])
        if not (branch.bindings or branch.edges):
            del self.edges[claim][value]
        if not self.edges[claim]:
            del self.edges[claim]


class SignIns:
    """Bindings and sessions. A session ends when it expires or one of its bindings changes."""

    def __init__(self) -> None:
        self.bindings: dict[str, Binding] = {}
        self.patterns: dict[str, None] = {}  # names of bindings with a `{namespace}` pattern
        self.sessions: OrderedDict[str, SignInSession] = OrderedDict()  # by id, oldest first
        self.by_principal: dict[str, dict[str, None]] = {}  # session ids, oldest first
        self.held = Holdings()  # the number of sessions for each result of `holder()`
        self._issuers: dict[str, _Branch] = {}

    def put_binding(self, binding: Binding) -> None:
        self.remove_binding(binding.name)
        self.bindings[binding.name] = binding
        if binding.pattern:
            self.patterns[binding.name] = None
        branch = self._issuers.setdefault(binding.issuer, _Branch())
        for claim, value in _literals(binding):
            branch = branch.edges.setdefault(claim, {}).setdefault(value, _Branch())
        branch.bindings[binding.name] = binding

    def remove_binding(self, name: str) -> None:
        if (old := self.bindings.pop(name, None)) is not None:
            self.patterns.pop(name, None)
            self._issuers[old.issuer].remove(name, _literals(old))

    def candidates(self, issuer: str, claims: Claims) -> Iterator[Binding]:
        """Yields the bindings whose exact-value conditions all match, without scanning the rest."""
        return self._issuers.get(issuer, _Branch()).walk(claims)

    def put_session(self, session: SignInSession) -> None:
        if (old := self.sessions.get(session.id)) is not None:
            self.held.add(holder(old), -1)
        self.held.add(holder(session), 1)
        self.sessions[session.id] = session
        self.by_principal.setdefault(session.principal, {})[session.id] = None

    def remove_session(self, token_id: str) -> None:
        if (old := self.sessions.pop(token_id, None)) is not None:
            self.held.add(holder(old), -1)
            del self.by_principal[old.principal][token_id]
            if not self.by_principal[old.principal]:
                del self.by_principal[old.principal]

    def clear_sessions(self) -> None:
        self.sessions, self.by_principal, self.held = OrderedDict(), {}, Holdings()

    def active(self, token_id: str, now_ms: int) -> SignInSession | None:
        session = self.sessions.get(token_id)
        if session is None or session.expire_time_ms <= now_ms or self.changed_binding(session):
            return None
        return session

    def changed_binding(self, session: SignInSession) -> str:
        """The name of one of the session's bindings that has changed since the sign-in, or ""."""
        for each in session.bound:
            binding = self.bindings.get(each.binding)
            if binding is None or binding.revision != each.revision:
                return each.binding
        return ""


def _literals(binding: Binding) -> list[tuple[str, str]]:
    pattern = binding.pattern
    return [each for each in binding.conditions if each != pattern]
