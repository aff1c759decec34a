"""WorkerService: opens worker sessions (see stream.py), and lists and drains workers."""

from collections.abc import AsyncGenerator, AsyncIterable

from tocsin.v1 import worker_pb2
from tocsin_node import admission
from tocsin_node.admission import Violations
from tocsin_node.core import shares
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.leases import Leases
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import SharedSlice
from tocsin_node.service.context import CallContext
from tocsin_node.service.node_limit import NodeLimit
from tocsin_node.service.run_logs import LogService
from tocsin_node.service.workers import _hosts, _listing
from tocsin_node.service.workers._drains import (
    drain_deadline_ms,
    drained,
)
from tocsin_node.service.workers._heartbeats import Heartbeats
from tocsin_node.service.workers._hello import (
    check_name,
)
from tocsin_node.service.workers._merging import ReportMerger
from tocsin_node.service.workers._parked import ParkedStream
from tocsin_node.service.workers._standbys import StandbyStreams
from tocsin_node.service.workers._timers import SessionTimers
from tocsin_node.service.workers.admission import Admission
from tocsin_node.service.workers.stream import KeepReader, SessionStream

# The retry delay suggested to a worker while no leader is known. It is short, because a leader is
# usually known a moment later.
REDIRECT_RETRY_MS = 50

SESSIONS_MAX = 10_000
DRAIN_REASON_LENGTH_MAX = 256


class WorkerService:
    """Serves the worker sessions of one node."""

    def __init__(
        self,
        replica: Replica,
        dispatcher: Dispatcher,
        leases: Leases,
        logs: LogService | None = None,
    ) -> None:
        self.replica = replica
        self.dispatcher = dispatcher
        self.leases = leases
        self.logs = logs
        self.time_slice = SharedSlice(replica.clock)  # shared by the frames of all sessions
        self.reports = ReportMerger(replica, dispatcher)
        self.timers = SessionTimers(replica.clock)
        self.heartbeats = Heartbeats(replica, dispatcher, leases)
        limit = NodeLimit(replica, shares.WORKER_SESSIONS, SESSIONS_MAX)
        self.admission = Admission(replica, dispatcher, limit, self.time_slice)
        self.standbys = StandbyStreams(replica, dispatcher, self.admission)

    async def Session(  # noqa: N802
        self, request_iterator: AsyncIterable[worker_pb2.SessionRequest], context: CallContext
    ) -> None:
        await self.serve_session(request_iterator, context)

    async def Park(  # noqa: N802
        self, request_iterator: AsyncIterable[worker_pb2.ParkRequest], context: CallContext
    ) -> None:
        await ParkedStream(self, request_iterator, context).run()

    async def serve_session(
        self,
        requests: AsyncIterable[worker_pb2.SessionRequest],
        context: CallContext,
        keep_reader: KeepReader = lambda _: False,
    ) -> None:
        if not self.leads():
            await context.write(self.redirect())
            return
        stream = SessionStream(self, requests, context)
        self.timers.add(stream)
        try:
            await stream.run(keep_reader)
        finally:
            stream.release()
            await self.timers.remove(stream)
            if not self.timers:
                await self.heartbeats.clear()

    def Standby(  # noqa: N802
        self, request: worker_pb2.StandbyRequest, context: CallContext
    ) -> AsyncGenerator[worker_pb2.StandbyResponse]:
        return self.standbys.serve(request, context)

    async def ListWorkers(  # noqa: N802
        self, request: worker_pb2.ListWorkersRequest, context: CallContext
    ) -> worker_pb2.ListWorkersResponse:
        return await _listing.list_workers(self.replica, self.dispatcher, request, context)

    async def DrainWorker(  # noqa: N802
        self, request: worker_pb2.DrainWorkerRequest, context: CallContext
    ) -> worker_pb2.DrainWorkerResponse:
        faults = Violations()
        check_name(faults, "worker_id", request.worker_id)
        if request.instance_id:
            check_name(faults, "instance_id", request.instance_id)
        reason = request.reason or "drain requested"
        if len(reason) > DRAIN_REASON_LENGTH_MAX or not reason.isprintable():
            allowed = f"at most {DRAIN_REASON_LENGTH_MAX} printable characters"
            faults.expected("reason", reason, allowed)
        deadline_ms = drain_deadline_ms(request, faults)
        admission.request_id(request.request_id, faults)
        faults.refuse_if_any()
        workers = await drained(
            self.dispatcher,
            self.replica.clock,
            request.worker_id,
            request.instance_id,
            reason=reason,
            deadline_ms=deadline_ms,
        )
        return worker_pb2.DrainWorkerResponse(workers=map(_listing.worker_proto, workers))

    async def ListHosts(  # noqa: N802
        self, request: worker_pb2.ListHostsRequest, context: CallContext
    ) -> worker_pb2.ListHostsResponse:
        return await _hosts.list_hosts(self.replica, self.dispatcher.sessions, request, context)

    async def RemoveHost(  # noqa: N802
        self, request: worker_pb2.RemoveHostRequest, context: CallContext
    ) -> worker_pb2.RemoveHostResponse:
        await _hosts.remove_host(self.replica, self.dispatcher.sessions, request, context)
        return worker_pb2.RemoveHostResponse()

    def leads(self) -> bool:
        """Whether this node accepts sessions: it serves as leader and its dispatcher runs."""
        return self.replica.engine.is_serving and self.dispatcher.started

    def redirect(self) -> worker_pb2.SessionResponse:
        """Builds a frame with the leader's address, or with a retry delay if no other is known."""
        engine = self.replica.engine
        frame = worker_pb2.SessionResponse(redirect=worker_pb2.Redirect(term=engine.term))
        addresses = engine.members.addresses("api")
        leader_id = engine.leader_id
        if leader_id is not None and leader_id != engine.node_id and leader_id in addresses:
            frame.redirect.leader_id = leader_id
            frame.redirect.leader_address = addresses[leader_id]
        else:
            frame.redirect.retry_after.FromMilliseconds(REDIRECT_RETRY_MS)
        return frame
