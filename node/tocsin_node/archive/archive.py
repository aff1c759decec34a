"""One shard's use of its node's archive: writes the feed, answers queries and reports problems."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, islice, takewhile
from typing import Any, TypeVar

from tocsin_node.archive import feed, reading, removing, spans, writing
from tocsin_node.archive.database import Database
from tocsin_node.archive.entries import Entry
from tocsin_node.archive.postponed import Part, Postponed, in_name_order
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
from tocsin_node.runtime.tasks import keep_running, spawn

WRITE_EVERY_S = 1.5  # not whole, or the write for one second's jobs would delay those of another
RETRY_S = 2.0
ANSWER_S = 3.0  # for a process to become free, start and answer, besides a query's own time
STOP_S = 2.0  # for each of flushing and ending the processes
STOP_POSTPONED_S = 15.0  # for the postponed runs; a container has 30 s to stop
CATCH_UP_S = 60.0  # the longest that a snapshot waits for the postponed runs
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
        self._postponed = Postponed(replica.clock)
        self._feed = feed.Feed(replica, self._postponed)
        self._unlisted: list[Span] = []  # written to `_unlisted_file`, except for postponed runs
        self._unlisted_file = ""
        folder = replica.config.archive_dir(node_id)
        self._background: Runner = Pool(folder, count=1, niceness=NICENESS, on_work=self._advance)
        self._prompt: Runner = Pool(folder, count=PROMPT_PROCESSES, on_work=self._advance)
        self._tasks: list[asyncio.Task[None]] = []
        self._for_snapshot: asyncio.Task[bool] | None = None
        self._written = asyncio.Condition()
        self._wanted = asyncio.Event()  # somebody waits for the buffered entries
        self._is_own = False  # the file is known to be this cluster's
        self._changing = asyncio.Lock()
        self._overdue_index = 0  # a flush has waited in vain for the entries up to this one
        self._problem = ""
        self._postponed_problem = ""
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
        """How long the oldest unwritten entry has waited, even if its runs are postponed."""
        parts = self._postponed.parts
        waited_ms = self._replica.clock.elapsed_ms() - parts[0].elapsed_ms if parts else 0
        return max(waited_ms, self._feed_lag_ms)

    @property
    def unwritten(self) -> Span | None:
        """The oldest entry that waits to be written."""
        buffered = self._feed.entries[0].span if self._feed.entries else None
        found = filter(None, (buffered, self._postponed.oldest))
        return min(found, key=lambda span: span.from_index, default=None)

    @property
    def has_postponed_runs(self) -> bool:
        return bool(self._postponed.parts)

    @property
    def is_failing(self) -> bool:
        return bool(self._problem or self._postponed_problem)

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
        self._tasks = [
            keep_running(self._write_feed, "writing the archive"),
            keep_running(self._write_postponed, "writing the archive's postponed runs"),
        ]

    async def stop(self) -> None:
        if self._tasks:
            await self.flush_all(STOP_POSTPONED_S if self.has_postponed_runs else STOP_S)
            for task in filter(None, (*self._tasks, self._for_snapshot)):
                task.cancel()
            self._tasks, self._is_own = [], False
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
        if not self._postponed.is_in_memory:
            found.gaps.append((self._postponed.parts[0].span.from_ms, state.time_ms))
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
        """Waits until the entries that have been applied are written. Returns whether they are.

        It does not wait for postponed runs, which are all in memory.
        """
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

    async def flush_all(self, timeout_s: float) -> bool:
        """As `flush`, but also ends the wait of the postponed runs, and waits for them."""
        index, clock = self._replica.state.index, self._replica.clock
        end_ms = clock.elapsed_ms() + timeout_s * 1_000
        self._postponed.end_wait()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s), self._written:
                while self._postponed.has_up_to(index) and not self.is_failing:
                    await self._written.wait()
        if self._postponed.has_up_to(index):
            return False
        return await self.flush((end_ms - clock.elapsed_ms()) / 1_000)

    def before_snapshot(self) -> asyncio.Future[bool] | None:
        """What a snapshot of the current state must wait for, because a restart begins after it."""
        if not (self.has_postponed_runs or self._unlisted):
            return None
        self._for_snapshot = spawn(self.flush_all(CATCH_UP_S), "writing the postponed runs")
        return self._for_snapshot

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
        is_filling = self._feed.size_bytes + self._postponed.size_bytes > feed.BUFFER_BYTES // 4
        is_urgent = self._wanted.is_set() or self._postponed.is_wanted or is_filling
        async with self._changing:
            return await (self._prompt if is_urgent else self._background).call(
                function, *arguments
            )

    async def write(self, batch: Batch, file: str) -> str:
        """As `writing.write`."""
        return await self.change(writing.write, batch, self.disk.archive.raft_bytes, file)

    async def write_entries(self, entries: Sequence[Entry], file: str = "", scale: int = 1) -> None:
        listed = spans.merged(entry.span for entry in entries)
        await self._write_batches(entries, listed, file, scale)

    def mark_position(self) -> None:
        if not self._feed.entries:
            self._feed.mark_position()

    @property
    def _feed_lag_ms(self) -> int:
        entries = self._feed.entries
        return self._replica.clock.elapsed_ms() - entries[0].elapsed_ms if entries else 0

    @property
    def _is_overdue(self) -> bool:
        oldest = self._feed.entries[0].span
        return oldest.to_index <= self._overdue_index or self._feed_lag_ms > STALLED_MS

    async def _write_feed(self) -> None:
        while True:
            self._feed.arrived.clear()
            if not self._feed.entries:
                await self._feed.arrived.wait()
            if self._is_own and self._feed.size_bytes < self._scale * BATCH_BYTES:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(WRITE_EVERY_S - self._feed_lag_ms / 1_000):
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
        oldest = list(islice(entries, count))
        if self.has_postponed_runs or self._unlisted:
            await self._write_around_postponed(oldest, scale)
        else:
            await self.write_entries(oldest, scale=scale)
        self._feed.remove(count)
        self._advance()
        if self._progress_ms - began_ms < SLOW_WRITE_MS:
            self._scale = BACKLOG_SCALE

    async def _write_around_postponed(self, entries: Sequence[Entry], scale: int) -> None:
        """Writes the entries' records, but lists only the spans before the first postponed run."""
        file = await self._write_batches(entries, [], "", scale)
        if self._unlisted and file != self._unlisted_file:
            self._unlisted = []
            self._postponed.end_wait()  # Otherwise the new file would show its gap only later.
        self._unlisted = spans.merged([*self._unlisted, *(entry.span for entry in entries)])
        self._unlisted_file = file
        limit = self._postponed.oldest
        await self.write(Batch(spans=list(spans.before(self._unlisted, limit))), file)
        if limit is None:
            self._unlisted = []

    async def _write_postponed(self) -> None:
        while True:
            parts = await self._postponed.next_round()
            try:
                # Their entries go first, so that the feed notices if the file is replaced later.
                if await self.flush(CATCH_UP_S):
                    await self._write_round(parts)
                self._postponed_problem = ""
            except Unavailable as error:
                if self._postponed_problem != str(error):
                    log.warning("cannot write the archive: %s", error)
                self._postponed_problem = str(error)
            async with self._written:
                self._written.notify_all()
            await asyncio.sleep(RETRY_S if self.is_failing else 0)

    async def _write_round(self, parts: Sequence[Part]) -> None:
        contents = await self.change(reading.contents)  # `read` gives up too soon on a busy host.
        time_slice = TimeSlice(self._replica.clock)
        # After a restart, the log replays entries that the file has.
        lacking = (part for part in parts if any(spans.lacking(part.span, contents.spans)))
        runs = await in_name_order(lacking, time_slice)
        entry = Entry(parts[0].span, parts[0].source, runs, ())
        await self._write_batches([entry], [], contents.file, self._scale)
        # The runs that were released before they were sorted may still be in the feed.
        if await self.flush(CATCH_UP_S):
            await self._postponed.remove(len(parts), time_slice)
            self._feed.mark_position()  # The feed's next write lists the spans.

    async def _write_batches(
        self, entries: Sequence[Entry], listed: list[Span], file: str, scale: int
    ) -> str:
        async for batch in feed.batches(entries, listed, TimeSlice(self._replica.clock), scale):
            file = await self.write(batch, file)
        return file

    def _advance(self) -> None:
        """A process that computes is not stuck, even if a busy host gives it little time."""
        self._progress_ms = self._replica.clock.elapsed_ms()

    def _alarms(self) -> Iterator[str]:
        subject = f"the archive of node {self._node_id}"
        idle_ms = self._replica.clock.elapsed_ms() - self._progress_ms
        if self.is_failing:
            yield f"{subject} cannot be written: {self._problem or self._postponed_problem}"
        elif min(self._feed_lag_ms, idle_ms) > STALLED_MS:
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
