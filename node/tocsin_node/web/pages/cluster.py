"""Queues and workers, cluster members, and the access log."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence

from starlette.responses import Response

from tocsin.v1 import access_pb2, overview_pb2, queue_pb2, shard_pb2, worker_pb2
from tocsin_node.service.workers.selection import STATES, Selection
from tocsin_node.web.pages import problems
from tocsin_node.web.pages.view import View

PAGE_SIZE = 100
MOVES_SHOWN = 10


async def queues(view: View) -> Response:
    request = worker_pb2.ListWorkersRequest(
        with_lost=True,
        query=view.query("q"),
        state=view.query("show") if view.query("show") in STATES else "",
        page_size=PAGE_SIZE,
        page_token=view.query("worker_page"),
    )
    listed, fleet, found = await asyncio.gather(
        _list_queues(view), list_workers(view, request), problems.read(view)
    )
    blocking = defaultdict(list)
    for problem in (group.problem for group in found.groups):
        if problem.cause in problems.QUEUE_CAUSES and problem.cause != "queue_paused":
            blocking[problem.subject].append(problem)
    serving, jobs = dict(fleet.counts.queues), {}
    if view.has("viewer"):
        jobs = (await view.scan(overview_pb2.GetOverviewRequest())).queue_jobs
    text = view.query("q").lower()
    names = sorted(name for name in {*listed, *serving, *jobs, *blocking} if text in name)
    return await view.render(
        "queues",
        queues=[listed.get(name) or queue_pb2.Queue(name=name) for name in names],
        fleet=fleet,
        states=STATES,
        queue_page=_page(names, view.number("page")),
        serving=serving,
        jobs=jobs,
        blocking=dict(blocking),
        page_size=PAGE_SIZE,
    )


def _page(items: Sequence[object], number: int) -> range:
    """The positions on a page, counted from 0. A list that has shrunk shows its last page."""
    start = min(number, max(0, len(items) - 1) // PAGE_SIZE) * PAGE_SIZE
    return range(start, min(start + PAGE_SIZE, len(items)))


async def members(view: View) -> Response:
    statuses = await view.statuses()
    shards, moves = [], []
    if statuses and statuses[0].shard_count and view.has("monitor"):
        shards = (await view.call(shard_pb2.ListShardsRequest())).shards
        if not shards[0].error:  # home records the moves
            moves = (await view.call(shard_pb2.ListMovesRequest())).moves[:MOVES_SHOWN]
    return await view.render(
        "cluster", statuses=statuses, shards=shards, moves=moves, unavailable=False
    )


async def access_log(view: View) -> Response:
    request = access_pb2.ListAccessEventsRequest(
        after_sequence=view.number("page"),
        page_size=PAGE_SIZE + 1,
        newest_first=True,
        administrative_only=view.query("show") == "admin",
    )
    events = (await view.scan(request)).events
    following = events[PAGE_SIZE - 1].sequence if len(events) > PAGE_SIZE else 0
    return await view.render("access", events=events[:PAGE_SIZE], following=following)


async def list_workers(
    view: View, request: worker_pb2.ListWorkersRequest
) -> worker_pb2.ListWorkersResponse:
    """A page of workers, and the counts of all. Empty without a leader, which alone knows them."""
    if view.stale:
        return worker_pb2.ListWorkersResponse()
    request.with_counts = True
    page: worker_pb2.ListWorkersResponse = await view.call(request)
    if page.HasField("counts"):
        return page
    # The counts of so many queues do not fit in a response.
    selection, found = Selection(request), worker_pb2.ListWorkersResponse(returning=page.returning)
    request = worker_pb2.ListWorkersRequest(with_lost=request.with_lost)
    while True:
        page = await view.call(request)
        found.workers.extend(w for w in page.workers if selection.add(w, busy=w.busy, lost=w.lost))
        if not page.next_page_token:
            break
        request.page_token = page.next_page_token
    found.counts.states.update(selection.states)
    found.counts.queues.update(selection.queues)
    return found


async def _list_queues(view: View) -> dict[str, queue_pb2.Queue]:
    found: dict[str, queue_pb2.Queue] = {}
    request = queue_pb2.ListQueuesRequest(page_size=1000)
    while True:
        page = await view.scan(request)
        found |= {queue.name: queue for queue in page.queues}
        if not page.next_page_token:
            return found
        request.page_token = page.next_page_token
