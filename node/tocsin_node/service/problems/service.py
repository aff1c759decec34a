"""The RPCs of JobService that list blocked and undone work."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain

from google.protobuf.message import Message
from prometheus_client.core import GaugeMetricFamily, Metric

from tocsin.v1 import job_pb2
from tocsin_node import admission
from tocsin_node.admission import Violations
from tocsin_node.leader.blocked.diagnosis import Diagnosis
from tocsin_node.leader.blocked.findings import JobsByRoute
from tocsin_node.leader.blocked.progress import Progress
from tocsin_node.leader.blocked.suspects import Seen, suspects
from tocsin_node.leader.dispatch.sessions import Serving
from tocsin_node.replica import Replica
from tocsin_node.service import _convert
from tocsin_node.service._pages import Slices, SortedNames
from tocsin_node.service._sweeps import Sweeps
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.service.base import ServiceBase
from tocsin_node.service.context import CallContext
from tocsin_node.service.job_scope import JobScope, batches
from tocsin_node.service.jobs.reconciling import Reconciling
from tocsin_node.service.overview._scans import Scans
from tocsin_node.service.problems import failed_work, failing
from tocsin_node.service.problems.groups import StallScan, by_key, by_namespace
from tocsin_node.service.problems.scan import ProblemScan
from tocsin_node.service.problems.undone import UndoneList
from tocsin_node.service.warnings import (
    outdated_defaults,
    shebangs,
    short_leases,
    single_host,
)
from tocsin_node.service.warnings.central_paging import CentralPaging
from tocsin_node.service.warnings.short_leases import ShortLeases
from tocsin_node.service.warnings.single_host import SingleHosts
from tocsin_node.service.warnings.unheard import UnheardScan


class Stalls(ServiceBase):
    def __init__(
        self,
        replica: Replica,
        slices: Slices,
        sweeps: Sweeps,
        serving: Serving,
        names: Callable[[], SortedNames],
    ) -> None:
        super().__init__(replica)
        self._slices = slices
        self.serving = serving
        self._names = names
        self.reconciling = Reconciling(replica, slices, sweeps, names)
        self.central_paging = CentralPaging(replica)
        self.undone = UndoneList(replica, slices, serving, names)
        self._short_leases = ShortLeases(replica)
        self._scripts = shebangs.Scripts()
        self._by_route = JobsByRoute()
        replica.subscribe(self._by_route.on_changes)
        self._scans = Scans(replica.clock)
        self.close, self.forget = self._scans.close, self._scans.forget

    def names_in(self, namespace: str) -> Iterator[str]:
        return chain.from_iterable(batches(self._names(), f"{namespace}/"))

    def diagnosis(self, caller: Caller) -> Diagnosis:
        replica = self._replica
        now_ms = replica.clock.now_ms()
        is_admin = caller.has(Role.ADMIN)
        return Diagnosis(replica.state, now_ms, self.serving, caller.sees, is_admin=is_admin)

    async def series(self) -> list[Metric]:
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        progress, done, pace, total = Progress(state, now_ms), Seen(), self._slices.begin(), 0
        for name in suspects(state, now_ms, batches(self._names())):
            if name and done.add(name) and (job := state.job(name)):
                total += progress.of(job) is not None
            await pace.pause_if_expired()
        await pace.run(done.free())
        return [GaugeMetricFamily("tocsin_held_up_jobs", "Jobs that one run holds up.", total)]

    async def ListStalls(  # noqa: N802
        self, request: job_pb2.ListStallsRequest, context: CallContext
    ) -> job_pb2.ListStallsResponse:
        faults, caller = Violations(), context.caller
        namespace = admission.parent(request.parent, "parent", faults, job_allowed=False).namespace
        faults.refuse_if_any()
        if namespace and not caller.sees_counts(namespace):
            caller.require(Role.VIEWER, namespace)
        await self._fresh(request.stale_ok, context)

        async def compute() -> Message:
            return await self._scan(request, caller, namespace)

        options = request.stale_ok, request.notifications, request.undone, request.short_leases
        scripts = request.ignored_shebangs, request.script_warnings
        key = (
            namespace,
            caller.roles,
            caller.closed,
            options,
            scripts,
            request.failing,
            request.undone_work,
            request.single_host,
            request.outdated_defaults,
        )
        newest = job_pb2.ListStallsResponse.FromString(await self._scans.result(key, compute))
        newest.outdated = self._scans.is_outdated(key)
        return newest

    async def _scan(
        self, request: job_pb2.ListStallsRequest, caller: Caller, namespace: str
    ) -> job_pb2.ListStallsResponse:
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        scope, pace = JobScope(state, self._names(), caller, namespace), self._slices.begin()
        if request.short_leases:
            found = self._short_leases.exposed(scope, pace)
            response = await by_namespace(found, short_leases.stall, scope, pace)
        elif request.ignored_shebangs or request.script_warnings:
            every_kind = request.script_warnings
            found = self._scripts.find(state, scope.batches(), pace, every_kind=every_kind)
            response = await by_namespace(found, shebangs.stall, scope, pace)
        elif request.single_host:
            hosts = SingleHosts(self._replica, self.serving, self.diagnosis(caller))
            found = hosts.find(scope.batches(), pace)
            response = await by_key(found, single_host.stall, scope, pace)
        elif request.outdated_defaults:
            found = outdated_defaults.find(state, scope.batches(), pace)
            response = await by_namespace(found, outdated_defaults.stall, scope, pace)
        elif request.failing:
            problems = ProblemScan(state, now_ms, self.serving, caller)
            response = await failing.scan(state, problems, scope, pace)
        elif request.undone:
            response = await failed_work.scan(
                state, now_ms, scope, pace, as_list=request.undone_work
            )
        elif request.notifications:
            is_paged = self.central_paging.is_on()
            unheard = UnheardScan(state, now_ms, self.diagnosis(caller), scope, is_paged=is_paged)
            await pace.run(unheard.scan())
            response = unheard.response()
        else:
            survey = StallScan(state, now_ms, self.serving, scope)
            # One step may examine a thousand runs, so check whether to pause after every step.
            for _ in survey.scan(self._by_route):
                await pace.pause_if_expired()
            response = survey.response()
        _convert.put_time(response.scan_time, now_ms)
        return response
