"""ListProblems, and the scans that other RPCs use to report problems."""

from collections.abc import Callable, Iterator
from itertools import chain

from google.protobuf.message import Message
from prometheus_client.core import GaugeMetricFamily, Metric

from tocsin.v1 import job_pb2
from tocsin_node.admission import Violations
from tocsin_node.leader.blocked.findings import JobsByRoute
from tocsin_node.leader.blocked.progress import Progress
from tocsin_node.leader.blocked.suspects import Seen, suspects
from tocsin_node.leader.dispatch.sessions import Serving
from tocsin_node.replica import Replica
from tocsin_node.service._pages import Slices, SortedNames
from tocsin_node.service._scans import Scans
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.base import ServiceBase
from tocsin_node.service.context import CallContext
from tocsin_node.service.job_scope import JobScope, batches, counted_namespace
from tocsin_node.service.problems.groups import Grouping
from tocsin_node.service.problems.scan import ProblemScan
from tocsin_node.service.problems.undone import UndoneList


class Problems(ServiceBase):
    def __init__(
        self, replica: Replica, slices: Slices, serving: Serving, names: Callable[[], SortedNames]
    ) -> None:
        super().__init__(replica)
        self._slices = slices
        self.serving = serving
        self._names = names
        self.undone = UndoneList(replica, slices, serving, names)
        self._by_route = JobsByRoute()
        replica.subscribe(self._by_route.on_changes)
        self._scans = Scans(replica.clock)
        self.close, self.forget = self._scans.close, self._scans.forget

    def scan(self, caller: Caller, sees: Callable[[str], bool] | None = None) -> ProblemScan:
        replica = self._replica
        return ProblemScan(replica.state, replica.clock.now_ms(), self.serving, caller, sees)

    def names_in(self, namespace: str) -> Iterator[str]:
        return chain.from_iterable(batches(self._names(), f"{namespace}/"))

    async def series(self) -> list[Metric]:
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        progress, done, pace, total = Progress(state, now_ms), Seen(), self._slices.begin(), 0
        for name in suspects(state, now_ms, batches(self._names())):
            if name and done.add(name) and (job := state.job(name)):
                total += progress.of(job) is not None
            await pace.pause_if_expired()
        await pace.run(done.free())
        return [GaugeMetricFamily("tocsin_held_up_jobs", "Jobs that one run holds up.", total)]

    async def ListProblems(  # noqa: N802
        self, request: job_pb2.ListProblemsRequest, context: CallContext
    ) -> job_pb2.ListProblemsResponse:
        caller = context.caller
        namespace = counted_namespace(request.parent, caller, Violations())
        await self._fresh(request.stale_ok, context)

        async def compute() -> Message:
            state, pace = self._replica.state, self._slices.begin()
            scope = JobScope(state, self._names(), caller, namespace)
            grouping = Grouping(state, self.scan(caller, caller.sees_counts), scope)
            # One step may examine a thousand runs, so check whether to pause after every step.
            for _ in grouping.steps(self._by_route):
                await pace.pause_if_expired()
            return grouping.response

        key = namespace, caller.roles, caller.closed, request.stale_ok
        newest = job_pb2.ListProblemsResponse.FromString(await self._scans.result(key, compute))
        newest.outdated = self._scans.is_outdated(key)
        return newest
