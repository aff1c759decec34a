"""WatchRuns: streams the changes to runs.

Any node serves a watch from its own state. A watch does not buffer changes: it repeatedly reads the
runs that changed after the last revision that it sent. A slow reader therefore costs no memory,
sees each run's newest state instead of every step, and can resume on another node.

A watch of a job or namespace wakes for every change, and reads the feed of all changes. With one
such watch for each waiting caller, the cost would grow with callers times runs. So a watch may name
its runs. Only their changes wake it, it reads nothing else, and it sends them without a pause.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import dataclass, field

from tocsin._watches import WATCHED_RUNS_MAX
from tocsin.v1 import run_pb2
from tocsin_node import admission
from tocsin_node.admission import Parent, RequestError, Violations
from tocsin_node.core import shares
from tocsin_node.core.model import CHILD_MARK
from tocsin_node.replica import Changes, Replica
from tocsin_node.service._filters import RunFilter, holds_run
from tocsin_node.service._pages import (
    CHECK_EVERY,
    Page,
    Slice,
    Slices,
)
from tocsin_node.service.access.earlier import hide_earlier
from tocsin_node.service.context import CallContext
from tocsin_node.service.node_limit import NodeLimit, holder
from tocsin_node.service.runs.reads import RunReads, admit_filter, is_wanted

HEARTBEAT_MS = 2_000  # time between an idle watch's heartbeats; the API promises at most 5 s
# A watch waits this long after a change, so that a burst of changes is sent in one response.
COALESCE_S = 0.02
PIECE_RUNS = 10_000  # run names that a watch reads at a time
FRAME_RUNS = 500
WATCHES_MAX = 1_000
# A watch revision is normally a log index. One of at least this value encodes a cluster time
# instead, for watches that span shards; see shards/spanning/watch.py.
TIME_BASE = 2**62

_Frames = AsyncGenerator[run_pb2.WatchRunsResponse]


class RunWatches:
    """The open watches of one replica."""

    def __init__(
        self, replica: Replica, slices: Slices, reads: RunReads, knows_leader: Callable[[], bool]
    ) -> None:
        self.watch_by_time: Callable[[run_pb2.WatchRunsRequest, CallContext], _Frames] | None = None
        self._replica = replica
        self._slices = slices
        self._reads = reads
        self._knows_leader = knows_leader
        self._watches: set[_Watch] = set()
        self._unnamed: set[_Watch] = set()
        self._by_run: _Index = {}
        self._by_parent: _Index = {}  # the watches that also want the children of their runs
        self._watch_limit = NodeLimit(replica, shares.WATCHES, WATCHES_MAX)
        self._closed = False
        replica.gathering.watched = self._by_run
        replica.subscribe(self._on_changes)

    def close(self) -> None:
        self._closed = True
        for watch in self._watches:
            watch.changed.set()

    def _on_changes(self, changes: Changes) -> None:
        if not (self._watches and changes.runs):
            return
        for watch in self._unnamed:
            watch.changed.set()
        if changes.restored:
            for watch in self._watches - self._unnamed:
                watch.note(self._named_runs(watch))
            return
        if self._by_run:
            for name in filter(self._by_run.__contains__, changes.runs):
                for watch in self._by_run[name]:
                    watch.note([name])
        if self._by_parent:
            for name in changes.runs:
                for watch in self._by_parent.get(name.partition(CHILD_MARK)[0], ()):
                    watch.note([name])

    async def WatchRuns(  # noqa: N802
        self, request: run_pb2.WatchRunsRequest, context: CallContext
    ) -> _Frames:
        is_sharded = self._replica.state.sharding.is_sharded
        if request.from_revision >= TIME_BASE and is_sharded and self.watch_by_time is not None:
            async with aclosing(self.watch_by_time(request, context)) as frames:
                async for frame in frames:
                    yield frame
            return
        faults = Violations()
        parent = admission.parent(request.parent, "parent", faults, job_allowed=True)
        wanted = admit_filter(request.filter, parent, context, faults)
        if request.from_revision < 0:
            faults.expected("from_revision", request.from_revision, "0, or a revision")
        runs = _admit_runs(request.runs, parent, faults)
        faults.refuse_if_any()
        watch = _Watch(context.caller.narrow(parent), wanted, request.from_revision, runs)
        self._reads.refuse_undone(watch.revision, may_miss_evicted=self._may_miss_evicted(watch))
        with self._watch_limit.hold(holder(context.caller, parent.namespace)), self._listed(watch):
            async for frame in self._frames(watch):
                await hide_earlier(frame, self._replica, context)
                yield frame

    def _may_miss_evicted(self, watch: _Watch) -> bool:
        """A busy cluster evicts runs all the time, which need not concern a watch of others."""
        state = self._replica.state
        for name in watch.runs:
            run = state.runs.get(name)
            if run is None or not holds_run(state, watch.parent, run):
                return True
            if run.is_parent and watch.filter.with_children:
                return True
        return not watch.runs

    @contextmanager
    def _listed(self, watch: _Watch) -> Iterator[None]:
        """Has `_on_changes` wake a watch until the `with` ends."""
        indexes = [self._by_run, self._by_parent] if watch.filter.with_children else [self._by_run]
        self._watches.add(watch)
        if watch.runs:
            self._replica.gathering.end_lingering()
        else:
            self._unnamed.add(watch)
        for index in indexes:
            for name in watch.runs:
                index.setdefault(name, set()).add(watch)
        watch.note(self._named_runs(watch))
        try:
            yield
        finally:
            self._watches.remove(watch)
            self._unnamed.discard(watch)
            for index in indexes:
                for name in watch.runs:
                    index[name].remove(watch)
                    if not index[name]:
                        del index[name]

    def _named_runs(self, watch: _Watch) -> Iterator[str]:
        """The runs that a watch names, and their children if it wants those."""
        yield from watch.runs
        if watch.filter.with_children:
            for name in watch.runs:
                yield from self._replica.state.families.children.get(name, ())

    async def _frames(self, watch: _Watch) -> _Frames:
        """Yields the changes since the watch's revision, then follows new ones until closed."""
        clock = self._replica.clock
        existed_until = max(self._replica.state.index, watch.revision)
        caught_up = False
        sent_ms = clock.elapsed_ms()
        while not self._closed:
            watch.changed.clear()
            async for frame in self._next_changes(watch):
                yield frame
                sent_ms = clock.elapsed_ms()
            silent_ms = clock.elapsed_ms() - sent_ms
            if not caught_up and watch.revision >= existed_until:
                caught_up = True
                yield run_pb2.WatchRunsResponse(revision=watch.revision, caught_up=True)
                sent_ms = clock.elapsed_ms()
            elif silent_ms >= HEARTBEAT_MS:
                leaderless = not self._knows_leader()
                yield run_pb2.WatchRunsResponse(
                    revision=watch.revision, heartbeat=True, leaderless=leaderless
                )
                sent_ms = clock.elapsed_ms()
            else:
                await watch.wait((HEARTBEAT_MS - silent_ms) / 1_000)
        raise RequestError("SHUTTING_DOWN", "this node is stopping; resume on another node")

    async def _next_changes(self, watch: _Watch) -> _Frames:
        """Yields the next batch of changes after the watch's revision, oldest first.

        Advances the revision past the batch, even if no run in it matches and nothing is sent.
        """
        state = self._replica.state
        pace = self._slices.begin()
        until = state.index
        if watch.runs:
            piece: list[str] | None = self._take_unsent(watch)
        else:
            piece = state.feed.changed_after(watch.revision, PIECE_RUNS)
        if piece is None:
            piece, until = await self._changed_before_feed(watch, pace)
        if not piece:
            watch.revision = max(watch.revision, until)
            if until < state.index:
                watch.changed.set()
            return
        watch.changed.set()  # more changes may follow this batch, so do not sleep after it
        # Read the revisions before sending anything. A run that changes while frames are being sent
        # is sent again in a later batch.
        revisions = [state.runs[name].revision for name in piece]
        frame, page = run_pb2.WatchRunsResponse(), Page(FRAME_RUNS)
        for at, name in enumerate(piece):
            if at % CHECK_EVERY == 0:
                await pace.pause_if_expired()
            run = state.runs.get(name)
            if run is not None and is_wanted(state, run, watch.parent, watch.filter):
                proto = self._reads.shown(run)
                if not page.takes(proto.ByteSize()):
                    # The frame is full. It reports the revision before this run's, because a watch
                    # that resumes from it must still get this run.
                    watch.revision = max(watch.revision, revisions[at] - 1)
                    frame.revision = watch.revision
                    yield frame
                    frame, page = run_pb2.WatchRunsResponse(), Page(FRAME_RUNS)
                    page.takes(proto.ByteSize())
                frame.runs.append(proto)
        watch.revision = max(watch.revision, revisions[-1])
        if frame.runs:
            frame.revision = watch.revision
            yield frame

    def _take_unsent(self, watch: _Watch) -> list[str]:
        """Returns the named runs that changed after the watch's revision, oldest change first."""
        stored = filter(None, map(self._replica.state.runs.get, watch.unsent))
        changed = sorted((run.revision, run.name) for run in stored)
        watch.unsent.clear()
        return [name for revision, name in changed if revision > watch.revision]

    async def _changed_before_feed(self, watch: _Watch, pace: Slice) -> tuple[list[str], int]:
        """Returns the next batch of changed runs for a watch that is too far behind for the feed.

        The feed (`state.feed`) lists only recent changes. So this method scans all runs once into
        `watch.backlog`, and takes batches from there. It also returns the log index that the scan
        covers.
        """
        runs = self._replica.state.runs
        if not watch.backlog:
            watch.backlog_until = self._replica.state.index
            by_revision: dict[int, list[str]] = {}
            for at, run in enumerate(list(runs.values())):
                if at % CHECK_EVERY == 0:
                    await pace.pause_if_expired()
                if watch.revision < run.revision <= watch.backlog_until:
                    by_revision.setdefault(run.revision, []).append(run.name)
            watch.backlog.extend(sorted(by_revision.items()))
        names: list[str] = []
        while watch.backlog and len(names) < PIECE_RUNS:
            revision, changed = watch.backlog.popleft()
            for name in changed:  # a run that has changed since the scan is left for a later batch
                found = runs.get(name)
                if found is not None and found.revision == revision:
                    names.append(name)
        return names, watch.backlog_until


@dataclass(eq=False, slots=True)
class _Watch:
    """One watch stream: its filter, the revision up to which it has sent, and its wake-up event."""

    parent: Parent
    filter: RunFilter
    revision: int
    runs: frozenset[str]  # if not empty, the names of the only runs to send
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    unsent: set[str] = field(default_factory=set)  # with `runs`: those that may have changed
    # For a watch whose revision is older than `state.feed`: the runs still to send, by the revision
    # of their last change, oldest first.
    backlog: deque[tuple[int, list[str]]] = field(default_factory=deque)
    backlog_until: int = 0

    def note(self, names: Iterable[str]) -> None:
        self.unsent.update(names)
        self.changed.set()

    async def wait(self, timeout_s: float) -> None:
        """Waits until there may be changes to send, or the time has passed."""
        try:
            async with asyncio.timeout(timeout_s):
                await self.changed.wait()
        except TimeoutError:
            return
        if not self.runs:
            await asyncio.sleep(COALESCE_S)


type _Index = dict[str, set[_Watch]]  # by the name of a run


def _admit_runs(names: Sequence[str], parent: Parent, faults: Violations) -> frozenset[str]:
    """The caller's role is checked for the parent, so every run must belong to it."""
    if len(names) > WATCHED_RUNS_MAX:
        faults.expected("runs", f"{len(names)} names", f"at most {WATCHED_RUNS_MAX}")
        return frozenset()
    for at, name in enumerate(names):
        if not admission.run_name(name, f"runs[{at}]", faults):
            break
        if name.rpartition("/")[0] != parent.job:
            faults.expected(f"runs[{at}]", name, "the full name of a run of the job in parent")
            break
    return frozenset(names)
