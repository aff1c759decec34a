"""Commands about principals, tokens and sessions."""

from typing import Annotated, ClassVar

from tocsin_node.core.access import Binding, NamespacePolicy, Principal, SignInSession, Token
from tocsin_node.core.command.base import Command, RequestKey
from tocsin_node.core.compat import Since


class EnableAuth(Command, frozen=True, tag=60):
    """Turns on access control.

    Every node then requires tokens, and a namespace may use only the queues that its policy lists.
    """

    schema: ClassVar[int] = 5


class ApplyAccess(Command, frozen=True, tag=61):
    """Replaces the listed principals and namespace policies, and adds the listed tokens."""

    schema: ClassVar[int] = 5

    request: RequestKey
    principals: tuple[Principal, ...] = ()
    namespaces: tuple[NamespacePolicy, ...] = ()
    tokens: tuple[Token, ...] = ()
    # Adds to existing roles and grants instead of replacing them. For a principal that gets a new
    # token, see rules/auth/issuing.py.
    merge: bool = False
    prune: bool = False  # remove or revoke everything that is not listed
    # If True, listed tokens that an earlier `prune` revoked become valid again.
    reinstate: Annotated[bool, Since(6)] = False
    # The namespace whose owner sent the command; empty for an admin.
    by_owner: Annotated[str, Since(6)] = ""
    bindings: Annotated[tuple[Binding, ...], Since(6)] = ()  # a binding without roles is removed
    prune_bindings: Annotated[bool, Since(6)] = False  # remove the unlisted bindings
    # Lets the waiting runs from before the listed namespaces' offboarding start.
    release_runs: Annotated[bool, Since(9)] = False
    # The policies that this empties are removed on purpose, so `reinstate` cannot undo that.
    offboard: Annotated[bool, Since(11)] = False


class RevokeToken(Command, frozen=True, tag=62):
    schema: ClassVar[int] = 5

    request: RequestKey
    name: str  # the token's id
    # The namespace whose owner sent the command; empty for an admin.
    by_owner: Annotated[str, Since(6)] = ""


class OpenSession(Command, frozen=True, tag=63):
    schema: ClassVar[int] = 5

    request: RequestKey
    token: Token

    @property
    def name(self) -> str:
        return self.token.id


class CloseSession(Command, frozen=True, tag=64):
    schema: ClassVar[int] = 5

    request: RequestKey
    name: str  # the id of the session's token


class SignIn(Command, frozen=True, tag=120):
    """Opens a single sign-on session. The leader has verified the ID token, which is not logged."""

    schema: ClassVar[int] = 6

    session: SignInSession
    duration_ms: int


class EndSessions(Command, frozen=True, tag=121):
    """Ends the single sign-on sessions that match `who` and `issuer`. Empty values match all."""

    schema: ClassVar[int] = 6

    request: RequestKey
    who: str  # a session's id, a principal or a display name
    issuer: str = ""

    @property
    def name(self) -> str:
        return " ".join(filter(None, (self.who, self.issuer and f"issuer {self.issuer}")))


class RecordAction(Command, frozen=True, tag=65):
    """Writes an access log event for an admin RPC that proposes no other command."""

    schema: ClassVar[int] = 5

    request: RequestKey
    name: str  # what the call acted on
