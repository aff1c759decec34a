"""The RPCs of OverviewService."""

from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice

from google.protobuf.message import Message

from tocsin.v1 import job_pb2
from tocsin.v1 import overview_pb2 as pb
from tocsin_node import admission
from tocsin_node.admission import Violations
from tocsin_node.admission.fields import duration_text
from tocsin_node.core.model import DAY_MS, Job
from tocsin_node.core.store.state import State
from tocsin_node.planning.explain import instants_of
from tocsin_node.planning.graph import Graph, Member, sort_members
from tocsin_node.planning.states import JobStates
from tocsin_node.replica import Replica
from tocsin_node.schedule import BadSchedule, describe
from tocsin_node.service import job_scope
from tocsin_node.service._filters import job_filter
from tocsin_node.service._lookup import require_job
from tocsin_node.service._pages import (
    SORTED_AT_ONCE,
    Slices,
    SortedNames,
    decode_token,
    encode_token,
)
from tocsin_node.service._scans import Scans
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.service.base import ServiceBase
from tocsin_node.service.context import CallContext
from tocsin_node.service.history import summaries
from tocsin_node.service.history.runs import OpenArchive
from tocsin_node.service.jobs._history import local_time
from tocsin_node.service.overview import _durations, _graph, _grid, _job_grid, _timeline
from tocsin_node.service.overview._forecast import Forecast
from tocsin_node.service.overview._runs import recent_runs, run_summary
from tocsin_node.service.overview._search import SearchTexts, search_text
from tocsin_node.service.overview._summary import Summary
from tocsin_node.service.problems.messages import job_with_problems
from tocsin_node.service.problems.service import Problems

SEARCH_MS = 2_000
PERIOD_MS_MAX = 3_660 * DAY_MS


class OverviewService(ServiceBase):
    def __init__(
        self,
        replica: Replica,
        slices: Slices,
        names: Callable[[], SortedNames],
        problems: Problems,
        open_archive: OpenArchive,
    ) -> None:
        super().__init__(replica)
        self._problems = problems
        self._open_archive = open_archive
        self._slices = slices
        self._names = names
        self._scans = Scans(replica.clock)
        self.close, self.forget = self._scans.close, self._scans.forget
        self._texts = SearchTexts()
        replica.subscribe(self._texts.on_changes)

    async def GetOverview(  # noqa: N802
        self, request: pb.GetOverviewRequest, context: CallContext
    ) -> pb.GetOverviewResponse:
        def begin(state: State, now_ms: int) -> Summary:
            return Summary(state, context.caller, now_ms)

        return pb.GetOverviewResponse.FromString(await self._scan(request, context, begin))

    async def GetForecast(  # noqa: N802
        self, request: pb.GetForecastRequest, context: CallContext
    ) -> pb.GetForecastResponse:
        return pb.GetForecastResponse.FromString(await self._scan(request, context, Forecast))

    async def SearchJobs(  # noqa: N802
        self, request: pb.SearchJobsRequest, context: CallContext
    ) -> pb.SearchJobsResponse:
        faults = Violations()
        prefixes = _prefixes(request.parent, context.caller, faults)
        words = admission.note(request.query, "query", faults).casefold().split()
        wanted = job_filter(request.filter, faults)
        size = admission.page_size(request.page_size, faults, default=50, most=100)
        faults.refuse_if_any()
        parameters = "SearchJobs", request.parent, request.query, request.filter
        _, after = decode_token(request.page_token, *parameters) or (0, "")
        await self._fresh(request.stale_ok, context)
        state, clock, pace = self._replica.state, self._replica.clock, self._slices.begin()
        response, end_ms = pb.SearchJobsResponse(), clock.elapsed_ms() + SEARCH_MS
        scan = self._problems.scan(context.caller)
        candidates = scan.candidates(wanted.problems, most=SORTED_AT_ONCE)
        index = self._names() if candidates is None else SortedNames(candidates)
        batches = _batches(index, prefixes, after)
        if words and candidates is None:
            batches = self._texts.batches(state.jobs, index, words, prefixes=prefixes, after=after)
        for batch in batches:
            for name in _candidates(state, batch, words):
                job = state.job(name)
                if job is None or not (context.caller.sees(name) and wanted.matches(job, state)):
                    continue
                if not all(scan.has_urgent(job, kind) for kind in wanted.problems):
                    await pace.pause_if_expired()
                    continue
                if len(response.matches) == size:
                    last = response.matches[-1].job.name
                    response.next_page_token = encode_token((0, last), *parameters)
                    return response
                proto = await job_with_problems(state, job, scan, pace)
                response.matches.append(_match(state, job, proto, clock.now_ms()))
                await pace.pause_if_expired()
            if batch and clock.elapsed_ms() > end_ms:
                response.next_page_token = encode_token((0, batch[-1]), *parameters)
                break
            await pace.pause_if_expired()
            if self._replica.state is not state:  # A snapshot replaced the state, so search again.
                return await self.SearchJobs(request, context)
        return response

    async def GetTimeline(  # noqa: N802
        self, request: pb.GetTimelineRequest, context: CallContext
    ) -> pb.GetTimelineResponse:
        faults = Violations()
        name = admission.job_name(request.name, "name", faults)
        size = admission.page_size(request.page_size, faults, default=100, most=1000)
        before_ms = 2**63
        if request.HasField("before_time"):
            before_ms = admission.time_ms(request.before_time, "before_time", faults)
        faults.refuse_if_any()
        await self._fresh(request.stale_ok, context)
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        states, pace = JobStates(state, require_job(state, name)), self._slices.begin()
        for _ in states.load():
            await pace.pause_if_expired()
        entries = _timeline.entries(state, require_job(state, name), states, before_ms, now_ms)
        response = pb.GetTimelineResponse()
        async for part in pace.parts(islice(entries, size), 4):
            response.entries.extend(part)
        response.has_earlier = next(entries, None) is not None
        return response

    async def GetJobGraph(  # noqa: N802
        self, request: pb.GetJobGraphRequest, context: CallContext
    ) -> pb.GetJobGraphResponse:
        faults = Violations()
        name = admission.job_name(request.name, "name", faults)
        if not 0 <= request.max_jobs <= _graph.JOBS_MAX:
            faults.expected("max_jobs", request.max_jobs, f"1 to {_graph.JOBS_MAX}")
        at_ms, local = self._replica.clock.now_ms(), None
        if request.HasField("time") and request.local_time:
            faults.add("time", "specify either time or local_time")
        elif request.local_time:
            local = local_time(request.local_time, "local_time", faults)
        elif request.HasField("time"):
            at_ms = admission.time_ms(request.time, "time", faults)
        if local is not None and not 1970 < local.year < 9999:
            faults.expected("local_time", request.local_time, "a year from 1971 to 9998")
        faults.refuse_if_any()
        await self._fresh(request.stale_ok, context)
        state, sees, pace = self._replica.state, context.caller.sees, self._slices.begin()
        graph, response = Graph(state, require_job(state, name)), pb.GetJobGraphResponse()
        if local is not None:
            at_ms = instants_of(graph.root, local)[0][0]
        steps = graph.build(at_ms, sees, request.max_jobs or _graph.JOBS_DEFAULT)
        for _ in chain(steps, _graph.fill(response.graph, graph, at_ms, sees)):
            await pace.pause_if_expired()
        return response

    async def GetJobGrid(  # noqa: N802
        self, request: pb.GetJobGridRequest, context: CallContext
    ) -> pb.GetJobGridResponse:
        faults, name = Violations(), request.name
        if is_namespace := len(name) > 1 and name.endswith("/"):
            admission.parent(name[:-1], "name", faults, job_allowed=False)
        else:
            name = admission.job_name(name, "name", faults)
        if not 0 <= request.max_jobs <= _job_grid.JOBS_MAX:
            faults.expected("max_jobs", request.max_jobs, f"1 to {_job_grid.JOBS_MAX}")
        bounds = _job_grid.columns(request, self._replica.clock.now_ms(), faults)
        faults.refuse_if_any()
        _, after = decode_token(request.page_token, "GetJobGrid", name) or (0, "")
        await self._fresh(request.stale_ok, context)
        state, pace, response = self._replica.state, self._slices.begin(), pb.GetJobGridResponse()
        grid, most = response.grid, request.max_jobs or _job_grid.JOBS_MAX
        members, sees = dict[str, Member](), context.caller.sees
        if is_namespace:
            names = chain.from_iterable(_batches(self._names(), [name], after))
            async for batch in pace.parts(names):
                jobs = (job for job in map(state.job, batch) if job and not job.template.notify)
                members.update((job.name, Member(job, 0)) for job in jobs)
                if len(members) > most:
                    members, grid.truncated = dict(islice(members.items(), most)), True
                    response.next_page_token = encode_token((0, max(members)), "GetJobGrid", name)
                    break
            steps = sort_members(members)
        else:
            steps = Graph(state, require_job(state, name), members).connect(sees, most)
        now_ms = self._replica.clock.now_ms()
        evicted: list[tuple[pb.GridCell, str]] = []
        rows = _job_grid.fill(
            grid, state, members, bounds, now_ms=now_ms, sees=sees, evicted=evicted
        )
        for _ in chain(steps, rows):
            await pace.pause_if_expired()
        if request.with_archived:
            await summaries.link_cells(self._open_archive(context), evicted)
        grid.truncated |= any(member.omitted for member in members.values())
        return response

    async def GetChildGrid(  # noqa: N802
        self, request: pb.GetChildGridRequest, context: CallContext
    ) -> pb.GetChildGridResponse:
        faults = Violations()
        name = admission.job_name(request.name, "name", faults)
        faults.refuse_if_any()
        await self._fresh(request.stale_ok, context)
        state, response = self._replica.state, pb.GetChildGridResponse()
        await self._slices.begin().run(
            _grid.fill(response, state, require_job(state, name), context.caller)
        )
        if request.with_archived:
            await summaries.link_children(self._open_archive(context), response)
        return response

    async def GetDurations(  # noqa: N802
        self, request: pb.GetDurationsRequest, context: CallContext
    ) -> pb.GetDurationsResponse:
        faults, since_ms = Violations(), 0
        name = admission.job_name(request.name, "name", faults)
        if request.HasField("period"):
            since_ms = self._replica.clock.now_ms() - admission.duration_ms(
                request.period, "period", faults, least=1, most=PERIOD_MS_MAX
            )
        faults.refuse_if_any()
        await self._fresh(request.stale_ok, context)
        response, evicted = pb.GetDurationsResponse(), []
        if request.with_archived and (archive := self._open_archive(context)).is_on:
            most = _durations.RUNS_MAX + 1
            evicted = await summaries.evicted_runs(archive, name, since_ms=since_ms, most=most)
            response.reach.CopyFrom(archive.reach)
        state = self._replica.state
        steps = _durations.fill(
            response, state, require_job(state, name), context.caller, evicted, since_ms=since_ms
        )
        await self._slices.begin().run(steps)
        return response

    async def _scan(
        self,
        request: pb.GetOverviewRequest | pb.GetForecastRequest,
        context: CallContext,
        begin: Callable[[State, int], Summary | Forecast],
    ) -> bytes:
        faults = Violations()
        prefixes = _prefixes(request.parent, context.caller, faults)
        faults.refuse_if_any()
        await self._fresh(request.stale_ok, context)

        async def compute() -> Message:
            state = self._replica.state
            scanner = begin(state, self._replica.clock.now_ms())
            names: Iterator[str] = chain.from_iterable(_batches(self._names(), prefixes))
            if context.caller.closed is not None:
                names = filter(context.caller.sees, names)
            await self._slices.begin().run(scanner.scan(filter(None, map(state.job, names))))
            return scanner.response()

        # The cache key includes the caller's operator roles, because only operators may see the
        # error messages in a result.
        caller, access = context.caller, self._replica.state.access
        # An offboarding hides runs from all but admins, so no earlier result may be reused.
        marks = not caller.has(Role.ADMIN) and tuple(
            access.offboarded_ms(each[:-1]) for each in prefixes
        )
        key = request.DESCRIPTOR, prefixes, caller.scopes[Role.OPERATOR], caller.closed, marks
        return await self._scans.result(key, compute)


def _batches(index: SortedNames, prefixes: Sequence[str], after: str = "") -> Iterator[list[str]]:
    """Yields batches of the job names that start with one of the sorted `prefixes`, in order."""
    for prefix in prefixes:
        yield from job_scope.batches(index, prefix, after)


def _prefixes(parent: str, caller: Caller, faults: Violations) -> tuple[str, ...]:
    if namespace := admission.parent(parent, "parent", faults, job_allowed=False).namespace:
        return (f"{namespace}/",)
    if caller.has(Role.VIEWER):
        return ("",)
    return tuple(sorted(f"{name}/" for name in caller.scopes[Role.VIEWER]))


def _candidates(state: State, names: list[str], words: list[str]) -> list[str]:
    if not words:
        return names
    texts = {job.name: search_text(job) for job in filter(None, map(state.jobs.get, names))}
    for word in words:
        texts = {name: text for name, text in texts.items() if word in text}
    return list(texts)


def _match(state: State, job: Job, proto: job_pb2.Job, now_ms: int) -> pb.SearchJobsResponse.Match:
    match = pb.SearchJobsResponse.Match()
    proto.ClearField("payload")
    match.job.CopyFrom(proto)
    for schedule in job.template.schedules:
        try:
            match.schedules.append(describe(schedule))
        except BadSchedule:
            match.schedules.append(schedule.cron)
    if delay_ms := job.template.fixed_delay_ms:
        match.schedules.append(f"{duration_text(delay_ms)} after each run")
    match.runs.extend(run_summary(run, now_ms) for run in recent_runs(state, job.name))
    return match
