"""The RPCs of UsageService."""

from bisect import bisect_right
from collections.abc import Callable
from heapq import merge

from tocsin.v1 import usage_pb2 as pb
from tocsin_node import admission
from tocsin_node.admission import Violations
from tocsin_node.monitoring.lateness import Lateness
from tocsin_node.planning.forecast import MINUTE_MS
from tocsin_node.replica import Changes, Replica
from tocsin_node.service._convert import put_time
from tocsin_node.service._pages import SORTED_AT_ONCE, Slices, decode_token, encode_token
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.service.base import ServiceBase
from tocsin_node.service.context import CallContext
from tocsin_node.service.usage import _demand
from tocsin_node.service.usage._demand import Backlog, Demand, Upcoming
from tocsin_node.service.usage._namespaces import Rank, Ranking, Usage
from tocsin_node.service.usage._shared import Shared

LOOKAHEAD_MS = 5 * MINUTE_MS
RANKING_REST_MAX_MS = 30_000
# If a caller may see at most this many namespaces, they are sorted by urgency for each call. Other
# callers share one cached order of all namespaces.
RANKED_PER_CALL_MAX = 100
ORDERS_KEPT = 16  # most sort orders kept so that a list's later pages use the order of its first


class UsageService(ServiceBase):
    def __init__(
        self, replica: Replica, slices: Slices, awaits_slot: Callable[[str, str], bool]
    ) -> None:
        super().__init__(replica)
        self._slices = slices
        self._lateness = Lateness()
        replica.subscribe(self._lateness.on_changes)
        replica.subscribe(self._release_replaced_state)
        clock = replica.clock
        self._backlog = Shared(
            clock,
            slices,
            lambda: Backlog(replica, awaits_slot),
            rest_max_ms=_demand.BACKLOG_REST_MAX_MS,
        )
        self._upcoming = Shared(
            clock, slices, lambda: Upcoming(replica), rest_max_ms=_demand.UPCOMING_REST_MAX_MS
        )
        self._ranking = Shared(clock, slices, self._rank_all, rest_max_ms=RANKING_REST_MAX_MS)
        # Cached sort orders, oldest first. The key is the id that a page token carries.
        self._orders: dict[str, list[Rank]] = {}

    def close(self) -> None:
        for shared in self._backlog, self._upcoming, self._ranking:
            shared.close()

    def forget(self) -> None:
        for shared in self._backlog, self._upcoming, self._ranking:
            shared.forget()

    def _release_replaced_state(self, changes: Changes) -> None:
        if changes.restored:
            self._upcoming.last = self._ranking.last = None

    async def usage(self) -> Usage:
        return Usage(self._replica, self._lateness, await self._backlog.get())

    async def demand(self) -> Demand:
        # Get the forecast before the backlog. An occurrence that fires between the two is then
        # counted twice instead of not at all.
        upcoming = await self._upcoming.get()
        return Demand(self._replica, await self._backlog.get(), upcoming)

    async def ListUsage(  # noqa: N802
        self, request: pb.ListUsageRequest, context: CallContext
    ) -> pb.ListUsageResponse:
        return (await self.page(request, context))[0]

    async def page(
        self,
        request: pb.ListUsageRequest,
        context: CallContext,
        holds: Callable[[str], bool] | None = None,
    ) -> tuple[pb.ListUsageResponse, list[int], str]:
        """Returns a page of ListUsage, the sort rank of each row, and the id of the sort order.

        The ranks and the id serve to merge the pages of several shards. The id is "" unless `holds`
        is given.

        Args:
            holds: whether a namespace is on this shard. Given when the page is one shard's part of
                a list.
        """
        faults, caller = Violations(), context.caller
        parent = admission.parent(request.parent, "parent", faults, job_allowed=False).namespace
        text = admission.note(request.query, "query", faults).lower()
        size = admission.page_size(request.page_size, faults)
        faults.refuse_if_any()
        parameters = "ListUsage", request.parent, request.query
        position = decode_token(request.page_token, *parameters)
        if parent and not caller.sees_counts(parent):
            caller.require(Role.VIEWER, parent)
        await self._fresh(request.stale_ok, context)
        usage, pace = await self.usage(), self._slices.begin()
        order_id, _, after = position[1].partition("/") if position else ("", "", "")
        order = self._orders.get(order_id) or await self._order(usage, parent, caller)
        ranks: list[Rank] = []
        async for part in pace.parts(order, 256):
            ranks += (
                (rank, name)
                for rank, name in part
                if text in name
                and parent in ("", name)
                and caller.sees_counts(name)
                and (holds is None or holds(name))
            )
        first = bisect_right(ranks, (position[0], after)) if position else 0
        response = pb.ListUsageResponse(total_size=len(ranks))
        put_time(response.scan_time, usage.scan_time_ms)
        for _, name in ranks[first : first + size]:
            response.namespaces.append(usage.message(name, with_totals=caller.sees_totals))
            await pace.pause_if_expired()
        if first + size < len(ranks):
            rank, name = ranks[first + size - 1]
            response.next_page_token = encode_token(
                (rank, f"{self._keep(order)}/{name}"), *parameters
            )
        shown = [rank for rank, _ in ranks[first : first + size]]
        return response, shown, "" if holds is None else self._keep(order)

    async def _order(self, usage: Usage, parent: str, caller: Caller) -> list[Rank]:
        own = {parent} if parent else None if caller.sees_totals else caller.scopes[Role.VIEWER]
        if own is None or len(own) > RANKED_PER_CALL_MAX:
            return (await self._ranking.get()).ranks
        ranking = Ranking(usage, own)
        await self._slices.begin().run(ranking.steps())
        return ranking.ranks

    def _rank_all(self) -> Ranking:
        assert self._backlog.last is not None, "a request reads the usage before the order"
        usage = Usage(self._replica, self._lateness, self._backlog.last)
        return Ranking(usage, usage.names())

    def _keep(self, order: list[Rank]) -> str:
        """Caches a sort order and returns its id, so that later pages ignore changes of rank."""
        order_id = next((key for key, kept in self._orders.items() if kept is order), None)
        order_id = order_id or f"{hash(tuple(order)):x}"
        self._orders.pop(order_id, None)
        self._orders[order_id] = order
        if len(self._orders) > ORDERS_KEPT:
            del self._orders[next(iter(self._orders))]
        return order_id

    async def ListDemand(  # noqa: N802
        self, request: pb.ListDemandRequest, context: CallContext
    ) -> pb.ListDemandResponse:
        faults, caller, lookahead_ms = Violations(), context.caller, LOOKAHEAD_MS
        if request.name and not admission.NAME_PART.fullmatch(request.name):
            faults.expected("name", request.name, admission.QUEUE_ALLOWED)
        if request.HasField("lookahead"):
            lookahead_ms = admission.duration_ms(
                request.lookahead,
                "lookahead",
                faults,
                least=MINUTE_MS,
                most=_demand.LOOKAHEAD_MAX_MS,
            )
        size = admission.page_size(request.page_size, faults)
        faults.refuse_if_any()
        _, after = decode_token(request.page_token, "ListDemand", request.name) or (0, "")
        await self._fresh(request.stale_ok, context)
        visible = caller.visible_queues(self._replica.state.access)
        if request.name and visible is not None and request.name not in visible:
            purpose = f"in a namespace that has queue {request.name}"
            raise caller.missing(Role.VIEWER, purpose=purpose)
        demand, pace = await self.demand(), self._slices.begin()
        names = {request.name} if request.name else demand.queues()
        if visible is not None:
            names &= visible
        parts = [sorted(part) async for part in pace.parts(names, SORTED_AT_ONCE)]
        response = pb.ListDemandResponse()
        put_time(response.scan_time, demand.scan_time_ms)
        for name in merge(*(part[bisect_right(part, after) :] for part in parts)):
            if len(response.queues) == size:
                last = 0, response.queues[-1].name
                response.next_page_token = encode_token(last, "ListDemand", request.name)
                break
            queue = response.queues.add(name=name)
            await pace.run(demand.fill(queue, lookahead_ms, _counted_for(caller, name)))
            await pace.pause_if_expired()
        return response


def _counted_for(caller: Caller, queue: str) -> Callable[[str], bool]:
    """Returns a test for whether a namespace's runs count in the demand that the caller sees.

    A worker of the queue sees the demand of all namespaces.
    """
    if caller.sees_totals or caller.has(Role.WORKER, queue):
        return lambda namespace: True
    return caller.sees
