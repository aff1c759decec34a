"""The overview and the forecast."""

import asyncio
from collections.abc import Collection, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from starlette.responses import RedirectResponse, Response

from tocsin._advice import counted
from tocsin.v1 import job_pb2, overview_pb2, worker_pb2
from tocsin_node.core.model import namespace_of
from tocsin_node.web.pages import excluded_days, problems, undone
from tocsin_node.web.pages.cluster import list_workers
from tocsin_node.web.pages.problems import QUEUE_CAUSES
from tocsin_node.web.pages.view import View

BAR_MINUTES = 15

_CAPTIONS = {
    "undone": "jobs that owe work",
    "blocked": "jobs that cannot proceed",
    "overdue": "jobs past a deadline",
}


class Tile(NamedTuple):
    number: str
    caption: str


async def overview(view: View) -> Response:
    if not view.has("viewer"):
        return RedirectResponse("/cluster", 303)
    request = overview_pb2.GetOverviewRequest(parent=view.query("namespace"))
    summary, fleet, alarms, found, unwatched, listing = await asyncio.gather(
        view.scan(request),
        list_workers(view, worker_pb2.ListWorkersRequest(page_size=1)),
        _alarms(view),
        problems.read(view, request.parent),
        _unwatched(view, request.parent),
        undone.read(view, request.parent),
    )
    served = set(fleet.counts.queues)
    groups = [each for each in found.groups if not _is_idle_queue(each.problem, served)]
    listing = problems.without_failing_deliveries(listing, groups)
    reported = {each.problem.subject for each in groups if each.problem.cause in QUEUE_CAUSES}
    knows_workers = not (view.stale or fleet.returning)
    needed = {*summary.queue_jobs, *summary.queue_waiting} if knows_workers else set()
    unserved = sorted(
        needed - served - reported,
        key=lambda queue: (-summary.queue_waiting.get(queue, 0), queue),
    )
    return await view.render(
        "overview",
        summary=summary,
        found=found,
        tiles=_tiles(found, listing),
        placed=problems.place(problems.by_queue(groups, served), listing),
        late_jobs=[
            late for late in summary.late_jobs if not _is_explained(late.run, groups, unserved)
        ],
        unserved=unserved,
        returning=fleet.returning,
        alarms=alarms,
        unwatched=unwatched,
        listing=listing,
    )


def _tiles(found: job_pb2.ListProblemsResponse, listing: undone.Listing) -> dict[str, Tile]:
    """The tile of each kind of problem. That of undone work counts the list below it.

    The scan of problems can be older than the list, and counts a stuck run's job only as blocked.
    """
    tiles = {
        kind: Tile(
            f"{found.job_counts.get(kind, 0):,}" if found.scan_time.seconds else "?", caption
        )
        for kind, caption in _CAPTIONS.items()
    }
    loud = listing.loud
    if listing.problem and not loud:
        return tiles
    is_cut = loud.is_paged or bool(listing.problem)
    has_more = is_cut or any(job.has_more for job in loud.jobs)
    count = f"{sum(job.item_count for job in loud.jobs):,}{'+' if has_more else ''}"
    job_count = max(len(loud.jobs), found.job_counts.get("undone", 0) if is_cut else 0)
    jobs = f"{'at least ' if is_cut else ''}{counted(job_count, 'job')}"
    return tiles | {"undone": Tile(count, f"in {jobs}" if loud else "no job owes work")}


def _is_idle_queue(problem: job_pb2.Problem, served: Collection[str]) -> bool:
    """Queues that have neither a worker nor a waiting run share one entry."""
    is_unserved = problem.cause == "no_worker" and problem.subject not in served
    return is_unserved and not problem.run_count


def _is_explained(
    run: overview_pb2.RunSummary, groups: Iterable[job_pb2.ProblemGroup], unserved: Collection[str]
) -> bool:
    """Whether another entry says why a run is late."""
    job = run.name.rpartition("/")[0]
    for group in (each for outer in groups for each in (outer, *outer.effects)):
        problem = group.problem
        if problem.cause == "namespace_paused":
            is_affected = problem.subject == namespace_of(job)
        elif problem.cause in QUEUE_CAUSES:
            is_unnamed = group.job_count > len(group.jobs)
            is_affected = problem.subject == run.queue and (job in group.jobs or is_unnamed)
        else:
            is_affected = job in group.jobs
        if is_affected and problem.run_count:
            return True
    return run.queue in unserved


async def _unwatched(view: View, namespace: str) -> Sequence[job_pb2.SetupWarning]:
    request = job_pb2.ListWarningsRequest(parent=namespace, kinds=["unwatched"])
    return list((await view.get(request)).warnings)


async def forecast(view: View) -> Response:
    found = await view.scan(overview_pb2.GetForecastRequest(parent=view.query("namespace")))
    start = found.start_time.ToDatetime(UTC)
    queues = {load.queue: _bars(start, load.counts) for load in found.queues}
    return await view.render(
        "forecast",
        forecast=found,
        bars=_bars(start, found.counts),
        queues=queues,
        excluded=await excluded_days.of_namespace(view, view.query("namespace")),
    )


async def _alarms(view: View) -> list[str]:
    statuses = await view.statuses() if view.caller.sees_totals else []
    members = statuses[0].members if statuses else ()
    down = [f"node {member.id} is unreachable" for member in members if not member.reachable]
    return list(dict.fromkeys([*down, *(alarm for each in statuses for alarm in each.alarms)]))


def _bars(start: datetime, counts: Sequence[int]) -> list[tuple[datetime, int]]:
    """Sums minutes into bars that begin on the quarter hour."""
    return [
        (start + timedelta(minutes=first), sum(counts[max(0, first) : first + BAR_MINUTES]))
        for first in range(-(start.minute % BAR_MINUTES), len(counts), BAR_MINUTES)
    ]
