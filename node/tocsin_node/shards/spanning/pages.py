"""Merges the pages of sorted lists.

A list's own page token names a position in its order, which means the same on every shard. It is
therefore used unchanged, and stays valid when a namespace moves or a shard is added.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

from google.protobuf.message import Message

from tocsin.v1 import job_pb2, run_pb2, usage_pb2
from tocsin_node import admission
from tocsin_node.admission import Violations
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service._pages import Page, Position, decode_token, encode_token, not_a_token
from tocsin_node.service.jobs._history import AUDIT_PAGE_JOBS
from tocsin_node.shards.spanning import parts, tokens
from tocsin_node.shards.spanning.parts import Version
from tocsin_node.shards.spanning.span import Span
from tocsin_node.shards.spanning.totals import set_scan_time

SHARE_MIN = 100  # rows that are first asked of each shard

_M = TypeVar("_M", bound=Message)


@dataclass(frozen=True)
class Listing:
    """How the pages of one list are merged.

    Attributes:
        rows: the response's field.
        position: a row's place in the order, as the list's page token holds it.
        parameters: the rest of the token, given the request.
        combine: makes one row of those with the same position, which come in shard order.
        fills: a page is short only at the end of the list, or because of its size in bytes.
        finish: sets the merged response's other fields from the shards' responses, in steps.
    """

    rows: str
    position: Callable[[Any], Position]
    parameters: Callable[[Any], tuple[str, ...]]
    combine: Callable[[list[Any]], Any] = lambda rows: rows[0]
    size_default: int = 100
    descending: bool = False
    fills: bool = True
    finish: Callable[[Any, list[Any]], Iterable[None]] = lambda merged, responses: ()

    async def __call__(self, span: Span, request: Any) -> Message:
        size, parameters = request.page_size or self.size_default, self.parameters(request)
        found: defaultdict[Position, dict[int, Any]] = defaultdict(dict)
        ends: dict[int, Position] = {}  # of the shards that have more
        responses = []
        first = changed(request, page_size=share(size, len(span.shards))) if self.fills else request
        requests = dict.fromkeys(span.shards, first)
        fills = self.fills
        while True:
            for shard, (response, *_) in (await span.ask(requests)).items():
                responses.append(response)
                for row in getattr(response, self.rows):
                    found[self.position(row)][shard] = row
                if following := decode_token(response.next_page_token, *parameters):
                    ends[shard] = following
                    if getattr(request, "with_archived", False):
                        # A short page has used up the time of a search, so the caller continues.
                        asked = requests[shard].page_size or self.size_default
                        fills &= len(getattr(response, self.rows)) == asked
            known = sorted(found, reverse=self.descending)
            end = (max if self.descending else min)(ends.values(), default=None)
            ready = [each for each in known if end is None or not self._before(end, each)]
            rows = fitting(
                (self.combine([row for _, row in sorted(found[each].items())]) for each in ready),
                size,
            )
            if end is None or len(rows) == size or len(rows) < len(ready) or not fills:
                break
            requests = {
                shard: changed(
                    request,
                    page_size=size - len(rows),
                    page_token=encode_token(ends.pop(shard), *parameters),
                )
                for shard, last in list(ends.items())
                if len(known) < size or self._before(last, known[size - 1])
            }
        merged: Any = parts.response_type(span.method)(**{self.rows: rows})
        if following := ready[len(rows) - 1] if len(rows) < len(ready) else end:
            merged.next_page_token = encode_token(following, *parameters)
        if hasattr(merged, "reach") and (reach := shortest_reach(responses)) is not None:
            merged.reach.CopyFrom(reach)
        if hasattr(merged, "scan_time"):
            set_scan_time(merged, responses)
        await TimeSlice(span.clock).run(self.finish(merged, responses))
        return merged  # type: ignore[no-any-return]

    def _before(self, one: Position, other: Position) -> bool:
        return one > other if self.descending else one < other


async def audit(span: Span, request: job_pb2.AuditJobsRequest) -> Message:
    """Merges audit pages. Their token names the job and time at which the next page starts."""
    replies = await span.ask_all(request)
    from_ms, to_ms = (
        admission.time_ms(getattr(request, field), field, Violations())
        if request.HasField(field)
        else None
        for field in ("from_time", "to_time")
    )
    parameters = "AuditJobs", request.parent, str(from_ms), str(to_ms)
    responses = [reply.response for reply in replies.values()]
    ends = filter(None, (decode_token(each.next_page_token, *parameters) for each in responses))
    end = min(ends, key=lambda position: position[1], default=None)
    ready = sorted(
        (row for each in responses for row in each.audits if end is None or row.name <= end[1]),
        key=lambda row: row.name,
    )
    rows = fitting(ready, AUDIT_PAGE_JOBS)
    if len(rows) < len(ready):
        end = from_ms or 0, ready[len(rows)].name
    token = "" if end is None else encode_token(end, *parameters)
    return job_pb2.AuditJobsResponse(audits=rows, next_page_token=token)


class _UsagePosition(NamedTuple):
    rank: int
    name: str
    orders: dict[int, tuple[Version, str]]  # by shard, with the id of the order that it keeps


async def usage(span: Span, request: usage_pb2.ListUsageRequest) -> Message:
    """Merges usage pages. Ranks keep changing, so each shard keeps its first page's order."""
    parameters = "ListUsage", request.parent, request.query
    requests = dict.fromkeys(span.shards, request)
    orders: dict[int, tuple[Version, str]] = {}
    if request.page_token:
        position = tokens.decode(request.page_token, _UsagePosition, *parameters)
        if position is None:
            raise not_a_token()
        rank, name, orders = position
        for shard in requests:
            place = f"{orders[shard][1] if shard in orders else ''}/{name}"
            requests[shard] = changed(request, page_token=encode_token((rank, place), *parameters))
    replies = await span.ask(requests)
    if any(shard in orders and orders[shard][0] != each.version for shard, each in replies.items()):
        raise not_a_token("namespaces have moved since the first page; list again without a token")
    responses = [reply.response for reply in replies.values()]
    ranked = sorted(
        (
            (rank, row)
            for reply in replies.values()
            for rank, row in zip(reply.notes[0], reply.response.namespaces, strict=True)
        ),
        key=lambda item: (item[0], item[1].name),
    )
    rows = fitting((row for _, row in ranked), request.page_size or 100)
    total = sum(each.total_size for each in responses)
    merged = usage_pb2.ListUsageResponse(namespaces=rows, total_size=total)
    set_scan_time(merged, responses)
    if len(rows) < len(ranked) or any(each.next_page_token for each in responses):
        orders = {shard: (reply.version, reply.notes[1]) for shard, reply in replies.items()}
        following = ranked[len(rows) - 1][0], rows[-1].name, orders
        merged.next_page_token = tokens.encode(following, *parameters)
    return merged


def shortest_reach(responses: Iterable[Any]) -> run_pb2.ArchiveReach | None:
    """How much history all the responses cover. None if none of them used an archive."""
    reaches = [each.reach for each in responses if each.HasField("reach")]
    times = [each.since_time for each in reaches if each.HasField("since_time")]
    if not reaches:
        return None
    return run_pb2.ArchiveReach(
        since_time=max(times, key=lambda time: time.ToMilliseconds(), default=None),
        problem=max(each.problem for each in reaches),
    )


def share(size: int, shard_count: int) -> int:
    """The page size for each shard. An invalid size is passed on, and refused there."""
    if not SHARE_MIN < size <= admission.PAGE_SIZE_MAX:
        return size
    return min(size, max(SHARE_MIN, size * 3 // (2 * max(1, shard_count))))


def fitting(rows: Iterable[_M], size: int) -> list[_M]:
    """The first rows that fit in one page."""
    page, taken = Page(size), []
    for row in rows:
        if not page.takes(row.ByteSize()):
            break
        taken.append(row)
    return taken


def changed(message: _M, **fields: Any) -> _M:
    """A copy with other values in some scalar fields."""
    copy = type(message)()
    copy.CopyFrom(message)
    for name, value in fields.items():
        setattr(copy, name, value)
    return copy
