"""The `AsyncClient` methods that call AccessService."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from datetime import UTC, datetime, timedelta

from tocsin import _convert
from tocsin._convert import access as convert
from tocsin._transport.credentials import new_token, token_hash
from tocsin._transport.retry import request_id_or_new
from tocsin.access import (
    AccessEvent,
    AccessPolicy,
    Binding,
    Identity,
    IssuedToken,
    Issuer,
    NamespacePolicy,
    Principal,
    SignInSession,
    Token,
)
from tocsin.client._base import PAGE_SIZE, ServiceCalls
from tocsin.v1 import access_pb2

FOLLOW_INTERVAL_S = 1.0
TOKENS_PER_REQUEST = 2_500  # with their principals, the most records that a request may have
TEAM_TOKEN_LIFETIME = timedelta(days=90)  # the longest that an owner may give


def team_of(principal: str) -> str:
    """The namespace of a principal named `NAMESPACE:name`; otherwise ""."""
    team, colon, _ = principal.partition(":")
    return team if colon and team != "oidc" else ""


def generate_token(principal: str, expire_time: datetime | None = None) -> IssuedToken:
    """A token that becomes valid once it is applied."""
    if expire_time is None and team_of(principal):
        expire_time = datetime.now(UTC).replace(microsecond=0) + TEAM_TOKEN_LIFETIME
    secret = new_token()
    return IssuedToken(Token(token_hash(secret).hex(), principal, expire_time), secret)


class AccessCalls(ServiceCalls):
    """Access control. Most methods need the admin role."""

    async def whoami(self) -> Identity:
        """Returns the caller's principal, roles and namespaces."""
        request = access_pb2.WhoAmIRequest()
        response = await self._pool.call(lambda s: s.access.WhoAmI, request, within=self.timeout)
        return _convert.read(Identity, response)

    async def apply_access(
        self,
        policy: AccessPolicy,
        *,
        merge: bool = False,
        prune: bool = False,
        reinstate: bool = False,
        release_runs: bool = False,
        offboard: bool = False,
        validate_only: bool = False,
        request_id: str | None = None,
    ) -> list[str]:
        """Replaces the listed principals and namespace policies, and adds the listed tokens.

        Needs the admin role. An owner may list only its namespace's principals, which are named
        `NAMESPACE:name`, and new tokens for them.

        Args:
            merge: Add to existing roles and grants instead of replacing them. A principal that gets
                a new token gets its roles as in `create_token`.
            prune: Remove or revoke everything that is not listed, except what owners manage.
            reinstate: Reinstate the listed tokens that a prune revoked in the last 24 hours, and
                the history and runs of the listed namespaces that lost their policy in that time.
            release_runs: Let the namespaces' waiting runs from before their offboarding start.
                Needs `merge`.
            offboard: Keep `reinstate` from returning the history of the namespaces that are listed
                with an empty policy.

        Returns:
            A description of each change.
        """
        request = convert.to_apply_request(policy)
        request.merge, request.prune, request.validate_only = merge, prune, validate_only
        request.prune_bindings, request.release_runs = prune, release_runs
        request.offboard = offboard
        request.reinstate, request.request_id = reinstate, request_id_or_new(request_id)
        await self._require_fields(request)
        response = await self._pool.call(
            lambda s: s.access.ApplyAccess, request, within=self.timeout
        )
        return list(response.changes)

    async def get_access(self) -> AccessPolicy:
        """Returns all principals, namespace policies and non-root tokens.

        Needs the admin role. An owner gets those that belong to its namespaces.
        """
        request, found = (
            access_pb2.ListAccessRequest(page_size=PAGE_SIZE),
            access_pb2.ListAccessResponse(),
        )
        async for page in self._pages(lambda s: s.access.ListAccess, request):
            found.MergeFrom(page)
        return AccessPolicy(
            tuple(_convert.read(Principal, each) for each in found.principals),
            tuple(_convert.read(NamespacePolicy, each) for each in found.namespaces),
            tuple(_convert.read(Token, each) for each in found.tokens),
            tuple(_convert.read(Binding, each) for each in found.bindings),
        )

    async def plan_access(self) -> AccessPolicy:
        """Returns the policies that existing jobs and fences need. Needs the admin role."""
        request = access_pb2.PlanAccessRequest()
        response = await self._pool.call(
            lambda s: s.access.PlanAccess, request, within=self.timeout
        )
        return AccessPolicy(
            namespaces=tuple(_convert.read(NamespacePolicy, each) for each in response.namespaces)
        )

    async def create_token(
        self, principal: str, roles: Sequence[str] = (), *, expire_time: datetime | None = None
    ) -> IssuedToken:
        """Creates a token. Needs the admin role, or `owner` for a principal `NAMESPACE:name`.

        Without `expire_time`, the token of such a principal lasts 90 days, and any other never
        expires.

        Args:
            roles: Exactly the roles that the token gets. Without any, it gets the principal's.

        Raises:
            FailedPrecondition: The principal has a token with other roles (ROLES_DIFFER), or the
                cluster has no access control (AUTH_DISABLED).
        """
        issued = generate_token(principal, expire_time)
        policy = AccessPolicy([Principal(principal, roles)], tokens=[issued.token])
        await self.apply_access(policy, merge=True)
        return issued

    async def revoke_token(self, token_id: str, *, request_id: str | None = None) -> Token:
        """Permanently revokes a token and its sessions, and closes their streams.

        Needs the admin role, or `owner` for a principal named `NAMESPACE:name`.

        Raises:
            NotFound: The token does not exist.
        """
        request = access_pb2.RevokeTokenRequest(
            id=token_id, request_id=request_id_or_new(request_id)
        )
        response = await self._pool.call(
            lambda s: s.access.RevokeToken, request, within=self.timeout
        )
        return _convert.read(Token, response.token)

    async def reactivate_tokens(
        self, tokens: Sequence[Token], *, validate_only: bool = False
    ) -> list[str]:
        """Makes tokens valid that a restore suspended, or that a prune revoked within 24 hours.

        Needs the admin role. Other tokens are unchanged, so a repeat is safe. A principal that the
        prune removed gets its roles back; namespace policies do not come back.

        Args:
            tokens: Tokens that `get_access` returned. They are applied 2,500 at a time.

        Returns:
            A description of each change.
        """
        wanted = [t for t in tokens if t.status == "suspended" or t.reinstate_until_time]
        changes: list[str] = []
        for start in range(0, len(wanted), TOKENS_PER_REQUEST):
            batch = wanted[start : start + TOKENS_PER_REQUEST]
            principals = [Principal(name) for name in sorted({each.principal for each in batch})]
            changes += await self.apply_access(
                AccessPolicy(principals, tokens=batch),
                merge=True,
                reinstate=any(each.reinstate_until_time for each in batch),
                validate_only=validate_only,
            )
        return changes

    async def open_session(self) -> IssuedToken:
        """Creates a child of the caller's token. It lasts 12 hours, or until its parent ends."""
        secret = new_token()
        request = access_pb2.OpenSessionRequest(sha256=token_hash(secret).hex())
        response = await self._pool.call(
            lambda s: s.access.OpenSession, request, within=self.timeout
        )
        return IssuedToken(_convert.read(Token, response.token), secret)

    async def close_session(self) -> None:
        """Ends the session whose token this client uses."""
        request = access_pb2.CloseSessionRequest()
        await self._pool.call(lambda s: s.access.CloseSession, request, within=self.timeout)

    async def sign_in(
        self, id_token: str, *, nonce_secret: str = "", access_token: str = ""
    ) -> IssuedToken:
        """Trades an OpenID Connect ID token for the token of a new session. Needs no token.

        This client keeps its own credentials.

        Args:
            nonce_secret: The text whose SHA-256, in hexadecimal, is the ID token's nonce.
            access_token: The one that came with the ID token. With it, the leader asks the issuer
                for the groups and the name if the ID token lacks them.

        Raises:
            NotAllowed: The ID token is invalid (SIGN_IN_REFUSED) or gives no role (NO_ROLE).
            Unavailable: The issuer's keys cannot be fetched (ISSUER_UNAVAILABLE).
        """
        secret = new_token()
        request = access_pb2.SignInRequest(
            id_token=id_token,
            sha256=token_hash(secret).hex(),
            nonce_secret=nonce_secret,
            access_token=access_token,
        )
        response = await self._pool.call(lambda s: s.access.SignIn, request, within=self.timeout)
        found = _convert.read(SignInSession, response.session)
        token = Token(
            request.sha256, found.principal, found.expire_time, found.create_time, "active"
        )
        return IssuedToken(token, secret)

    async def list_issuers(self, node: str | None = None, *, check: bool = False) -> list[Issuer]:
        """Returns the OpenID Connect issuers in the cluster file of one node, by default any.

        Args:
            check: The node also fetches each issuer's keys. Needs the monitor role.
        """
        request = access_pb2.ListIssuersRequest(check=check)
        response = await self._pool.call(
            lambda s: s.access.ListIssuers, request, within=self.timeout, node=node
        )
        return [_convert.read(Issuer, each) for each in response.issuers]

    async def list_sessions(self) -> AsyncIterator[SignInSession]:
        """Yields the active sessions of single sign-on. Needs the admin role."""
        request = access_pb2.ListSessionsRequest(page_size=PAGE_SIZE)
        async for page in self._pages(lambda s: s.access.ListSessions, request):
            for each in page.sessions:
                yield _convert.read(SignInSession, each)

    async def end_sessions(
        self, who: str = "", *, issuer: str = "", request_id: str | None = None
    ) -> int:
        """Ends sessions of single sign-on, and returns how many. Needs the admin role.

        Args:
            who: A session's ID, a principal or a display name. May be empty if `issuer` is not.
            issuer: Only the sessions of this issuer.
        """
        request = access_pb2.EndSessionsRequest(
            who=who, issuer=issuer, request_id=request_id_or_new(request_id)
        )
        response = await self._pool.call(
            lambda s: s.access.EndSessions, request, within=self.timeout
        )
        return response.count

    async def access_log(
        self,
        *,
        after: int = 0,
        newest_first: bool = False,
        administrative_only: bool = False,
        follow: bool = False,
    ) -> AsyncIterator[AccessEvent]:
        """Yields the events of the access log. Needs the admin role.

        Args:
            after: Continue after this sequence number.
            administrative_only: Yield only changes to access or to the cluster itself.
            follow: Wait for new events at the end.

        Raises:
            ValueError: `follow` is combined with `newest_first`.
        """
        if follow and newest_first:
            raise ValueError("follow cannot be combined with newest_first")
        request = access_pb2.ListAccessEventsRequest(
            after_sequence=after,
            page_size=PAGE_SIZE,
            newest_first=newest_first,
            administrative_only=administrative_only,
        )
        while True:
            page = await self._pool.call(
                lambda s: s.access.ListAccessEvents, request, within=self.timeout
            )
            for event in page.events:
                request.after_sequence = event.sequence
                yield _convert.read(AccessEvent, event)
            if not page.events:
                if not follow:
                    return
                await asyncio.sleep(FOLLOW_INTERVAL_S)
