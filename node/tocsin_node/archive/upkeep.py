"""Fills the archive's gaps from peers and from memory, and applies deletions and limits."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from itertools import batched, islice, product
from typing import Protocol

from msgspec.structs import replace

from tocsin_node.archive import feed, removing, spans, writing
from tocsin_node.archive.archive import Archive
from tocsin_node.archive.database import KEPT, SWEPT, UNDECIDED
from tocsin_node.archive.entries import Entry
from tocsin_node.archive.records import Batch, Contents, Cursor, Damage, Page, Span, Unavailable
from tocsin_node.core.access import Offboarding
from tocsin_node.core.command import KeepLostJob
from tocsin_node.core.model import namespace_of
from tocsin_node.core.rules.recovery import lost_jobs
from tocsin_node.core.sharding import HOME
from tocsin_node.core.store.removed import Removed
from tocsin_node.core.store.state import Edit
from tocsin_node.raft.errors import RaftError
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.runtime.tasks import keep_running

PAUSE_S = 2.0
ASK_EVERY_MS = 30_000
COMPARE_EVERY_MS = 3_600_000
COMPACT_EVERY_MS = 30_000
SHARD_SKEW_MS = 60_000  # the cluster times of two shards differ by less
RUNS_AT_ONCE = 2_000
RECORDED_AT_ONCE = 500  # lost jobs in one proposal
LOST = -1  # the fate of a job that a restore has lost, until the leader has recorded it

log = logging.getLogger("tocsin_node.archive")


class Members(Protocol):
    """The archives of the other nodes. Calls raise Unavailable."""

    def reachable(self) -> list[str]: ...

    async def contents(self, member: str) -> Contents: ...

    async def page(self, member: str, cursor: Cursor) -> Page: ...


class Upkeep:
    def __init__(self, replica: Replica, archive: Archive, members: Members) -> None:
        self._replica, self._archive, self._members = replica, archive, members
        self._shard = replica.config.shard_id
        # The elapsed times at which these are next due.
        self._ask_ms = self._compare_ms = self._compact_ms = 0
        self._offboarded: dict[str, Offboarding] = {}  # the marks that have been applied
        self._removed: object = None  # identifies the contents of `state.removed` that were applied
        self._imports_again = False
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        # Separately, so that the limits also hold during a long refill.
        self._tasks = [
            keep_running(lambda: self._repeat(self._fill), "refilling the archive"),
            keep_running(lambda: self._repeat(self._trim), "trimming the archive"),
        ]

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        while True:
            await asyncio.sleep(PAUSE_S)
            with contextlib.suppress(Unavailable):  # The feed's writes report a lasting problem.
                await step()

    async def _trim(self) -> None:
        archive, disk = self._archive, self._archive.disk
        contents, has_work = await archive.read(removing.survey, *self._limits())
        archive.note(contents)
        if has_work:
            await self._sweep(UNDECIDED)
        await self._apply_deletions()
        while has_work and await archive.change(removing.trim, *self._limits()):
            if disk.archive.limit_bytes < self._replica.config.archive.size_bytes:
                await archive.change(removing.compact)  # A low disk needs the space at once.
        marks, done = self._replica.state.access.offboarded, self._offboarded
        if marks != done and await archive.flush(PAUSE_S):
            marks, skew_ms = dict(marks), self._replica.clock.max_skew_ms
            async for part in TimeSlice(self._replica.clock).parts(marks.items()):
                for name, mark in part:
                    is_due, time_ms = done.get(name) != mark, mark.time_ms
                    while is_due:
                        is_due = await archive.change(removing.offboard, name, time_ms, skew_ms)
            done.clear()
            done.update(marks)
        if (now_ms := self._replica.clock.elapsed_ms()) >= self._compact_ms:
            self._compact_ms = now_ms + COMPACT_EVERY_MS
            await archive.change(removing.compact)

    async def _fill(self) -> None:
        now_ms = self._replica.clock.elapsed_ms()
        if self._newest(self._archive.contents) is None:
            self._archive.mark_position()  # The file is new, and the log may be idle.
            return
        for damage, due_ms in list(self._archive.damaged.items()):
            if now_ms >= due_ms:
                self._archive.damaged[damage] = now_ms + ASK_EVERY_MS
                await self._repair(damage)
        if await self._import() or now_ms >= self._ask_ms:
            self._ask_ms = now_ms + ASK_EVERY_MS
            for member in self._members.reachable():
                try:
                    await self._refill(member)
                except Unavailable as error:
                    log.debug("cannot refill the archive from %s: %s", member, error)
        if now_ms >= self._compare_ms and await self._archive.flush(PAUSE_S):
            await self._end_missing_jobs()
            self._compare_ms, self._offboarded, self._removed = now_ms + COMPARE_EVERY_MS, {}, None

    async def _apply_deletions(self) -> None:
        """Keeps or removes the history of each deleted job, as the replicated state decides."""
        archive, state = self._archive, self._replica.state
        removed = state.removed
        # A namespace can arrive before its earlier shard has applied a deletion to the file.
        seen = removed, removed.change_count, state.sharding.put_count
        if seen == self._removed or not await archive.flush(PAUSE_S):
            return
        self._removed = seen
        try:
            records = removed.rows(list(removed.by_namespace))
            while part := list(islice(records, removing.STEP_ROWS)):
                # The file may have a job's runs without its deletion, and must know it to erase it.
                kept = [each for each in part if not (each.name.endswith("/") or each.is_erased)]
                await archive.change(removing.keep, kept)
                for erasure in (each for each in part if each.name.endswith("/")):
                    while await archive.change(removing.erase, erasure):
                        pass
            await self._sweep(KEPT)
        except Unavailable:
            self._removed = None
            raise

    async def _sweep(self, status: int) -> None:
        archive, after = self._archive, Removed("", 0, -1)
        while jobs := await archive.change(removing.gone_jobs, status, after):
            fates: dict[int, list[Removed]] = {UNDECIDED: [], SWEPT: [], KEPT: [], LOST: []}
            lost = await self._lost_among(jobs)
            async for part in TimeSlice(self._replica.clock).parts(jobs):
                for job in part:
                    fates[self._fate(job, is_lost=job in lost)].append(job)
            if status == KEPT and fates[LOST]:  # Each pass looks only at the undecided jobs.
                await archive.change(removing.reopen, fates[LOST])
            await self._record(fates[LOST])
            if status != KEPT and fates[KEPT]:
                await archive.change(removing.keep, fates[KEPT])
            after, left = jobs[-1], fates[SWEPT]
            while left:
                left = await archive.change(removing.sweep, left)

    async def _lost_among(self, jobs: list[Removed]) -> set[Removed]:
        """The jobs that are newer than the backup from which the cluster was restored."""
        if self._replica.state.restored is None:
            return set()
        lifetimes = await self._archive.change(removing.lifetimes, jobs)
        state = self._replica.state
        return {
            job
            for job, (create_ms, last_change_ms) in zip(jobs, lifetimes, strict=True)
            if lost_jobs.is_lost(state, create_ms=create_ms, last_change_ms=last_change_ms)
        }

    async def _record(self, lost: list[Removed]) -> None:
        """Only the leader can. After a failure, the next pass finds the same jobs."""
        replica = self._replica
        is_possible = replica.state.schema >= KeepLostJob.schema and replica.state.removed.has_room
        if not (lost and is_possible and replica.engine.is_serving):
            return
        with contextlib.suppress(RaftError):
            for part in batched(lost, RECORDED_AT_ONCE, strict=False):
                await replica.execute_many([KeepLostJob(job.name, job.uid) for job in part])

    def _fate(self, gone: Removed, *, is_lost: bool) -> int:
        """Only the owner decides, once it has applied the deletion. The file can be ahead of it."""
        state = self._replica.state
        if not state.sharding.owns(namespace_of(gone.name)) or state.time_ms < gone.time_ms:
            return UNDECIDED
        if (job := state.job(gone.name)) is not None and job.uid == gone.uid:
            return UNDECIDED  # This is so until the deletion is applied, or if a restore undid it.
        if is_lost and not lost_jobs.is_decided(state, gone.name, gone.uid):
            return LOST
        return KEPT if state.removed.keeps(gone.name, gone.uid) else SWEPT

    def _limits(self) -> tuple[int, int]:
        return self._oldest_ms(), self._archive.disk.archive.limit_bytes

    def _oldest_ms(self) -> int:
        """The age limit. Without a leader it stands still, since this host's clock may be wrong."""
        replica = self._replica
        now_ms = replica.clock.now_ms() if replica.engine.leader_id else replica.state.time_ms
        return now_ms - replica.config.archive.retention_ms

    def _newest(self, contents: Contents) -> Span | None:
        own = self._shard, self._replica.state.incarnation
        return next((span for span in reversed(contents.spans) if span.log == own), None)

    async def _import(self) -> bool:
        """Writes what memory holds from a new gap, before that is evicted. True if there is one."""
        contents, state = self._archive.contents, self._replica.state
        own = (span for span in contents.spans if span.log == (self._shard, state.incarnation))
        new = [
            span for span in own if span.from_ms and (self._imports_again or not span.is_imported)
        ]
        if not new or state.index < new[-1].from_index:
            return False
        # A restore can bring back a deleted job, whose runs were swept.
        from_ms = spans.previous_end_ms(new[0], contents.spans) if new[0].from_index else 0
        to_ms = new[-1].from_ms
        source = replace(feed.source_of(state, self._shard), is_imported=True)
        time_slice, runs = TimeSlice(self._replica.clock), []
        async for part in time_slice.parts(list(state.runs.values()), RUNS_AT_ONCE):
            runs += [run for run in part if from_ms <= (run.stage.end_time_ms or -1) <= to_ms]
        entries = [Entry(replace(span, is_imported=True), source, (), ()) for span in new]
        await time_slice.pause()
        jobs, marks = list(state.jobs.values()), dict(state.access.offboarded)
        entries[0] = entries[0]._replace(runs=runs, edits=[Edit(jobs)], marks=marks)
        log.info("the archive is new or has a gap; adding %d runs from memory", len(runs))
        await self._end_missing_jobs()
        await self._archive.write_entries(entries, contents.file)
        await self._archive.refresh()
        self._compare_ms, self._imports_again = 0, False
        return True

    async def _refill(self, member: str) -> None:
        theirs = await self._members.contents(member)
        own = await self._archive.refresh()
        if (newest := self._newest(own)) is None:
            return
        for span in theirs.spans:
            is_removed = self._replica.state.sharding.shard(span.shard) is None
            if self._shard != (HOME if is_removed else span.shard):
                continue
            for part in spans.lacking(span, own.spans):
                if part.log == newest.log and part.from_index >= newest.to_index:
                    continue  # The feed will bring these entries.
                if part.to_ms <= self._oldest_ms():
                    continue
                from_ms = part.from_ms
                if part.from_index == span.from_index:  # also take what the peer imported
                    from_ms = spans.previous_end_ms(span, theirs.spans)
                start = Cursor(part.shard, from_ms, part.to_ms, file=theirs.file)
                await self._copy(member, start, part, own.file)
                # Edits from before a restore may have been undone, which only memory shows.
                self._imports_again |= part.log != newest.log

    async def _copy(self, member: str, cursor: Cursor | None, span: Span, file: str) -> None:
        self._compare_ms = 0
        while cursor is not None:
            page = await self._members.page(member, cursor)
            if (cursor := page.following) is None:
                page.batch.spans = [span]
            await self._archive.write(page.batch, file)
        log.info("refilled the archive from %s, up to entry %d", member, span.to_index)

    async def _repair(self, damage: Damage) -> None:
        archive, time_ms = self._archive, damage.time_ms
        shards = await archive.change(writing.repair, damage, Batch())
        for member, shard in product(self._members.reachable(), shards):
            with contextlib.suppress(Unavailable):
                file = (await self._members.contents(member)).file
                cursor: Cursor | None
                cursor = Cursor(shard, time_ms, time_ms, damage.table == "runs", file=file)
                while cursor is not None and shards:
                    page = await self._members.page(member, cursor)
                    shards = await archive.change(writing.repair, damage, page.batch)
                    cursor = page.following
        if not shards:
            del archive.damaged[damage]
            self._compare_ms = 0

    async def _end_missing_jobs(self) -> None:
        """Finds the jobs that were deleted within a gap, or lost in a restore."""
        archive, after = self._archive, ""
        while rows := await archive.change(removing.current_jobs, after):
            parts = TimeSlice(self._replica.clock).parts(rows)
            missing = [row[:2] async for part in parts for row in part if self._is_missing(*row)]
            if missing and (newest := self._newest(archive.contents)):
                await archive.change(removing.end_jobs, missing, newest.from_ms or newest.to_ms)
            after = rows[-1][0]

    def _is_missing(self, name: str, uid: int, shard: int, time_ms: int) -> bool:
        state = self._replica.state
        if (job := state.job(name)) is not None and job.uid == uid:
            return False
        # The file can be ahead of this replica, and a namespace that has moved is not deleted.
        is_applied = time_ms + (0 if shard == self._shard else SHARD_SKEW_MS) < state.time_ms
        return is_applied and state.sharding.owns(namespace_of(name))
