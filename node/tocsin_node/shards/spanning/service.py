"""The table of the calls that span shards, with the merger of each."""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from google.protobuf.message import Message

from tocsin.v1 import queue_pb2, run_pb2
from tocsin_node.admission import PAGE_SIZE_MAX
from tocsin_node.core.model import ScopeKind
from tocsin_node.service._filters import sorts_by_due
from tocsin_node.service.access.guard import Guard
from tocsin_node.service.access.service import merge_plans
from tocsin_node.service.call_queue import CallQueue
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.service.problems import undone
from tocsin_node.service.services import Services
from tocsin_node.shards.node import ShardNode
from tocsin_node.shards.spanning import (
    access_log,
    batches,
    everywhere,
    export,
    pages,
    totals,
    unsplit,
    watch,
)
from tocsin_node.shards.spanning.pages import Listing
from tocsin_node.shards.spanning.parts import Parts, plain, viewed
from tocsin_node.shards.spanning.span import Merge, Span, Spans
from tocsin_node.shards.spanning.ticks import Ticks


class Read(NamedTuple):
    """One read that spans shards.

    Attributes:
        service: the attribute of `Services` that has the handler.
        partial: whether a request may get a partial result, if its caller allows one.
    """

    service: str
    merge: Merge
    partial: Callable[[Any], bool] = lambda request: True


def _total(combine: Callable[[list[Any]], Message]) -> Merge:
    async def merge(span: Span, request: Message) -> Message:
        return combine([reply.response for reply in (await span.ask_all(request)).values()])

    return merge


async def _runs(span: Span, request: Any) -> Message:
    return await (_TIMERS if sorts_by_due(request.filter) else _RUNS)(span, request)


def _by_name(row: Any) -> tuple[int, str]:
    return 0, row.name


def _never(request: Any) -> bool:
    return False


def _is_of_namespaces(request: Any) -> bool:
    return bool(request.kind == queue_pb2.QUEUE_KIND_NAMESPACE)


def _queue_kind(request: Any) -> str:
    return ScopeKind.NAMESPACE if _is_of_namespaces(request) else ScopeKind.QUEUE


_JOBS = Listing("jobs", _by_name, lambda r: ("ListJobs", r.parent, r.filter))
_RUNS = Listing(
    "runs",
    lambda run: (run.create_time.ToMilliseconds(), run.name),
    lambda r: ("ListRuns", r.parent, r.filter),
    descending=True,
)
_TIMERS = Listing("runs", lambda run: (run.due_time.ToMilliseconds(), run.name), _RUNS.parameters)
_CALENDARS = Listing("calendars", _by_name, lambda r: ("ListCalendars", r.parent))
_MATCHES = Listing(
    "matches",
    lambda match: (0, match.job.name),
    lambda r: ("SearchJobs", r.parent, r.query, r.filter),
    size_default=50,
    fills=False,
)
_QUEUES = Listing(
    "queues", _by_name, lambda r: ("ListQueues", _queue_kind(r), r.filter), totals.queue
)
_DEMAND = Listing("queues", _by_name, lambda r: ("ListDemand", r.name), totals.demand)
_WORKERS = Listing(
    "workers",
    lambda worker: (0, f"{worker.worker_id}\0{worker.instance_id}"),
    lambda r: ("ListWorkers", str(r.with_lost)),
    totals.worker,
    finish=totals.set_fleet,
    size_default=PAGE_SIZE_MAX,
)
_HOSTS = Listing(
    "hosts",
    lambda host: (0, f"{host.name} {host.queue}"),
    lambda r: ("ListHosts", r.queue),
    totals.host,
    size_default=PAGE_SIZE_MAX,
)

READS: Mapping[str, Read] = {
    "JobService/ListJobs": Read("jobs", _JOBS),
    "JobService/AuditJobs": Read("jobs", pages.audit, _never),
    "JobService/ListProblems": Read("jobs", _total(totals.problems)),
    "JobService/ListWarnings": Read("jobs", _total(totals.warnings)),
    "JobService/ListUndone": Read("jobs", Listing("work", undone.position, undone.parameters)),
    "RunService/ListRuns": Read("runs", _runs),
    "RunService/ExportRuns": Read("runs", export.merge, _never),
    "CalendarService/ListCalendars": Read("calendars", _CALENDARS),
    "OverviewService/GetOverview": Read("overview", _total(totals.overview)),
    "OverviewService/GetForecast": Read("overview", _total(totals.forecast)),
    "OverviewService/SearchJobs": Read("overview", _MATCHES),
    "QueueService/ListQueues": Read("queues", _QUEUES),
    "QueueService/GetQueue": Read("queues", _total(totals.one_queue)),
    "UsageService/ListUsage": Read("usage", pages.usage),
    "UsageService/ListDemand": Read("usage", _DEMAND),
    "WorkerService/ListWorkers": Read("workers", _WORKERS),
    "WorkerService/ListHosts": Read("workers", _HOSTS),
    "AccessService/PlanAccess": Read("access", _total(merge_plans), _never),
    "AccessService/ListAccessEvents": Read("access", access_log.merge, lambda r: r.newest_first),
}

# These read only the namespaces that the caller may view, so they need only those shards.
BY_NAMESPACE = frozenset(
    {
        "JobService/ListJobs",
        "JobService/AuditJobs",
        "JobService/ListProblems",
        "JobService/ListWarnings",
        "JobService/ListUndone",
        "RunService/ListRuns",
        "CalendarService/ListCalendars",
        "OverviewService/GetOverview",
        "OverviewService/GetForecast",
        "OverviewService/SearchJobs",
        "UsageService/ListUsage",
    }
)

BATCHES: Mapping[str, batches.Batch] = {
    "JobService/ApplyJobs": batches.JOBS,
    "JobService/TriggerJobs": batches.TRIGGERS,
    "RunService/CancelRuns": batches.RUNS,
    "RunService/RetryRuns": batches.RUNS,
}


class Spanning:
    """Registers both sides: the mergers with routing, and this shard's parts as procedures."""

    def __init__(self, node: ShardNode, services: Services, guard: Guard, queue: CallQueue) -> None:
        self._node = node
        self._services = services
        self._guard = guard
        self._spans = Spans(node)
        self._unsplit = unsplit.Unsplit(node)
        node.procedures.add(everywhere.HAS_HOST, functools.partial(everywhere.has_host, node))
        replica, runs, ticks = node.replica, services.runs, Ticks(node)
        self.close = ticks.close
        runs.watches.watch_by_time = watch.ShardWatches(node, runs.watches, ticks).frames
        parts = Parts(
            replica, node.procedures, guard, queue, ticks=ticks, forget_scans=services.forget_scans
        )
        for name, read in READS.items():
            service = getattr(services, read.service)
            parts.readers[name] = plain(getattr(service, name.partition("/")[2]))
        parts.readers |= {
            "JobService/ApplyJobs": self._recall_jobs,
            "RunService/CancelRuns": functools.partial(self._own_sweep, runs.CancelRuns),
            "RunService/RetryRuns": functools.partial(self._own_sweep, runs.RetryRuns),
            "RunService/ExportRuns": export.ShardExport(replica, services.slices, runs.reads).read,
            "AccessService/ListAccessEvents": access_log.ShardLog(replica, services.access).read,
            "UsageService/ListUsage": self._own_usage,
            "QueueService/ListQueues": self._own_queues,
        }
        node.routing.spanning |= {
            **dict.fromkeys(READS, self._read),
            **dict.fromkeys(BATCHES, self._write),
            "RunService/WatchRuns": functools.partial(watch.watch_all, node),
            "WorkerService/DrainWorker": functools.partial(everywhere.drain_worker, node),
            "WorkerService/RemoveHost": self._remove_host,
        }

    async def _read(self, method: Method, request: Message, context: CallContext) -> Message:
        self._guard.authorize(method, request, context)
        read = READS[method.name]
        partial = context.allow_partial and read.partial(request)
        namespaces = viewed(context.caller) if method.name in BY_NAMESPACE else None
        return await self._spans.run(
            method, request, context, read.merge, partial=partial, namespaces=namespaces
        )

    async def _write(self, method: Method, request: Any, context: CallContext) -> Message | bytes:
        self._guard.authorize(method, request, context)  # before any shard applies its part
        if getattr(request, "filter", ""):
            return await everywhere.sweep(self._spans, method, request, context)
        batch = BATCHES[method.name]
        # Each trigger has its own request id, with or without shards.
        recall = None if batch is batches.TRIGGERS else self._unsplit.recall
        return await batches.split(
            self._node.routing, batch, method, request, context, recall=recall
        )

    async def _recall_jobs(self, request: Any, context: CallContext, position: str) -> Any:
        return await self._services.jobs.writes.recall_jobs(request, context)

    async def _remove_host(self, method: Method, request: Any, context: CallContext) -> Message:
        self._guard.authorize(method, request, context)
        return await everywhere.remove_host(self._node, method, request, context)

    async def _own_sweep(
        self, handler: Any, request: Any, context: CallContext, position: str | int | None
    ) -> Any:
        if position == unsplit.RECALL:
            results = await self._services.runs.changes.recall_named(request, context)
            return run_pb2.CancelRunsResponse(results=results), list(range(len(results)))
        if position != everywhere.CHECK_ID:
            context = dataclasses.replace(context, accepted_ms=int(position or 0))
            return await handler(request, context), None
        accepted_ms = await self._services.runs.changes.check_sweep_id(request, context)
        return run_pb2.CancelRunsResponse(), accepted_ms  # empty, so it also decodes as a retry's

    async def _own_usage(self, request: Any, context: CallContext, position: None) -> Any:
        response, *notes = await self._services.usage.page(request, context, self._holds)
        return response, notes

    async def _own_queues(self, request: Any, context: CallContext, position: None) -> Any:
        """A caller's own namespaces are listed by every shard, but only one has their settings."""
        response = await self._services.queues.ListQueues(request, context)
        for at in reversed(range(len(response.queues))) if _is_of_namespaces(request) else ():
            if not self._holds(response.queues[at].name):
                del response.queues[at]
        return response, None

    def _holds(self, namespace: str) -> bool:
        state = self._node.replica.state
        return state.sharding.owns(namespace) or state.moves.halts(namespace)
