"""Serves the standby streams of one node, and tells workers where to open them."""

import asyncio
import contextlib
import random
from collections.abc import AsyncGenerator, Callable, Iterator

from tocsin.v1 import worker_pb2
from tocsin_node.admission import RequestError, refuse_field
from tocsin_node.core import shares
from tocsin_node.core.rules.resources import capacity
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.dispatch.sessions import Session
from tocsin_node.leader.dispatch.standbys import Standby
from tocsin_node.monitoring.coverage import REDIALS_PER_S
from tocsin_node.replica import Replica
from tocsin_node.service.context import CallContext
from tocsin_node.service.node_limit import holder
from tocsin_node.service.workers._hello import session_of
from tocsin_node.service.workers.admission import Admission

STANDBYS_MAX = 10_000
NODE_IDS_MAX = 64
SPREAD_MS_MIN = 1_000
VOTERS_CACHED_MS = 1_000


class StandbyStreams:
    """Standbys have limits of their own, which raise no alarm, because workers manage without."""

    def __init__(self, replica: Replica, dispatcher: Dispatcher, admission: Admission) -> None:
        self._replica, self._dispatcher, self._admission = replica, dispatcher, admission
        self._standbys = dispatcher.standbys
        self._limit = shares.LocalLimit(shares.WORKER_SESSIONS, STANDBYS_MAX)
        self._files_max = 2 * STANDBYS_MAX
        self._voters: dict[str, str] = {}
        self._voters_until_ms = 0

    def fit(self, spare_files: int) -> None:
        """Allows this many more standbys. If it is negative, ends that many."""
        self._files_max = max(0, len(self._standbys) + spare_files)
        self._standbys.keep_only(self._files_max)

    async def serve(
        self, request: worker_pb2.StandbyRequest, context: CallContext
    ) -> AsyncGenerator[worker_pb2.StandbyResponse]:
        """Serves a Standby stream, which cannot carry a session. See `_parked.py` for Park."""
        if (standby := self.admit(request, context)) is None:
            return
        changed = asyncio.Event()
        with self.hold(standby, context, lambda _: changed.set()):
            while self.is_held(standby):
                changed.clear()
                yield self.response(standby)
                await changed.wait()

    def admit(self, request: worker_pb2.StandbyRequest, context: CallContext) -> Standby | None:
        """Returns the standby to `hold`, or None if the worker wants one on another node.

        Raises:
            RequestError: the request is invalid, or this node has no room.
        """
        replica, standbys, caller = self._replica, self._standbys, context.caller
        standby = Standby(standbys, caller.name)
        standby.worker = session_of(
            request.hello,
            caller,
            replica.state.access,
            stream=standby,
            now_ms=replica.clock.now_ms(),
        )
        if len(request.node_ids) > NODE_IDS_MAX:
            raise refuse_field("node_ids", len(request.node_ids), f"at most {NODE_IDS_MAX} names")
        if request.node_ids and replica.engine.node_id not in request.node_ids:
            return None
        team = holder(caller)
        quota = capacity.quota(replica.state, shares.WORKER_SESSIONS, team)
        if len(standbys) >= self._files_max or self._limit.refusal(team, 1, quota):
            raise RequestError("OVERLOADED", "this node has no room for another standby")
        if not (context.forwarded or self._dispatcher.sessions.get(standby.worker.instance_id)):
            self._admission.on_connected()
        return standby

    @contextlib.contextmanager
    def hold(
        self, standby: Standby, context: CallContext, on_change: Callable[[Standby], None]
    ) -> Iterator[None]:
        """Keeps a standby until the `with` ends, unless it is replaced or must make room."""
        team = holder(context.caller)
        self._limit.held.add(team, 1)
        standby.on_change = on_change
        try:
            self._standbys.add(standby)
            yield
        finally:
            standby.on_change = None
            self._limit.held.add(team, -1)
            self._standbys.remove(standby)

    def is_held(self, standby: Standby) -> bool:
        return self._standbys.get(standby.worker.instance_id) is standby

    def response(self, standby: Standby) -> worker_pb2.StandbyResponse:
        node_id = self._replica.engine.node_id
        return worker_pb2.StandbyResponse(node_id=node_id, call_term=standby.call_term)

    def put_plan(self, plan: worker_pb2.StandbyPlan, session: Session, interval_ms: int) -> None:
        """Heartbeats are already spread over their interval, so the delay adds only the rest."""
        plan.SetInParent()
        if not self._dispatcher.paces.is_unused(session):
            window_ms = 1_000 * len(self._dispatcher.sessions) // REDIALS_PER_S
            longest_ms = max(window_ms - interval_ms, SPREAD_MS_MIN)
            plan.delay.FromMilliseconds(random.randint(0, longest_ms))  # noqa: S311 - jitter
            plan.voters.update(self._usable_voters())
            if self._replica.config.workers.proxy_standbys:
                # Voters that are down count too: a standby on a silent one keeps its connection.
                plan.proxy_connections = len(self._replica.engine.members.voters)

    def _usable_voters(self) -> dict[str, str]:
        """Leaves out the nodes that are down or too old, which the fleet would dial in vain."""
        engine, now_ms = self._replica.engine, self._replica.clock.elapsed_ms()
        if now_ms >= self._voters_until_ms:
            unusable = {peer.id for peer in engine.peer_status() if not peer.reachable}
            addresses = engine.members.addresses("api")
            self._voters = {
                each: addresses[each] for each in engine.members.voters if each not in unusable
            }
            self._voters_until_ms = now_ms + VOTERS_CACHED_MS
        return self._voters
