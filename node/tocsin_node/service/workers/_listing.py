"""Lists the workers of this leader, a page at a time."""

from collections.abc import Collection, Mapping
from heapq import heappop, heappush

from tocsin.v1 import worker_pb2
from tocsin_node import admission
from tocsin_node.admission import Violations
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.dispatch.sessions import Sessions, WorkerInfo
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service import _convert
from tocsin_node.service._pages import Page, decode_token, encode_token
from tocsin_node.service.context import CallContext
from tocsin_node.service.workers._hosts import check_queue
from tocsin_node.service.workers.selection import GONE, STATES, Selection

QUERY_CHARS_MAX = 256
QUEUES_COUNTED_MAX = 14_000  # keeps the counts under 1 MiB, which fits beside a full page
_BETWEEN = "\0"  # separates the worker id and instance id in a position; neither contains it


async def list_workers(
    replica: Replica,
    dispatcher: Dispatcher,
    request: worker_pb2.ListWorkersRequest,
    context: CallContext,
) -> worker_pb2.ListWorkersResponse:
    size, queue, selection = _admit(request), request.queue, Selection(request)
    is_plain = not (request.query or request.state or request.with_counts)
    # The filters are left out, so that a shard whose leader is older accepts the same tokens.
    parameters = "ListWorkers", str(request.with_lost)
    _, after = decode_token(request.page_token, *parameters) or (0, "")
    sessions, holders, caller = dispatcher.sessions, dispatcher.holders, context.caller
    visible, pace = caller.visible_queues(replica.state.access), TimeSlice(replica.clock)
    # Both are copied before the first pause, so a worker that comes or goes is listed once.
    connected, lost = list(sessions), sessions.lost() if request.with_lost and not queue else []
    found: list[tuple[str, int]] = []  # a heap of positions, with the index in `connected` or -1
    async for part in pace.parts(enumerate(connected)):
        for index, each in part:
            if (
                (not queue or queue in each.queues)
                and (visible is None or not visible.isdisjoint(each.queues))
                and (is_plain or selection.add(each, busy=holders.count(each.instance_id)))
                and (position := each.worker_id + _BETWEEN + each.instance_id) > after
            ):
                heappush(found, (position, index))
    for instance_id in lost:
        await pace.pause_if_expired()
        if (
            (worker_id := holders.worker_id(instance_id))
            and (visible is None or any(map(caller.sees, holders.held_by(instance_id))))
            and selection.add(worker_pb2.Worker(worker_id=worker_id), busy=1, lost=True)
            and (position := worker_id + _BETWEEN + instance_id) > after
        ):
            heappush(found, (position, -1))
    gone: dict[str, WorkerInfo] = {}
    if request.state == GONE or (request.with_counts and request.with_lost):
        gone = await _gone(sessions, visible, queue, replica.clock.now_ms(), pace)
        async for positions in pace.parts(gone):
            for position in positions:
                if selection.add_gone(gone[position]) and position > after:
                    heappush(found, (position, -1))
    response, page = worker_pb2.ListWorkersResponse(), Page(size)
    response.returning = sessions.returns.awaits_fleet()
    if request.with_counts and len(selection.queues) <= QUEUES_COUNTED_MAX:
        response.counts.states.update({"all": 0, **selection.states})
        async for counts in pace.parts(selection.queues.items()):
            shown = (each for each in counts if visible is None or each[0] in visible)
            response.counts.queues.update(dict(shown))
    while found:
        await pace.pause_if_expired()
        position, index = heappop(found)
        if request.state == GONE:
            worker = worker_proto(gone[position])
            worker.gone, worker.stuck = True, 0
            worker.busy = holders.count(worker.instance_id)
        elif index < 0:
            worker = worker_pb2.Worker(lost=True)
            worker.worker_id, _, worker.instance_id = position.partition(_BETWEEN)
            worker.busy = holders.count(worker.instance_id)
        else:
            each_host = replica.state.links.each_host_handlers
            worker = worker_proto(sessions.info(connected[index]), each_host)
        if visible is not None:  # A shared worker may also serve other teams' queues.
            for names in (worker.queues, worker.left_out_queues):
                names[:] = [name for name in names if name in visible]
        if not page.takes(worker.ByteSize()):
            response.next_page_token = encode_token((0, after), *parameters)
            break
        response.workers.append(worker)
        after = position
    return response


async def _gone(
    sessions: Sessions, visible: frozenset[str] | None, queue: str, now_ms: int, pace: TimeSlice
) -> dict[str, WorkerInfo]:
    """The workers that have left one visible queue, or any, by their position."""
    found = {}
    for name in sessions.departures.queues() if visible is None else visible:
        if queue in ("", name):
            for worker in sessions.gone(name, now_ms):
                found[worker.worker_id + _BETWEEN + worker.instance_id] = worker
        await pace.pause_if_expired()
    return found


def _admit(request: worker_pb2.ListWorkersRequest) -> int:
    """Validates a request, and returns its page size."""
    faults, most = Violations(), admission.PAGE_SIZE_MAX
    size = admission.page_size(request.page_size, faults, default=most, most=most)
    check_queue(request.queue, faults)
    if len(request.query) > QUERY_CHARS_MAX:
        faults.add("query", f"expected at most {QUERY_CHARS_MAX} characters")
    if request.state not in ("", *STATES):
        faults.expected("state", request.state, ", ".join(STATES))
    faults.refuse_if_any()
    return size


def worker_proto(
    worker: WorkerInfo, each_host: Mapping[str, Collection[str]] | None = None
) -> worker_pb2.Worker:
    """Converts a worker. `each_host` has the handlers of the `each_host` jobs on each queue."""
    proto = worker_pb2.Worker(
        worker_id=worker.worker_id,
        instance_id=worker.instance_id,
        queues=worker.queues,
        handlers=worker.handlers,
        slots=worker.slots,
        busy=worker.busy,
        stuck=worker.stuck,
        failing_handlers=worker.failing_handlers,
        draining=worker.draining,
        sdk=worker.sdk,
        labels=dict(worker.labels),
        host=worker.host,
    )
    if each_host and not worker.host:
        handlers = frozenset(worker.handlers)
        proto.left_out_queues.extend(
            queue for queue in worker.queues if not handlers.isdisjoint(each_host.get(queue, ()))
        )
    _convert.put_time(proto.last_heartbeat_time, worker.last_heartbeat_time_ms)
    return proto
