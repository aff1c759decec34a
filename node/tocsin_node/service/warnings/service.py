"""ListWarnings, which groups the jobs that each check finds."""

from collections.abc import AsyncIterator, Callable, Collection, Iterable
from functools import partial
from heapq import nsmallest

from google.protobuf.message import Message

from tocsin.v1 import job_pb2
from tocsin_node.admission import Violations
from tocsin_node.core.model import namespace_of
from tocsin_node.leader.blocked.kinds import EXAMPLES
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service._convert import advice_proto, put_time
from tocsin_node.service._pages import Slices, SortedNames
from tocsin_node.service._scans import Scans
from tocsin_node.service.base import ServiceBase
from tocsin_node.service.context import CallContext
from tocsin_node.service.job_scope import JobScope, counted_namespace
from tocsin_node.service.problems.service import Problems
from tocsin_node.service.warnings import (
    all_excluded,
    outdated_defaults,
    shebangs,
    short_leases,
    single_host,
    unerased,
    unheard,
)
from tocsin_node.service.warnings.central_paging import CentralPaging
from tocsin_node.service.warnings.risk import Risk

WARNINGS_SHOWN = 100  # of each kind
KINDS = (
    *unheard.KINDS,
    all_excluded.KIND,
    short_leases.KIND,
    *shebangs.KINDS,
    outdated_defaults.KIND,
    single_host.KIND,
    unerased.KIND,
)

_Found = AsyncIterator[tuple[str, Risk]]


def shown(warnings: Iterable[job_pb2.SetupWarning]) -> list[job_pb2.SetupWarning]:
    """The warnings of each kind that have the most jobs, in order."""
    by_kind: dict[str, list[job_pb2.SetupWarning]] = {kind: [] for kind in KINDS}
    for warning in warnings:
        by_kind.setdefault(warning.kind, []).append(warning)
    return [each for own in by_kind.values() for each in nsmallest(WARNINGS_SHOWN, own, key=_order)]


def _order(warning: job_pb2.SetupWarning) -> tuple[int, str]:
    return -warning.job_count, warning.message


class Warnings(ServiceBase):
    def __init__(
        self, replica: Replica, slices: Slices, problems: Problems, names: Callable[[], SortedNames]
    ) -> None:
        super().__init__(replica)
        self._slices = slices
        self._problems = problems
        self._names = names
        self.central_paging = CentralPaging(replica)
        self._short_leases = short_leases.ShortLeases(replica)
        self._scripts = shebangs.Scripts()
        self._scans = Scans(replica.clock)
        self.close, self.forget = self._scans.close, self._scans.forget

    async def ListWarnings(  # noqa: N802
        self, request: job_pb2.ListWarningsRequest, context: CallContext
    ) -> job_pb2.ListWarningsResponse:
        faults, caller = Violations(), context.caller
        if unknown := next((kind for kind in request.kinds if kind not in KINDS), None):
            faults.expected("kinds", unknown, f"one of {', '.join(KINDS)}")
        namespace = counted_namespace(request.parent, caller, faults)
        kinds = frozenset(request.kinds or KINDS)
        await self._fresh(request.stale_ok, context)

        async def compute() -> Message:
            response, pace = job_pb2.ListWarningsResponse(), self._slices.begin()
            put_time(response.scan_time, self._replica.clock.now_ms())
            scope = JobScope(self._replica.state, self._names(), caller, namespace)
            found = self._find(kinds, scope, pace)
            response.warnings.extend(await _grouped(found, kinds, scope, pace))
            return response

        key = namespace, caller.roles, caller.closed, request.stale_ok, kinds
        newest = job_pb2.ListWarningsResponse.FromString(await self._scans.result(key, compute))
        newest.outdated = self._scans.is_outdated(key)
        return newest

    async def _find(self, kinds: Collection[str], scope: JobScope, pace: TimeSlice) -> _Found:
        """Runs the checks that can find any of these kinds."""
        state = self._replica.state
        in_namespace = partial(_in_namespace, scope)
        scan = self._problems.scan(scope.caller)
        hosts = single_host.SingleHosts(self._replica, self._problems.serving, scan.diagnosis)
        checks: dict[tuple[str, ...], Callable[[], _Found]] = {
            (all_excluded.KIND,): lambda: in_namespace(
                all_excluded.find(state, scope.batches(), pace), all_excluded.risk
            ),
            (short_leases.KIND,): lambda: in_namespace(
                self._short_leases.exposed(scope, pace), short_leases.risk
            ),
            shebangs.KINDS: lambda: in_namespace(
                self._scripts.find(state, scope.batches(), pace), shebangs.risk
            ),
            (outdated_defaults.KIND,): lambda: in_namespace(
                outdated_defaults.find(state, scope.batches(), pace), outdated_defaults.risk
            ),
            (single_host.KIND,): lambda: hosts.find(scope.batches(), pace),
            (unerased.KIND,): lambda: in_namespace(
                unerased.find(state, self._replica.clock.now_ms(), scope, pace), unerased.risk
            ),
        }
        if not self.central_paging.is_on():  # Central paging watches every job.
            checks[unheard.KINDS] = lambda: unheard.find(state, scan, scope, pace)
        for own_kinds, check in checks.items():
            if any(kind in kinds for kind in own_kinds):
                async for each in check():
                    yield each


async def _in_namespace(
    scope: JobScope, found: AsyncIterator[tuple[str, str]], risk: Callable[[str, str], Risk]
) -> _Found:
    """Gives each job the risk of its namespace. Those that the caller cannot see share one."""
    async for name, detail in found:
        yield name, risk(namespace_of(name) if scope.caller.sees(name) else "", detail)


async def _grouped(
    found: _Found, kinds: Collection[str], scope: JobScope, pace: TimeSlice
) -> list[job_pb2.SetupWarning]:
    """Groups jobs by their risk. It names only jobs that the caller may view."""
    groups: dict[Risk, job_pb2.SetupWarning] = {}
    async for name, risk in found:
        if risk.kind not in kinds or not scope.covers(name):
            continue
        if risk not in groups:
            groups[risk] = job_pb2.SetupWarning(
                kind=risk.kind,
                subject=risk.subject,
                message=risk.message,
                advice=advice_proto(risk.advice),
            )
        group = groups[risk]
        group.job_count += 1
        is_example = len(group.jobs) < EXAMPLES or name < group.jobs[-1]
        if is_example and scope.caller.sees(name):
            group.jobs[:] = sorted([*group.jobs, name])[:EXAMPLES]
    largest: list[job_pb2.SetupWarning] = []
    # Removing the groups frees them in slices too.
    async for some in pace.parts(map(groups.pop, list(groups))):
        largest = shown(largest + some)
    return largest
