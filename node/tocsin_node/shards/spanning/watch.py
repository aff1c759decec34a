"""WatchRuns across shards.

A revision of such a watch is TIME_BASE plus a cluster time up to which every shard's changes have
been sent. `ShardWatches` serves one shard in those terms, and `watch_all` merges the shards.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import aclosing

from tocsin.v1.run_pb2 import WatchRunsRequest, WatchRunsResponse
from tocsin_node.admission import RequestError
from tocsin_node.core.model import namespace_of
from tocsin_node.core.movement import Step
from tocsin_node.runtime.tasks import spawn
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.service.runs.watches import HEARTBEAT_MS, TIME_BASE, RunWatches
from tocsin_node.shards.node import ShardNode
from tocsin_node.shards.procedures import Procedure
from tocsin_node.shards.routing import errors
from tocsin_node.shards.spanning.pages import changed
from tocsin_node.shards.spanning.parts import active_shards
from tocsin_node.shards.spanning.span import PROBE_S, Span
from tocsin_node.shards.spanning.ticks import Ticks
from tocsin_node.shards.spanning.timeline import Timeline

SILENCE_MAX_S = 6.0  # each shard sends a heartbeat every two seconds

EXISTING = TIME_BASE  # like revision 0
BEGINNING = TIME_BASE + 1  # before every change

# Given a log index: its time, and whether the changes since are kept. Empty if it lies ahead.
_LOCATE = Procedure("spanning.locate", int, list[tuple[int, bool]])
# The oldest revision from which the process that serves this node's watches can resume.
_OLDEST = Procedure("spanning.oldest", bool, int, any_node=True)

_Frames = AsyncGenerator[WatchRunsResponse]


class ShardWatches:
    """Serves the watches of this shard that start from a time."""

    def __init__(self, node: ShardNode, runs: RunWatches, ticks: Ticks) -> None:
        self._replica = node.replica
        self._runs = runs
        self._ticks = ticks
        self._timeline = Timeline(node.replica)
        node.procedures.add(_LOCATE, self._locate)
        node.procedures.add(_OLDEST, self._oldest)

    async def frames(self, request: WatchRunsRequest, context: CallContext) -> _Frames:
        timeline, revision, index = self._timeline, request.from_revision, 0
        if revision != EXISTING:
            index = max(1, timeline.index_at(revision - TIME_BASE))
        resent = index or self._replica.state.index  # the arrivals up to here are covered
        watch = self._runs.WatchRuns(changed(request, from_revision=index), context)
        async with aclosing(watch) as frames:
            async for frame in frames:
                self._ticks.advance_if_idle()
                # Moved runs keep their revisions, which say nothing about this shard's log.
                arrived = [name for name, at in timeline.arrivals.items() if at > resent]
                resent = self._replica.state.index
                if arrived:
                    async with aclosing(self._existing(request, context, set(arrived))) as pages:
                        async for page in pages:
                            yield self._shown(page, revision)
                revision = max(revision, TIME_BASE + timeline.time_at(frame.revision))
                yield self._shown(frame, revision)

    async def _existing(
        self, request: WatchRunsRequest, context: CallContext, namespaces: Collection[str]
    ) -> _Frames:
        watch = self._runs.WatchRuns(changed(request, from_revision=0), context)
        async with aclosing(watch) as frames:
            async for frame in frames:
                if frame.caught_up:
                    return
                runs = [run for run in frame.runs if namespace_of(run.name) in namespaces]
                yield WatchRunsResponse(runs=runs)

    def _shown(self, frame: WatchRunsResponse, revision: int) -> WatchRunsResponse:
        """Leaves out copies that another shard may have changed since."""
        state = self._replica.state
        sharding, departure = state.sharding, state.moves.departure
        sealed = departure.namespaces if departure and departure.step is Step.SEALED else ()
        for at in reversed(range(len(frame.runs))):
            namespace = namespace_of(frame.runs[at].name)
            if not sharding.owns(namespace) and namespace not in sealed:
                del frame.runs[at]
        frame.revision = revision
        frame.heartbeat = not frame.runs and not frame.caught_up
        frame.shards.extend(active_shards(state))
        return frame

    async def _locate(self, index: int) -> list[tuple[int, bool]]:
        state = self._replica.state
        if index > state.index:
            return []
        return [(self._timeline.time_at(index), index >= self._oldest_index())]

    async def _oldest(self, _: bool) -> int:
        index = self._oldest_index()
        return max(BEGINNING, TIME_BASE + self._timeline.time_from(index)) if index else BEGINNING

    def _oldest_index(self) -> int:
        state = self._replica.state
        return max(state.restored.index if state.restored else 0, state.feed.dropped_revision)


async def watch_all(
    node: ShardNode, method: Method, request: WatchRunsRequest, context: CallContext
) -> _Frames:
    """Merges the watches of all shards. It ends with the first error of any of them."""
    try:
        async with aclosing(_merged(node, method, request, context)) as frames:
            async for frame in frames:
                yield frame
    except RequestError as error:
        if error.reason != "REVISION_COMPACTED":
            raise
        # A shard's own oldest revision is a log index, which says nothing about the others.
        span = Span(node, method, context, None)
        oldest = await span.each(
            span.shards, lambda shard: node.peers.call(shard, _OLDEST, True, timeout_s=PROBE_S)
        )
        detail = {"oldest_revision": str(max(oldest.values()))}
        raise RequestError(error.reason, error.message, detail=detail) from error


async def _merged(
    node: ShardNode, method: Method, request: WatchRunsRequest, context: CallContext
) -> _Frames:
    lenient = False
    if 0 <= request.from_revision < TIME_BASE:
        start, lenient = await _start(node, method, request.from_revision, context)
        request = changed(request, from_revision=start)
    merger = _Merger(
        lambda shard, revision: node.routing.ask_stream(
            shard, method, changed(request, from_revision=revision), context
        ),
        lenient=lenient,
    )
    clock, revision, caught_up = node.replica.clock, request.from_revision, False
    sent_ms = clock.elapsed_ms()
    try:
        for shard in active_shards(node.replica.state):
            merger.open(shard, revision)
        while True:
            frame = await merger.receive()
            for shard in set(frame.shards).difference(merger.reached):
                sharding = node.replica.state.sharding
                if shard not in sharding.shards:
                    raise errors.unavailable(shard, "this node does not know it yet")
                if sharding.shard(shard) is not None:
                    merger.open(shard, BEGINNING)
            frame.ClearField("shards")
            frame.revision = revision = max(revision, min(merger.reached.values()))
            frame.caught_up = not caught_up and not merger.behind
            caught_up |= frame.caught_up
            frame.heartbeat = not frame.runs and not frame.caught_up
            frame.leaderless = frame.heartbeat and bool(merger.leaderless)
            if not frame.heartbeat or clock.elapsed_ms() - sent_ms >= HEARTBEAT_MS // 2:
                yield frame
                sent_ms = clock.elapsed_ms()
    finally:
        merger.close()


async def _start(
    node: ShardNode, method: Method, index: int, context: CallContext
) -> tuple[int, bool]:
    """Converts a run's revision, or one from before there were shards, to a time.

    It is a log index of an unknown shard, so the earliest time at which any shard reached it is
    taken. Also returns whether several did, in which case that time may be far too early.
    """
    if not index:
        return EXISTING, False
    span = Span(node, method, context, None)
    answers = await span.each(
        span.shards, lambda shard: node.peers.call(shard, _LOCATE, index, timeout_s=PROBE_S)
    )
    found = [each for answer in answers.values() for each in answer]
    if not any(is_kept for _, is_kept in found):
        message = "changes since this revision are no longer kept; watch again from revision 0"
        raise RequestError("REVISION_COMPACTED", message)
    return max(BEGINNING, TIME_BASE + min(time_ms for time_ms, _ in found)), len(found) > 1


class _Merger:
    """Reads the shards' streams, at most one frame ahead of the caller.

    Args:
        lenient: a shard that no longer has the changes sends its existing runs instead.

    Attributes:
        reached: by shard, the revision of its last frame.
        behind: the shards that have not caught up.
    """

    def __init__(
        self, stream: Callable[[int, int], AsyncGenerator[bytes]], *, lenient: bool
    ) -> None:
        self.reached: dict[int, int] = {}
        self.behind: set[int] = set()
        self.leaderless: set[int] = set()
        self._stream = stream
        self._lenient = lenient
        self._frames: asyncio.Queue[tuple[int, bytes | Exception]] = asyncio.Queue(1)
        self._tasks: list[asyncio.Task[None]] = []

    def open(self, shard: int, revision: int) -> None:
        self.reached[shard] = revision
        self.behind.add(shard)
        self._tasks.append(spawn(self._read(shard, revision), "watching a shard"))

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def receive(self) -> WatchRunsResponse:
        shard, data = await self._frames.get()
        if isinstance(data, Exception):
            is_compacted = isinstance(data, RequestError) and data.reason == "REVISION_COMPACTED"
            if not (self._lenient and is_compacted):
                raise data
            self.open(shard, EXISTING)
            return WatchRunsResponse()
        frame = WatchRunsResponse.FromString(data)
        self.reached[shard] = frame.revision
        if frame.caught_up:
            self.behind.discard(shard)
        (self.leaderless.add if frame.leaderless else self.leaderless.discard)(shard)
        return frame

    async def _read(self, shard: int, revision: int) -> None:
        try:
            async with aclosing(self._stream(shard, revision)) as frames:
                while True:
                    async with asyncio.timeout(SILENCE_MAX_S):
                        data = await anext(frames)
                    await self._frames.put((shard, data))
        except TimeoutError, StopAsyncIteration:
            await self._frames.put((shard, errors.unavailable(shard, "its watch has stopped")))
        except Exception as error:
            is_removed = isinstance(error, RequestError) and error.reason == "SHARD_NOT_FOUND"
            failure = errors.unavailable(shard, "it was removed") if is_removed else error
            await self._frames.put((shard, failure))
