"""One shard's use of its node's archive: writes the feed, answers queries and reports problems."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, islice, takewhile
from typing import Any, TypeVar

from tocsin_node.archive import feed, reading, removing, spans, writing
from tocsin_node.archive.database import Database
from tocsin_node.archive.processes import Inline, Pool, Runner
from tocsin_node.archive.records import (
    BATCH_BYTES,
    Batch,
    Contents,
    Coverage,
    Damage,
    Rows,
    Span,
    Status,
    Unavailable,
)
from tocsin_node.core import schemas
from tocsin_node.core.sharding import HOME
from tocsin_node.disk_space import DiskWatch
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.runtime.tasks import keep_running

WRITE_EVERY_S = 1.5  # not whole, or the write for one second's jobs would delay those of another
RETRY_S = 2.0
ANSWER_S = 3.0  # for a process to become free, start and answer, besides a query's own time
STOP_S = 2.0  # for each of flushing and ending the processes
STALLED_MS = 15_000
NICENESS = 10
PROMPT_PROCESSES = 3
ENTRIES_AT_ONCE = 1_000
# A backlog is written in batches this many times as large, which takes less CPU time per run.
BACKLOG_SCALE = 4
SLOW_WRITE_MS = 5_000  # after a slower write the next is small, or it could reach its time limit
DAMAGED_MAX = 100  # being repaired at once; a later read finds the others again

log = logging.getLogger("tocsin_node.archive")

_T = TypeVar("_T")


class Archive:
    """Create it before the engine starts, so that it sees the entries that are replayed.

    Attributes:
        contents: as last read from the file.
        damaged: the records that cannot be decoded, with the elapsed time of the next repair.
    """

    def __init__(self, replica: Replica, node_id: str) -> None:
        self.contents = Contents()
        self.damaged: dict[Damage, int] = {}
        self._replica, self._node_id = replica, node_id
        self.disk = DiskWatch(replica, node_id)
        self._feed = feed.Feed(replica)
        folder = replica.config.archive_dir(node_id)
        self._background: Runner = Pool(folder, count=1, niceness=NICENESS, on_work=self._advance)
        self._prompt: Runner = Pool(folder, count=PROMPT_PROCESSES, on_work=self._advance)
        self._task: asyncio.Task[None] | None = None
        self._written = asyncio.Condition()
        self._wanted = asyncio.Event()  # somebody waits for the buffered entries
        self._is_own = False  # the file is known to be this cluster's
        self._changing = asyncio.Lock()
        self._overdue_index = 0  # a flush has waited in vain for the entries up to this one
        self._problem = ""
        self._scale = BACKLOG_SCALE
        self._lost_since_ms: int | None = None  # where a deleted file's unbroken history began
        self._progress_ms = 0  # elapsed time of the last write, or of work towards the next
        replica.alarms.add("archive", self._alarms)
        if replica.config.archive.enabled:
            replica.subscribe(self._feed.on_changes)

    @property
    def is_on(self) -> bool:
        replica = self._replica
        return replica.config.archive.enabled and replica.state.schema >= schemas.ARCHIVE

    @property
    def lag_ms(self) -> int:
        """How long the oldest unwritten entry has waited."""
        entries = self._feed.entries
        return self._replica.clock.elapsed_ms() - entries[0].elapsed_ms if entries else 0

    @property
    def unwritten(self) -> Span | None:
        """The oldest entry that waits to be written."""
        return self._feed.entries[0].span if self._feed.entries else None

    @property
    def is_failing(self) -> bool:
        return bool(self._problem)

    def report(self, damage: Damage) -> None:
        if damage not in self.damaged and len(self.damaged) < DAMAGED_MAX:
            log.warning("the archive has a damaged record among the %s of %s", *damage[:2])
            self.damaged[damage] = 0

    def status(self) -> Status:
        if not self.is_on:
            return Status()
        since_ms, _, gaps = self.known_coverage()
        now_ms = self._replica.clock.now_ms()
        reach_ms = now_ms - max(since_ms, self.contents.oldest_ms or now_ms)
        return Status(True, self.contents.size_bytes, max(0, reach_ms), self.lag_ms, len(gaps))

    def start(self, database: Database | None = None) -> None:
        """Begins to write. A node on virtual time passes a database, and gets no processes."""
        if database is not None:
            self._background = self._prompt = Inline(database)
        self._task = keep_running(self._write_feed, "writing the archive")

    async def stop(self) -> None:
        if self._task is not None:
            await self.flush(STOP_S)
            self._task.cancel()
            self._task, self._is_own = None, False
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(STOP_S):
                    await asyncio.gather(self._background.close(), self._prompt.close())

    async def query(self, sql: str, parameters: reading.Parameters, timeout_s: float) -> Rows:
        """Runs a read-only query. Raises Unavailable, or its subclass TimedOut."""
        return await self.read(reading.query, sql, parameters, timeout_s, timeout_s=timeout_s)

    async def coverage(self, namespace: str) -> Coverage:
        """What the file holds of a namespace, or of all for "". Raises Unavailable.

        Entries that wait for the next write are no gap until it is overdue, so call `flush` first.
        """
        await self.refresh()
        return self.known_coverage(namespace)

    def known_coverage(self, namespace: str = "") -> Coverage:
        """As `coverage`, without reading the file."""
        state, skew_ms = self._replica.state, self._replica.clock.max_skew_ms
        found = spans.coverage(self.contents, state, namespace, skew_ms=skew_ms)
        if self._feed.entries and (self._problem or self._is_overdue):
            found.gaps.append((self._feed.entries[0].span.from_ms, state.time_ms))
        return found

    async def refresh(self) -> Contents:
        return self.note(await self.read(reading.contents))

    def note(self, found: Contents) -> Contents:
        """Records and returns the contents that were just read."""
        if self.contents.file not in ("", found.file):
            log.warning("the archive's file was deleted or replaced; filling a new one")
            if not found.set_aside and self._lost_since_ms is None:
                self._lost_since_ms = max((s.from_ms for s in self.contents.spans), default=0)
        self.contents = found
        if self._lost_since_ms is not None and found.spans:
            oldest_ms = self._replica.state.time_ms - self._replica.config.archive.retention_ms
            if max(span.from_ms for span in found.spans) <= max(self._lost_since_ms, oldest_ms):
                self._lost_since_ms = None
        return found

    async def flush(self, timeout_s: float) -> bool:
        """Waits until the entries that have been applied are written. Returns whether they are."""
        entries, index = self._feed.entries, self._replica.state.index

        def is_written() -> bool:
            return not entries or entries[0].span.to_index > index

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s), self._written:
                while not (is_written() or self._problem):
                    self._wanted.set()
                    await self._written.wait()
        if not is_written():
            self._overdue_index = index
        return is_written()

    async def read(self, function: Callable[..., _T], *arguments: Any, timeout_s: float = 0) -> _T:
        """Calls a function that reads the database. Raises Unavailable."""
        if not self.is_on:
            raise Unavailable("it is turned off")
        if not self._is_own:
            raise Unavailable(self._problem or "it is not open yet")
        try:
            async with asyncio.timeout(timeout_s + ANSWER_S):
                return await self._prompt.call(function, *arguments)
        except TimeoutError:
            raise Unavailable("its processes are busy or do not answer") from None

    async def change(self, function: Callable[..., _T], *arguments: Any) -> _T:
        """Calls a function that writes to the database. Raises Unavailable.

        It gets only spare CPU time until the buffer fills. Otherwise every node would overflow in
        the same burst, and no peer would have the runs.
        """
        is_urgent = self._wanted.is_set() or self._feed.size_bytes > feed.BUFFER_BYTES // 4
        async with self._changing:
            return await (self._prompt if is_urgent else self._background).call(
                function, *arguments
            )

    async def write(self, batch: Batch, file: str) -> str:
        """As `writing.write`."""
        return await self.change(writing.write, batch, self.disk.archive.raft_bytes, file)

    async def write_entries(
        self, entries: Sequence[feed.Entry], file: str = "", scale: int = 1
    ) -> None:
        async for batch in feed.batches(entries, TimeSlice(self._replica.clock), scale):
            file = await self.write(batch, file)

    def mark_position(self) -> None:
        self._feed.mark_position()

    @property
    def _is_overdue(self) -> bool:
        oldest = self._feed.entries[0].span
        return oldest.to_index <= self._overdue_index or self.lag_ms > STALLED_MS

    async def _write_feed(self) -> None:
        while True:
            self._feed.arrived.clear()
            if not self._feed.entries:
                await self._feed.arrived.wait()
            if self._is_own and self._feed.size_bytes < self._scale * BATCH_BYTES:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(WRITE_EVERY_S - self.lag_ms / 1_000):
                        await self._wanted.wait()
            try:
                await self._write_oldest()
                self._problem = ""
            except Unavailable as error:
                if self._problem != str(error):
                    log.warning("cannot write the archive: %s", error)
                self._problem = str(error)
            self._wanted.clear()
            async with self._written:
                self._written.notify_all()
            await asyncio.sleep(RETRY_S if self._problem else 0)

    async def _write_oldest(self) -> None:
        state, entries = self._replica.state, self._feed.entries
        if not self._is_own and self._replica.config.shard_id == HOME and not state.restored:
            await self._prompt.call(removing.leave_other_cluster, state.incarnation)
        self._is_own = True
        scale, began_ms = self._scale, self._replica.clock.elapsed_ms()
        self._scale = 1  # also if this write fails
        sizes = accumulate(entry.size_bytes for entry in islice(entries, ENTRIES_AT_ONCE))
        count = max(1, sum(1 for _ in takewhile(lambda size: size <= scale * BATCH_BYTES, sizes)))
        await self.write_entries(list(islice(entries, count)), scale=scale)
        self._feed.remove(count)
        self._advance()
        if self._progress_ms - began_ms < SLOW_WRITE_MS:
            self._scale = BACKLOG_SCALE

    def _advance(self) -> None:
        """A process that computes is not stuck, even if a busy host gives it little time."""
        self._progress_ms = self._replica.clock.elapsed_ms()

    def _alarms(self) -> Iterator[str]:
        subject = f"the archive of node {self._node_id}"
        idle_ms = self._replica.clock.elapsed_ms() - self._progress_ms
        if self._problem:
            yield f"{subject} cannot be written: {self._problem}"
        elif min(self.lag_ms, idle_ms) > STALLED_MS:
            yield f"{subject} cannot be written: its process or disk does not respond"
        elif self._feed.has_overflowed:
            yield f"{subject} cannot keep up; it needs more CPU or a faster disk"
        if self.damaged:
            yield (
                f"{subject} has a damaged record, so check its disk; if no other node has a copy "
                "to replace it, the alarm lasts until the record expires"
            )
        if self._lost_since_ms is not None:
            yield (
                f"{subject} was deleted, so a new one is filled from the other nodes; "
                "if none has a copy, restart the node to clear this alarm"
            )
        if path := self.contents.set_aside:
            yield (
                f"{subject} was damaged or another cluster's, so a new one is filled from the "
                f"other nodes; delete {path}* to clear this alarm"
            )
