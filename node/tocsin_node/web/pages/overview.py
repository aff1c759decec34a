"""The overview and the forecast."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

from starlette.responses import RedirectResponse, Response

from tocsin.v1 import overview_pb2, worker_pb2
from tocsin_node.web.pages import attention, undone
from tocsin_node.web.pages.cluster import QUEUE_STALLS, list_stalls, list_workers
from tocsin_node.web.pages.view import View

BAR_MINUTES = 15


async def overview(view: View) -> Response:
    if not view.has("viewer"):
        return RedirectResponse("/cluster", 303)
    request = overview_pb2.GetOverviewRequest(parent=view.query("namespace"))
    summary, fleet, alarms, stalls, groups, listing = await asyncio.gather(
        view.scan(request),
        list_workers(view, worker_pb2.ListWorkersRequest(page_size=1)),
        _alarms(view),
        list_stalls(view, request.parent),
        list_stalls(view, request.parent, notifications=True),
        undone.read(view, request.parent),
    )
    served = set(fleet.counts.queues)
    stalls = [  # Queues that have neither a worker nor a waiting run share one entry.
        each
        for each in stalls
        if each.stall.kind != "no_worker" or each.stall.run_count or each.stall.subject in served
    ]
    reported = {group.stall.subject for group in stalls if group.stall.kind in QUEUE_STALLS}
    unheard = attention.unheard(summary, groups, reported)
    reported |= {
        group.stall.subject
        for group in unheard.others
        if group.stall.kind == "no_sender"
        and group.job_count >= summary.queue_jobs.get(group.stall.subject, 0)
    }
    needed = (
        set() if view.stale or fleet.returning else {*summary.queue_jobs, *summary.queue_waiting}
    )
    unserved = sorted(
        needed - served - reported,
        key=lambda queue: (-summary.queue_waiting.get(queue, 0), queue),
    )
    listed = attention.arrange(summary, stalls, served, unserved)
    return await view.render(
        "overview",
        summary=summary,
        unserved=unserved,
        returning=fleet.returning,
        alarms=alarms,
        listed=listed,
        unheard=unheard,
        listing=listing,
    )


async def forecast(view: View) -> Response:
    found = await view.scan(overview_pb2.GetForecastRequest(parent=view.query("namespace")))
    start = found.start_time.ToDatetime(UTC)
    queues = {load.queue: _bars(start, load.counts) for load in found.queues}
    return await view.render(
        "forecast", forecast=found, bars=_bars(start, found.counts), queues=queues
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
