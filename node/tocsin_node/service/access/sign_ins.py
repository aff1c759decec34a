"""The methods of AccessService for single sign-on."""

import asyncio
import heapq
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import asdict
from typing import Any

from msgspec.structs import replace

from tocsin._transport.oidc import ACCESS_TOKEN_BYTES_MAX, is_access_token, quoted
from tocsin.v1 import access_pb2
from tocsin_node import admission
from tocsin_node.admission import NAME_PART, PAGE_SIZE_MAX, QUEUE_ALLOWED, RequestError, Violations
from tocsin_node.core import command as commands
from tocsin_node.core.access import GROUP, SIGNED_IN_PREFIX, Binding, SignInSession
from tocsin_node.replica import Replica
from tocsin_node.service._convert import put_time
from tocsin_node.service._pages import Page, Slices, decode_token, encode_token
from tocsin_node.service.access import _messages
from tocsin_node.service.access.bindings import bound_roles
from tocsin_node.service.access.caller import Role
from tocsin_node.service.access.issuers import DISPLAY_NAME_MAX, Identity, Issuers
from tocsin_node.service.base import ServiceBase
from tocsin_node.service.context import CallContext

ID_TOKEN_BYTES_MAX = 32 * 1024
GROUPS_SHOWN = 10
CATCH_UP_POLLS = 100
POLL_S = 0.01
SCAN_COUNT = 5_000  # this many sessions are scanned before other tasks get to run


class SignInCalls(ServiceBase):
    """The sign-in RPCs of `AccessService`, which inherits them."""

    def __init__(self, replica: Replica, slices: Slices) -> None:
        super().__init__(replica)
        self._slices = slices
        # Waits until the other shards have copied a change of the access rules. Its arguments are
        # whether the change may revoke access, and a timeout in seconds.
        self.spread: Callable[[bool, float], Awaitable[None]] | None = None
        self.issuers = Issuers(replica.config, lambda: replica.clock.elapsed_ms() / 1000)

    async def SignIn(  # noqa: N802
        self, request: access_pb2.SignInRequest, context: CallContext
    ) -> access_pb2.SignInResponse:
        faults = Violations()
        sha256 = _messages.hexadecimal(request.sha256, 64, "sha256", faults)
        if not 0 < len(request.id_token) <= ID_TOKEN_BYTES_MAX:
            faults.add("id_token", f"must have 1 to {ID_TOKEN_BYTES_MAX} characters")
        if request.access_token and not is_access_token(request.access_token):
            allowed = f"at most {ACCESS_TOKEN_BYTES_MAX} visible ASCII characters"
            faults.add("access_token", f"must have {allowed}")
        faults.refuse_if_any()
        self._require_home()
        now_s = self._replica.clock.now_ms() / 1000
        who = await self.issuers.verify(
            request.id_token, request.nonce_secret, now_s, request.access_token
        )

        def decide() -> commands.SignIn:
            bound = bound_roles(self._replica.state.access.sign_ins, who.issuer.name, who.claims)
            if not bound:
                raise _no_role(who)
            if (count := sum(len(each.roles) for each in bound)) > _messages.LIST_MAX:
                raise RequestError(
                    "SIGN_IN_REFUSED",
                    f"bindings give you {count} roles, but a session can have at most "
                    f"{_messages.LIST_MAX}; ask {who.issuer.contact}",
                    detail={"check": "roles"},
                )
            session = SignInSession(sha256, who.principal, who.display_name, who.issuer.name, bound)
            return commands.SignIn(session, who.issuer.session_ms)

        session = await self._change(decide, context)
        await self._await_shards(context, revokes=False)
        return access_pb2.SignInResponse(session=session_proto(session))

    async def ListIssuers(  # noqa: N802
        self, request: access_pb2.ListIssuersRequest, context: CallContext
    ) -> access_pb2.ListIssuersResponse:
        listed = [access_pb2.Issuer(**asdict(each.app)) for each in self.issuers.configured]
        for each in listed:
            each.ca = await self.issuers.authority(each.name)
        if request.check:
            context.caller.require(Role.MONITOR, purpose="to check the issuers")
            problems = await asyncio.gather(*(self.issuers.problem(each.name) for each in listed))
            for each, problem in zip(listed, problems, strict=True):
                each.problem = problem
        return access_pb2.ListIssuersResponse(issuers=listed)

    async def ListSessions(  # noqa: N802
        self, request: access_pb2.ListSessionsRequest, context: CallContext
    ) -> access_pb2.ListSessionsResponse:
        faults = Violations()
        size = admission.page_size(request.page_size, faults, default=PAGE_SIZE_MAX)
        faults.refuse_if_any()
        position = decode_token(request.page_token, "ListSessions") or (0, "")
        await self._fresh(False, context)
        store, pace = self._replica.state.access.sign_ins, self._slices.begin()
        stored, chosen = list(store.sessions), list[str]()
        for start in range(0, len(stored), SCAN_COUNT):
            await pace.pause_if_expired()
            later = [key for key in stored[start : start + SCAN_COUNT] if (0, key) > position]
            chosen = heapq.nsmallest(size + 1, chosen + later)
        response, page = access_pb2.ListSessionsResponse(), Page(size)
        for key in chosen:
            session = store.active(key, self._replica.clock.now_ms())
            proto = session_proto(session) if session else None
            if not page.takes(proto.ByteSize() if proto else 0):
                response.next_page_token = encode_token(position, "ListSessions")
                break
            response.sessions.extend([proto] if proto else [])
            position = 0, key
        return response

    async def EndSessions(  # noqa: N802
        self, request: access_pb2.EndSessionsRequest, context: CallContext
    ) -> access_pb2.EndSessionsResponse:
        faults, who, issuer = Violations(), request.who, request.issuer
        if not (who or issuer) or len(who) > DISPLAY_NAME_MAX or not who.isprintable():
            faults.add("who", f"needs 1 to {DISPLAY_NAME_MAX} printable characters, or an issuer")
        if issuer and not NAME_PART.fullmatch(issuer):
            faults.expected("issuer", issuer, QUEUE_ALLOWED)
        key = self._key(context, "EndSessions", request.request_id, faults, who, issuer)
        faults.refuse_if_any()
        count = await self._write(commands.EndSessions(key, who, issuer), context, revokes=True)
        return access_pb2.EndSessionsResponse(count=count or 0)

    async def _write(
        self, command: commands.Command, context: CallContext, *, revokes: bool
    ) -> Any:
        """Changes the access rules, and waits until every shard has applied the change."""
        self._require_home()
        value = await self._execute(command, context)
        await self._await_shards(context, revokes=revokes)
        return value

    async def _await_shards(self, context: CallContext, *, revokes: bool) -> None:
        if self.spread is not None and self._replica.state.sharding.is_sharded:
            await self.spread(revokes, context.timeout_s())

    def _require_home(self) -> None:
        if shard := self._replica.config.shard_id:
            message = f"shard {shard} has only a copy of the access rules; send the call to shard 0"
            raise RequestError("SHARD_REFUSED", message)

    def _check_issuers(self, bindings: Iterable[Binding], faults: Violations) -> None:
        """Rejects a new or changed binding whose issuer is not configured, to catch typos."""
        known = [each.name for each in self.issuers.configured]
        stored = self._replica.state.access.sign_ins.bindings
        for at, each in enumerate(bindings):
            is_stored = each.name in stored and replace(stored[each.name], revision=0) == each
            if each.roles and each.issuer not in known and not is_stored:
                allowed = f"an issuer in the leader's cluster file ({', '.join(known) or 'none'})"
                faults.expected(f"bindings[{at}].issuer", each.issuer, allowed)

    async def _own_session(self, context: CallContext) -> SignInSession | None:
        """Returns the caller's sign-in session, or None if the caller did not sign in.

        If this node has yet to apply the sign-in's log entry, this waits briefly for it.
        """
        caller = context.caller
        if not caller.name.startswith(SIGNED_IN_PREFIX):
            return None
        for _ in range(CATCH_UP_POLLS):
            if self._replica.state.index >= caller.index:
                break
            await asyncio.sleep(POLL_S)
        return self._replica.state.access.sign_ins.sessions.get(caller.token_id)


def session_proto(session: SignInSession) -> access_pb2.SignInSession:
    proto = access_pb2.SignInSession(
        id=session.id,
        principal=session.principal,
        display_name=session.display_name,
        issuer=session.issuer,
        bindings=[access_pb2.BoundRoles(binding=e.binding, roles=e.roles) for e in session.bound],
    )
    put_time(proto.create_time, session.create_time_ms)
    put_time(proto.expire_time, session.expire_time_ms)
    return proto


def _no_role(who: Identity) -> RequestError:
    groups = sorted(who.claims[GROUP])
    shown = ", ".join(quoted(each, 60) for each in groups[:GROUPS_SHOWN]) or "none"
    if len(groups) > GROUPS_SHOWN:
        shown += f" and {len(groups) - GROUPS_SHOWN} more"
    if not (who.issuer.workload or who.issuer.groups_claim in who.claims):
        shown += f"; the ID token has no claim {who.issuer.groups_claim}"
    if who.problem:
        shown += f"; UserInfo failed: {who.problem}"
    contact = who.issuer.contact
    return RequestError(
        "NO_ROLE",
        f"no binding gives {who.display_name} a role (groups: {shown}); ask {contact}",
        detail={"name": who.display_name, "groups": shown, "contact": contact},
    )
