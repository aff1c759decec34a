"""Authenticates and authorizes every call, and closes streams whose access has changed.

A token that is valid in this node's own state passes without waiting. For any other token the node
asks the leader, because a follower may not have applied a new token or role yet. The access rules
are stored in shard 0 (the home shard), so the leader of another shard first updates its copy from
there.
"""

import asyncio
import contextlib
import logging
import math
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import Protocol

from google.protobuf.message import Message

from tocsin.v1 import access_pb2
from tocsin_node.admission import RequestError, printable
from tocsin_node.core.access import TOKEN_ID_LENGTH
from tocsin_node.core.command import RecordAction, RequestKey
from tocsin_node.replica import Changes, Replica
from tocsin_node.service.access import bare_names, handlers
from tocsin_node.service.access.caller import ANONYMOUS, Caller, Role
from tocsin_node.service.access.earlier import hide_earlier
from tocsin_node.service.access.redaction import redact, redact_for_handler
from tocsin_node.service.access.streams import OpenStreams
from tocsin_node.service.access.tokens import Verifier, bearer_hash, invalid_token
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import METHODS, PATH_PREFIX, PUBLIC_BYTES_MAX, Method, Route
from tocsin_node.service.routing import LeaderStatus, Router, UnaryHandler

TICK_S = 1.0
RECHECK_MS = 30_000  # an open stream's token is checked this often even if nothing has changed
# After this long without contact with a leader, a node stops trusting its own copy of the tokens,
# because they may have been revoked meanwhile. Root tokens still work.
OUT_OF_TOUCH_MS = 60_000
# Before this node rejects a call, it asks the leader. Once this many calls from one client address
# have failed within one `TICK_S`, it stops asking about calls from that address.
FAILURES_PER_TICK_MAX = 20
DENIALS_LOGGED_PER_TICK = 5
STREAMS_MAX = 250  # most open streams per principal and method
WORKER_STREAMS_MAX = 5_000  # the same for workers; after Hello, admission.py applies a lower one
TARGET_LENGTH_MAX = 256
PUBLIC_PER_TICK_MAX = 200
PUBLIC_PER_ADDRESS_MAX = 50  # most calls without a token from one address in each `TICK_S`

_STATUS = "ClusterService/GetStatus"
_WORKER_SESSION = "WorkerService/Session"
_ASK_LEADER = replace(METHODS[PATH_PREFIX + "AccessService/WhoAmI"], route=Route.LEADER)

log = logging.getLogger(__name__)


class RuleSource(Protocol):
    """How the leader of a shard other than home brings its copy of the access rules up to date."""

    async def checked(self, timeout_s: float) -> None:
        """Waits until this shard has checked the home shard for newer rules in the current term.

        Raises RequestError on failure.
        """

    async def refresh(self, timeout_s: float) -> bool:
        """Copies the home shard's committed rules. Returns False if that shard does not answer."""


class Guard:
    """Access control for one node.

    Args:
        admins: hashes of the root tokens; None if the cluster file has no `auth:`.
    """

    def __init__(
        self,
        replica: Replica,
        leadership: LeaderStatus,
        router: Router,
        admins: Iterable[bytes] | None,
    ) -> None:
        self.source: RuleSource | None = None  # None in the home shard
        self._replica = replica
        self._leadership = leadership
        self._router = router
        self._configured = admins is not None
        self._verifier = Verifier(admins or ())
        self._touch_ms: int | None = None  # when a leader was last in contact (monotonic clock)
        self._tick_time_ms = 0  # cluster time as of the last `_tick`, for other threads to read
        self._failures = Counter[str]()  # failed calls since the last `_tick`, by address
        self._denials = 0  # denied calls since the last `_tick`
        self._public = Counter[str]()  # Calls without a token since the last `_tick`, by address.
        self._streams = OpenStreams(self._valid_until_ms)
        self._stream_counts = Counter[tuple[str, str]]()
        self._used: set[str] = set()  # ids of the tokens accepted since the last `take_used`
        self._timer: asyncio.TimerHandle | None = None
        replica.subscribe(self._on_changes)

    def start(self) -> None:
        if self._configured:
            self._tick()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def set_admins(self, hashes: Iterable[bytes]) -> None:
        """Replaces the root tokens. This ends the sessions and streams of any removed token."""
        self._verifier = Verifier(hashes)
        self._streams.check()

    def take_used(self) -> list[str]:
        """Returns the ids of the tokens that made a call or had a stream since the last call."""
        used, self._used = self._used, set()
        return list(used | self._streams.token_ids())

    async def authenticate(self, method: Method, context: CallContext) -> None:
        """Checks the call's token and sets `context.caller`. Runs before the request is decoded."""
        if not self._configured:
            if self._replica.state.access.enabled:
                raise RequestError(
                    "AUTH_NOT_CONFIGURED",
                    f"the cluster requires authentication, but the cluster file of node "
                    f"{self._leadership.node_id} has no auth section; update it and restart",
                )
            context.caller, context.lease = ANONYMOUS, None
            return
        if method.permission.public:
            return
        sha256 = bearer_hash(context.authorization)
        if not sha256:
            raise RequestError(
                "UNAUTHENTICATED",
                "this cluster requires a token; set TOCSIN_CREDENTIALS to a credential file"
                + (", or run tocsin login" if self._replica.config.issuers else ""),
            )
        caller = self._local_caller(sha256)
        if method.name == _WORKER_SESSION and not (caller and caller.is_root_token):
            self._defer_worker(sha256)
        if caller is not None and method.name != _STATUS and not self._trusts(caller):
            caller = await self._ask_leader(method, context)
        elif caller is None or not _admits(method, caller, context):
            caller = await self._second_opinion(method, caller, context)
        if context.lease and not _needs_lease(method, caller, context):
            context.lease = None
        context.caller, context.action = caller, method.name.partition("/")[2]

    def limit_public(self, size_bytes: int, context: CallContext) -> None:
        """Limits the size and rate of calls that need no token, before a request is decoded."""
        if not self._configured:
            raise RequestError("AUTH_DISABLED", "signing in needs auth in the cluster file")
        if size_bytes > PUBLIC_BYTES_MAX:
            message = f"the request has {size_bytes} bytes, allowed: at most {PUBLIC_BYTES_MAX}"
            raise RequestError("FIELD_INVALID", message)
        address, calls = context.peer(), self._public
        if calls[address] >= PUBLIC_PER_ADDRESS_MAX or calls.total() >= PUBLIC_PER_TICK_MAX:
            raise RequestError("OVERLOADED", "too many sign-ins at once; retry")
        calls[address] += 1

    def resolve_names(
        self, method: Method, request: Message, context: CallContext
    ) -> bare_names.Team | None:
        """Writes a team's namespace and queue into a request that leaves them out."""
        return bare_names.resolve(method, request, context, self._replica.state.access)

    def authorize(self, method: Method, request: Message | None, context: CallContext) -> None:
        """Raises PERMISSION_DENIED unless the caller has the roles that the method requires.

        `request` is None for a bidirectional stream.
        """
        caller, permission = context.caller, method.permission
        if caller is ANONYMOUS:
            return
        namespaces = [] if request is None else sorted(set(permission.namespaces(request)))
        if permission.by_lease and not _admits(method, caller, context) and caller.is_worker:
            raise handlers.outside_a_handler(caller, namespaces)
        for namespace in namespaces:
            if context.lease and not caller.has(permission.roles[0], namespace):
                access = self._replica.state.access
                handlers.require_namespace(access, caller, context.lease, namespace)
            else:
                caller.require(permission.roles[0], namespace)
        if not _admits(method, caller, context):
            raise caller.missing(permission.roles[0])
        context.namespace = namespaces[0] if len(namespaces) == 1 else ""
        if Role.BACKUP in permission.roles:
            log.info("%s requested a backup with token %s", caller.name, caller.token_id)

    def protect(self, method: Method, handler: UnaryHandler) -> UnaryHandler:
        """Wraps a unary handler with the permission check, and hides what the caller may not see.

        The check thus runs on the node that runs the handler, even for a forwarded call.
        """
        if not self._configured:
            return handler
        target_of = method.permission.target

        async def protected(request: Message, context: CallContext) -> Message:
            self.authorize(method, request, context)
            if target_of is not None and self._replica.state.access.enabled:
                target = printable(target_of(request)[:TARGET_LENGTH_MAX])
                record = RecordAction(RequestKey("", b"", actor=context.actor()), target)
                await self._replica.execute(record, timeout=context.timeout_s(), reserved=True)
            response = await handler(request, context)
            (redact_for_handler if context.lease else redact)(response, context.caller)
            await hide_earlier(response, self._replica, context)
            return response

        return protected

    @contextlib.asynccontextmanager
    async def stream(self, method: Method, context: CallContext) -> AsyncIterator[None]:
        """Counts a stream against its caller's limit, and ends it if the token or roles change."""
        key = context.caller.party, method.name
        most = WORKER_STREAMS_MAX if Role.WORKER in method.permission.roles else STREAMS_MAX
        if self._configured and self._stream_counts[key] >= most:
            message = f"{key[0]} has reached its limit of {most} {context.action} streams"
            raise RequestError("OVERLOADED", message)
        self._stream_counts[key] += 1
        context.check_access = partial(self._check_access, context.authorization, context.caller)
        interrupt = asyncio.timeout(None)
        try:
            async with interrupt:
                with self._streams.watch(context.authorization, context.caller, interrupt):
                    yield
        except TimeoutError:
            if not interrupt.expired():
                raise
            raise _access_changed() from None
        finally:
            self._stream_counts[key] -= 1
            if not self._stream_counts[key]:
                del self._stream_counts[key]

    def _check_access(self, authorization: str, caller: Caller) -> None:
        if self._valid_until_ms(authorization, caller) is None:
            raise _access_changed()

    def note_error(self, method: Method, error: RequestError, context: CallContext) -> None:
        """Logs denials, at a bounded rate."""
        if error.reason in ("UNAUTHENTICATED", "PERMISSION_DENIED", "SIGN_IN_REFUSED", "NO_ROLE"):
            self._denials += 1
            if self._denials <= DENIALS_LOGGED_PER_TICK:
                log.warning("denied %s from %s: %s", method.name, context.peer(), error.message)

    def metrics_status(self, authorization: str) -> HTTPStatus:
        """Authorizes a request for /metrics from local state. Any thread may call this."""
        sha256 = bearer_hash(authorization)
        state = self._replica.state
        caller = self._verify(sha256, max(self._tick_time_ms, state.time_ms))
        if caller is None:
            return HTTPStatus.UNAUTHORIZED
        return HTTPStatus.OK if caller.has(Role.MONITOR) else HTTPStatus.FORBIDDEN

    def _local_caller(self, sha256: str) -> Caller | None:
        return self._verify(sha256, self._replica.clock.now_ms())

    def _verify(self, sha256: str, now_ms: int) -> Caller | None:
        if (caller := self._verifier.caller(self._replica.state, sha256, now_ms)) is not None:
            self._used.add(caller.token_id)
        return caller

    def _defer_worker(self, sha256: str) -> None:
        """Raises a retryable error for a worker whose token is, or may be, suspended by a restore.

        UNAUTHENTICATED would make the worker exit, whereas workers of every release retry the
        errors raised here. It does no harm if this node's state is stale, because the worker also
        tries other nodes.
        """
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        if self._awaits_incarnation():
            raise RequestError("LEADER_NOT_READY", "the restored cluster is not ready yet; retry")
        token = state.access.tokens.get(sha256[:TOKEN_ID_LENGTH])
        if token is not None and token.sha256 == sha256 and token.status(now_ms) == "suspended":
            raise RequestError("TOKEN_SUSPENDED", invalid_token(state, sha256, now_ms).message)

    def _awaits_incarnation(self) -> bool:
        """Whether the cluster was restored, and this node has yet to apply the restore's entry.

        That entry suspends the tokens from the backup.
        """
        return self._replica.engine.cluster_incarnation not in ("", self._replica.state.incarnation)

    def _trusts(self, caller: Caller) -> bool:
        """Whether this node heard from a leader recently enough to accept the caller's token."""
        if caller.is_root_token:
            return True
        now_ms = self._replica.clock.elapsed_ms()
        recent = self._touch_ms is not None and now_ms - self._touch_ms < OUT_OF_TOUCH_MS
        return recent or self._note_touch()

    def _note_touch(self) -> bool:
        leadership, state = self._leadership, self._replica.state
        in_touch = (
            leadership.leader_id is not None
            and state.term >= leadership.term
            and not self._awaits_incarnation()
            and (self.source is None or state.sharding.copied.checked_term >= leadership.term)
        )
        if in_touch:
            self._touch_ms = self._replica.clock.elapsed_ms()
        return in_touch

    async def _second_opinion(
        self, method: Method, local: Caller | None, context: CallContext
    ) -> Caller:
        """Asks the leader about a call that local state would reject. Rate-limited by address."""
        address, failures = context.peer(), self._failures
        if failures[address] >= FAILURES_PER_TICK_MAX:
            if local is not None:
                return local
            raise RequestError("OVERLOADED", "too many invalid tokens from this address")
        failures[address] += 1
        caller = await self._ask_leader(method, context)
        if _admits(method, caller, context):
            failures[address] -= 1
        return caller

    async def _ask_leader(self, method: Method, context: CallContext) -> Caller:
        async def confirm(request: Message, context: CallContext) -> Message:
            await self._replica.engine.read_barrier(timeout=context.timeout_s())
            if self.source is not None:
                await self._ask_home(self.source, method, context)
            return request

        answer = await self._router.route(_ASK_LEADER, confirm, access_pb2.WhoAmIRequest(), context)
        if isinstance(answer, bytes):
            said = access_pb2.WhoAmIResponse.FromString(answer)
            roles = tuple(said.principal.roles)
            confirmed = Caller(said.principal.name, roles, said.token_id, index=said.applied_index)
            return confirmed.under(self._replica.state.access)
        sha256 = bearer_hash(context.authorization)
        if (caller := self._local_caller(sha256)) is None:
            raise invalid_token(self._replica.state, sha256, self._replica.clock.now_ms())
        return caller

    async def _ask_home(self, source: RuleSource, method: Method, context: CallContext) -> None:
        """Before rejecting a call, refreshes the access rules from the home shard, if it is up."""
        await source.checked(context.timeout_s())
        sha256 = bearer_hash(context.authorization)
        caller = self._local_caller(sha256)
        if caller is not None and _admits(method, caller, context):
            return
        if await source.refresh(context.timeout_s() / 2) or caller is not None:
            return
        access, token_id = self._replica.state.access, sha256[:TOKEN_ID_LENGTH]
        if token_id not in access.tokens and token_id not in access.sign_ins.sessions:
            raise RequestError(
                "LEADER_NOT_READY",  # clients and workers of every release retry this error
                f"shard {self._replica.config.shard_id} does not know the token, and cannot reach "
                "the home shard to check it; retry",
                detail={"cause": "SHARD_UNAVAILABLE", "shard": "0"},
            )

    def _tick(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)
        if self._denials > DENIALS_LOGGED_PER_TICK:
            log.warning("denied %d more calls", self._denials - DENIALS_LOGGED_PER_TICK)
        self._failures, self._denials = Counter(), 0
        self._public.clear()
        self._tick_time_ms = self._replica.clock.now_ms()
        self._streams.check(self._tick_time_ms if self._note_touch() else math.inf)

    def _on_changes(self, changes: Changes) -> None:
        if changes.restored or changes.state.access.changed_index == changes.index:
            self._streams.check()

    def _valid_until_ms(self, authorization: str, caller: Caller) -> float | None:
        """Until when a stream's access holds if no rule changes. None if it has changed already."""
        state = self._replica.state
        if not self._configured:
            return None if state.access.enabled else math.inf
        if not self._trusts(caller):
            return None
        if state.index < caller.index:  # The leader accepted a token that is not applied here yet.
            return 0
        if self._local_caller(bearer_hash(authorization)) != caller:
            return None
        access, token_id = state.access, caller.token_id
        token = access.sign_ins.sessions.get(token_id) or access.tokens.get(token_id)
        until_ms = self._tick_time_ms + RECHECK_MS
        return min(token.expire_time_ms or until_ms, until_ms) if token else until_ms


def _admits(method: Method, caller: Caller, context: CallContext) -> bool:
    return method.permission.admits(caller) or _needs_lease(method, caller, context)


def _needs_lease(method: Method, caller: Caller, context: CallContext) -> bool:
    """Whether the call claims a lease that would allow more than the caller's roles do."""
    if context.lease is None or not (method.permission.by_lease and caller.is_worker):
        return False
    return not caller.has(Role.EDITOR, context.lease.namespace)


def _access_changed() -> RequestError:
    message = "the stream's token or roles changed, or cannot be confirmed; reconnect"
    return RequestError("ACCESS_CHANGED", message)
