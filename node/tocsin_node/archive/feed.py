"""Buffers what applied entries ended and defined, and encodes it in batches.

The buffer holds the state's own immutable records, so it takes memory only for evicted ones.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from tocsin_node.archive.entries import Entry, estimated_bytes
from tocsin_node.archive.postponed import Postponed
from tocsin_node.archive.records import BATCH_BYTES, Batch, Definition, RunGroup, Source, Span
from tocsin_node.core import schemas
from tocsin_node.core.access import Offboarding
from tocsin_node.core.model import Job, Run, namespace_of
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.pipelines.handovers import without_copy
from tocsin_node.core.store.state import Edit, State
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import STEPS_PER_CHECK, TimeSlice

BUFFER_BYTES = 128 * 1024**2  # a full buffer takes nothing until it is empty, which leaves one gap

_encode = msgspec.msgpack.Encoder().encode


class Feed:
    def __init__(self, replica: Replica, postponed: Postponed) -> None:
        self.entries: deque[Entry] = deque()
        self.size_bytes = 0
        self.has_overflowed = False
        self.arrived = asyncio.Event()
        self.newest: Span | None = None  # of the last applied entry, even if that did not fit
        self._replica = replica
        self._postponed = postponed
        self._counted_bytes = 0  # against `BUFFER_BYTES`

    def on_changes(self, changes: Changes) -> None:
        state = changes.state
        if state.schema < schemas.ARCHIVE or not state.incarnation:
            return
        if self._replica.engine.cluster_incarnation not in ("", state.incarnation):
            return  # This is a backup's state, and the restored cluster has not begun.
        last, shard = self.newest, self._replica.config.shard_id
        if changes.is_resync:
            start = state.index, state.time_ms
        elif last is not None and last.incarnation == state.incarnation:
            start = last.to_index, last.to_ms
        else:
            start = 0, state.time_ms if state.jobs or state.restored else 0
        span = Span(shard, state.incarnation, start[0], state.index, start[1], state.time_ms)
        self.newest = span
        self.has_overflowed |= self._counted_bytes >= BUFFER_BYTES
        if self.has_overflowed:
            self._postponed.lose_track()
        elif changes.is_resync:
            self._postponed.lose_track()
            self._append(self._entry(span, (), ()))
        else:
            for entry in self._postponed.divide(self._entry(span, state.ended, state.edits), state):
                self._append(entry)

    def remove(self, count: int) -> None:
        """Forgets the oldest entries, which have been written."""
        for _ in range(count):
            entry = self.entries.popleft()
            self.size_bytes -= entry.size_bytes
            if not entry.was_postponed:
                self._counted_bytes -= entry.size_bytes
        if self.has_overflowed and not self.entries:
            self.has_overflowed = False
            self.mark_position()

    def mark_position(self) -> None:
        """Adds an empty span, which shows where a gap ends even if no further entry comes."""
        if not self.has_overflowed and (newest := self.newest) is not None:
            span = replace(newest, from_index=newest.to_index, from_ms=newest.to_ms)
            self._append(self._entry(span, (), ()))

    def _entry(self, span: Span, runs: Sequence[Run], edits: Sequence[Edit]) -> Entry:
        size = estimated_bytes(runs, edits)
        state, now_ms = self._replica.state, self._replica.clock.elapsed_ms()
        source, marks = source_of(state, span.shard), _marks(state, runs, edits)
        children = (run for run in runs if run.origin.child) if marks else ()
        earlier = {run.name for run in children if offboarding.is_earlier(state, run)}
        return Entry(span, source, runs, edits, marks, size, now_ms, earlier)

    def _append(self, entry: Entry) -> None:
        self.entries.append(entry)
        self.size_bytes += entry.size_bytes
        if not entry.was_postponed:
            self._counted_bytes += entry.size_bytes
        self.arrived.set()


def source_of(state: State, shard: int) -> Source:
    return Source(shard, state.restored.time_ms if state.restored else 0)


def _marks(state: State, runs: Sequence[Run], edits: Sequence[Edit]) -> dict[str, Offboarding]:
    if not (marks := state.access.offboarded):
        return {}
    jobs = [run.job for run in runs] + [job.name for edit in edits for job in edit.jobs]
    return {name: marks[name] for name in map(namespace_of, jobs) if name in marks}


async def batches(
    entries: Sequence[Entry], spans: list[Span], time_slice: TimeSlice, scale: int
) -> AsyncIterator[Batch]:
    """Encodes the records in batches of `scale` times the usual size. The last has the spans."""
    batch, size = Batch(), 0
    for entry in entries:
        for part in _parts(entry):
            if size >= scale * BATCH_BYTES:
                yield batch
                batch, size = Batch(), 0
            if isinstance(part, Definition):
                batch.definitions.append(part)
                size += len(part.record)
            else:
                if not batch.runs or batch.runs[-1].source != entry.source:
                    batch.runs.append(RunGroup(entry.source, []))
                batch.runs[-1].records.extend(records := _records(part))
                batch.runs[-1].owners_ms.extend(_run_owners_ms(entry, part))
                size += sum(map(len, records))
            if time_slice.expired():
                await time_slice.pause()
    batch.spans = spans
    yield batch


def _parts(entry: Entry) -> Iterator[Definition | Sequence[Run]]:
    for jobs, before, actor in entry.edits:
        if before is not None:  # It may be older than the archive, or lie in a gap.
            yield _definition(entry, replace(entry.source, is_imported=True), before)
        author = (actor.principal, actor.action) if actor else ()
        yield from (_definition(entry, entry.source, job, *author) for job in jobs)
    for start in range(0, len(entry.runs), STEPS_PER_CHECK):
        yield entry.runs[start : start + STEPS_PER_CHECK]


def _definition(entry: Entry, source: Source, job: Job, *author: str) -> Definition:
    return Definition(source, _encode(job), job.update_time_ms, _owner_ms(entry, job.name), *author)


def _run_owners_ms(entry: Entry, runs: Sequence[Run]) -> list[int]:
    if not entry.marks:
        return [0] * len(runs)
    return [_run_owner_ms(entry, run) for run in runs]


def _run_owner_ms(entry: Entry, run: Run) -> int:
    if run.name in entry.earlier and (mark := entry.marks.get(namespace_of(run.job))):
        return mark.earlier_ms
    return _owner_ms(entry, run.job)


def _owner_ms(entry: Entry, job: str) -> int:
    return mark.time_ms if entry.marks and (mark := entry.marks.get(namespace_of(job))) else 0


def _records(runs: Sequence[Run]) -> list[bytes]:
    """A follower's copy of its upstream run is left out, so that it ends with `run_retention`."""
    return [_encode(without_copy(run) if run.origin.handover else run) for run in runs]
