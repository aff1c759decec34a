"""ExportRuns across shards.

The order is (end time, log index of the end, name). A move changes none of the three, so one
position serves all shards and each end is exported once. To find gaps, the cursor also holds each
shard's position in its own log and its watermark; see `service/_export.py`.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import msgspec
from google.protobuf.message import Message

from tocsin.v1.run_pb2 import ExportRunsRequest, ExportRunsResponse
from tocsin_node.admission import Parent
from tocsin_node.core.model import Run, namespace_of
from tocsin_node.core.movement import ArrivalStep
from tocsin_node.core.sharding import HOME
from tocsin_node.core.store.state import State
from tocsin_node.replica import Replica
from tocsin_node.service import _export
from tocsin_node.service._filters import holds_run
from tocsin_node.service._pages import CHECK_EVERY, Slices
from tocsin_node.service._run_order import RunOrder
from tocsin_node.service.context import CallContext
from tocsin_node.service.history import export as archived
from tocsin_node.service.runs.reads import RunReads
from tocsin_node.shards.spanning import tokens
from tocsin_node.shards.spanning.feeds import read_settled
from tocsin_node.shards.spanning.pages import changed, fitting, share, shortest_reach
from tocsin_node.shards.spanning.span import Reply, Span

Key = tuple[int, int, str]
_START: Key = (0, 0, "")


class Mark(NamedTuple):
    """One shard's part of a cursor."""

    end_index: int = 0  # runs that end from here on are still to be exported
    watermark: int = 0
    arrival: int = 0  # the epoch of the last move that had brought namespaces


class Cursor(NamedTuple):
    after: Key = _START
    marks: dict[int, Mark] | None = None  # None on the first page


class Notes(NamedTuple):
    keys: list[Key]  # of the runs in the response
    scanned: Key  # the response covers the runs up to here
    mark: Mark  # that applies if all of that is exported


async def merge(span: Span, request: ExportRunsRequest) -> Message:
    parameters = archived.parameters(request)
    start = tokens.decode(request.cursor, Cursor, *parameters) if request.cursor else Cursor()
    if start is None:  # it is from before there were shards, or invalid
        converted = await span.ask({HOME: request})
        start = msgspec.convert(converted[HOME].notes, Cursor)
    size = request.page_size or 100
    request = changed(request, page_size=share(size, len(span.shards)))
    caught_up_at: Key | None = None

    def newest_ms(replies: dict[int, Reply]) -> int:
        nonlocal caught_up_at
        limit = _limit(replies)
        if all(reply.response.caught_up for reply in replies.values()):
            caught_up_at = limit
        return limit[0] if limit > start.after else 0

    replies, until_ms = await read_settled(span, request, start, newest_ms)
    notes = {shard: _notes(reply) for shard, reply in replies.items()}
    end = max(start.after, min(_limit(replies), (until_ms + 1, 0, "")))
    ready = sorted(
        (key, shard, run)
        for shard, reply in replies.items()
        for key, run in zip(notes[shard].keys, reply.response.runs, strict=True)
        if key <= end
    )
    runs = fitting((run for _, _, run in ready), size)
    if len(runs) < len(ready):
        end = ready[len(runs) - 1][0]
    marks = {}
    for shard, (_, scanned, mark) in notes.items():
        before = (start.marks or {}).get(shard, Mark())
        taken = [key[1] for key, source, _ in ready[: len(runs)] if source == shard]
        index = mark.end_index if scanned <= end else taken[-1] if taken else before.end_index
        marks[shard] = mark._replace(end_index=index)
    return ExportRunsResponse(
        runs=runs,
        cursor=tokens.encode(Cursor(end, marks), *parameters),
        caught_up=caught_up_at is not None and caught_up_at <= end,
        gap=any(reply.response.gap for reply in replies.values()),
        reach=shortest_reach(reply.response for reply in replies.values()),
    )


def _notes(reply: Reply) -> Notes:
    return msgspec.convert(reply.notes, Notes)


def _limit(replies: dict[int, Reply]) -> Key:
    """How far all shards have been read."""
    scanned = {shard: _notes(reply).scanned for shard, reply in replies.items()}
    unfinished = [key for shard, key in scanned.items() if not replies[shard].response.caught_up]
    return min(unfinished) if unfinished else max(scanned.values())


class ShardExport:
    """Reads this shard's finished runs in the order across shards."""

    def __init__(self, replica: Replica, slices: Slices, runs: RunReads) -> None:
        self._replica = replica
        self._slices = slices
        self._runs = runs
        self._order = RunOrder(replica, _key, lambda run: run.end_index, _ended_after)

    async def read(
        self, request: ExportRunsRequest, context: CallContext, position: Any
    ) -> tuple[Message, Notes | Cursor]:
        parent, wanted, page = await self._runs.admit_export(request, context)
        if request.with_archived:
            if position is None:
                return ExportRunsResponse(), Cursor(archived.decode(request))
            archive, after = (
                self._runs.open_archive(context),
                msgspec.convert(position, Cursor).after,
            )
            found = await archived.read(archive, after, parent, wanted, page)
            # The merger waits for every log to pass this time, so leave out the newest one.
            end = found.scanned
            if found.response.caught_up:
                end = max([after, (end[0] - 1, 0, ""), *found.keys[-1:]])
            return found.response, Notes(found.keys, end, Mark())
        pace = self._slices.begin()
        index = await self._order.update(pace)
        if position is None:
            return ExportRunsResponse(), await self._converted(request)
        start, state = msgspec.convert(position, Cursor), self._replica.state
        response, keys, scanned = ExportRunsResponse(caught_up=True), list[Key](), start.after
        for count, (key, run) in enumerate(self._order.after(start.after)):
            if run is not None:
                fits = count < _export.SCANNED_MAX or scanned == start.after
                held = holds_run(state, parent, run)
                if fits and held and wanted.matches(run, state.spec_of(run)):
                    proto = _export.exported(state, run)
                    if fits := page.takes(proto.ByteSize()):
                        response.runs.append(proto)
                        keys.append(key)
                if not fits:
                    response.caught_up, index = False, scanned[1] - 1
                    break
                # A cursor must not name a run that the caller may not see.
                scanned = key if held else max(scanned, (key[0], key[1], ""))
            if count % CHECK_EVERY == 0:  # last, because a pause may delete the run and its job
                await pace.pause_if_expired()
        response.gap, mark = self._gap(parent, start.marks)
        return response, Notes(keys, scanned, mark._replace(end_index=index + 1))

    def _gap(self, parent: Parent, marks: dict[int, Mark] | None) -> tuple[bool, Mark]:
        state = self._replica.state
        watermark, arrival = _export.watermark_of(state, parent), state.moves.arrival
        own = (marks or {}).get(state.sharding.shard_id, Mark())
        if (
            arrival is None
            or arrival.step is not ArrivalStep.ACTIVE
            or arrival.epoch == own.arrival
        ):
            is_gap = marks is not None and _is_gap(watermark, own)
            return is_gap, own._replace(watermark=watermark) if is_gap or marks is None else own
        # The watermarks of namespaces that have just arrived are indexes of the source's log.
        evicted = state.retention.evicted
        covered = frozenset(evicted) if parent.permitted is None else parent.permitted
        stayed = replace(parent, permitted=covered.difference(arrival.namespaces))
        moved = (evicted.get(name, 0) for name in covered.intersection(arrival.namespaces))
        is_gap = marks is not None and (
            _is_gap(_export.watermark_of(state, stayed), own)
            or _is_gap(max(moved, default=0), marks.get(arrival.source, Mark()))
        )
        return is_gap, Mark(0, watermark, arrival.epoch)

    async def _converted(self, request: ExportRunsRequest) -> Cursor:
        """Continues after the last of home's own runs that its old cursor had passed."""
        state, pace, after = self._replica.state, self._slices.begin(), _START
        old = _export.decode(state, request.cursor, ("ExportRuns", request.parent, request.filter))
        assert old is not None, "an empty cursor needs no conversion"
        moved = state.sharding.ownership if state.moves.arrival else {}
        async for part in pace.parts(self._order.after(_START)):
            for key, _ in part:
                if key[1:] <= old[:2] and namespace_of(key[2]) not in moved:
                    after = key[0], key[1], old.name if key[1] == old.end_index else "~"
        return Cursor(after, {HOME: Mark(old.end_index, old.watermark)})


def _is_gap(watermark: int, mark: Mark) -> bool:
    return watermark > mark.watermark and watermark >= mark.end_index


def _key(run: Run) -> Key | None:
    return None if run.end_time_ms is None else (run.end_time_ms, run.end_index, run.name)


def _ended_after(state: State, index: int) -> Iterator[str]:
    from_index, until_index = index + 1, state.index
    while from_index <= until_index and (bucket := state.finished.bucket_from(from_index)):
        names, from_index = bucket
        yield from names
