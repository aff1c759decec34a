"""ListAccessEvents across shards. Each shard logs the calls that it applied.

An event's number is TIME_BASE plus three fields, highest first: its cluster time in milliseconds,
its shard, and its place among that shard's events of that millisecond.
"""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import chain
from operator import attrgetter

from google.protobuf.message import Message

from tocsin.v1.access_pb2 import ListAccessEventsRequest, ListAccessEventsResponse
from tocsin_node.core.access import AccessEvent
from tocsin_node.core.sharding import HOME
from tocsin_node.core.store.access import AccessLog
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.access.service import AccessService
from tocsin_node.service.context import CallContext
from tocsin_node.service.runs.watches import TIME_BASE
from tocsin_node.shards.spanning.feeds import read_settled
from tocsin_node.shards.spanning.pages import changed, fitting
from tocsin_node.shards.spanning.span import Reply, Span

SHARD_SLOTS = 64
PLACES = 16_384  # further events of one millisecond share the last

_sequence = attrgetter("sequence")


async def merge(span: Span, request: ListAccessEventsRequest) -> Message:
    size = request.page_size or 100

    def ordered(replies: dict[int, Reply]) -> list[Message]:
        # Just after its removal, a shard may still return the events that home has kept.
        others = (reply.response.events for shard, reply in replies.items() if shard != HOME)
        events = list(chain.from_iterable(others))
        if HOME in replies:
            numbers = set(map(_sequence, events))
            events += (
                each for each in replies[HOME].response.events if each.sequence not in numbers
            )
        return sorted(events, key=_sequence, reverse=request.newest_first)

    def newest_ms(replies: dict[int, Reply]) -> int:
        return max((_time_ms(_sequence(event)) for event in ordered(replies)[:size]), default=0)

    if request.newest_first:
        events = ordered(await span.ask_all(request))
    else:
        replies, until_ms = await read_settled(span, request, None, newest_ms)
        events = [event for event in ordered(replies) if _time_ms(_sequence(event)) <= until_ms]
    page = fitting(events, size)
    if len(page) < len(events):  # the next page would skip events that share the last number
        following = _sequence(events[len(page)])
        page = [event for event in page if _sequence(event) != following] or page
    return ListAccessEventsResponse(events=page)  # type: ignore[arg-type]


class ShardLog:
    """Reads this shard's events, and at home those of removed shards, by their common numbers."""

    def __init__(self, replica: Replica, service: AccessService) -> None:
        self._replica = replica
        self._service = service

    async def read(
        self, request: ListAccessEventsRequest, context: CallContext, position: None
    ) -> tuple[Message, None]:
        state, own = self._replica.state, self._replica.config.shard_id
        response = await self._service.ListAccessEvents(_local(request, state.access, own), context)
        await self._renumber(response, state.access, own)
        for shard, log in list(state.access.removed_logs.items()):
            if state.sharding.shard(shard) is None:
                kept = self._service.events_page(log, _local(request, log, shard))
                await self._renumber(kept, log, shard)
                events = sorted(
                    [*response.events, *kept.events], key=_sequence, reverse=request.newest_first
                )
                response = ListAccessEventsResponse(
                    events=fitting(events, request.page_size or 100)
                )
        return response, None

    async def _renumber(
        self, response: ListAccessEventsResponse, log: AccessLog, shard: int
    ) -> None:
        firsts: dict[int, int] = {}
        slot, time_slice = shard % SHARD_SLOTS, TimeSlice(self._replica.clock)
        for event in response.events:
            time_ms = event.time.ToMilliseconds()
            if time_ms not in firsts:
                firsts[time_ms] = _first_of_its_time(log, event.sequence, time_ms)
            place = min(max(0, event.sequence - firsts[time_ms]), PLACES - 1)
            event.sequence = TIME_BASE + (time_ms * SHARD_SLOTS + slot) * PLACES + place
            await time_slice.pause_if_expired()


def _local(request: ListAccessEventsRequest, log: AccessLog, shard: int) -> ListAccessEventsRequest:
    """The request, with its position as a sequence number of one shard's log."""
    after = number = request.after_sequence
    if number >= TIME_BASE:
        after = _last_up_to(log, shard % SHARD_SLOTS, number - request.newest_first)
        if request.newest_first:
            following = _first_from(log, after + 1)
            after = following.sequence if following else log.last_sequence + 1
    elif number > 0 and shard != HOME:
        after = int(request.newest_first)  # home's own number, from before there were shards
    local: ListAccessEventsRequest = changed(request, after_sequence=after)
    return local


def _last_up_to(access: AccessLog, own_slot: int, number: int) -> int:
    """A log's sequence of its last event whose number is not higher, or 0."""
    time_ms, (slot, place) = _time_ms(number), divmod(number % (SHARD_SLOTS * PLACES), PLACES)
    end = _end_before(access, time_ms + (slot >= own_slot))
    if slot == own_slot and place < PLACES - 1:
        first = _first_from(access, _end_before(access, time_ms) + 1)
        if first is not None and first.time_ms == time_ms:
            return min(end, first.sequence + place)
    return end


def _time_ms(number: int) -> int:
    return (number - TIME_BASE) // (SHARD_SLOTS * PLACES)


def _first_of_its_time(access: AccessLog, sequence: int, time_ms: int) -> int:
    before = max(_nearest(access, "before", sequence), key=_sequence, default=None)
    if before is None or before.time_ms < time_ms:
        return sequence
    first = _first_from(access, _end_before(access, time_ms) + 1)
    return first.sequence if first else sequence


def _end_before(access: AccessLog, time_ms: int) -> int:
    """The sequence of the last retained event before a time, or 0."""

    def is_end(sequence: int) -> bool:
        following = _first_from(access, sequence + 1)
        return following is None or following.time_ms >= time_ms

    return bisect_left(range(access.last_sequence + 1), True, key=is_end)


def _first_from(access: AccessLog, sequence: int) -> AccessEvent | None:
    return min(_nearest(access, "after", sequence - 1), key=_sequence, default=None)


def _nearest(access: AccessLog, direction: str, sequence: int) -> Iterator[AccessEvent]:
    """From each part of the log, the event next to a sequence."""
    for log in access.parts():
        if (event := next(getattr(log, direction)(sequence), None)) is not None:
            yield event
