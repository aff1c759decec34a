"""Keeps the runs that end during a backlog out of the feed, and decides when they are due.

A run is postponed only while the state has that very record. Once an entry evicts or changes it,
it returns to the feed. A reader that combines memory with the archive therefore misses nothing.
"""

import asyncio
import contextlib
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from heapq import merge
from itertools import chain, islice
from operator import attrgetter

from tocsin_node.archive.backlog import Backlog
from tocsin_node.archive.entries import Entry, estimated_bytes
from tocsin_node.archive.records import Source, Span
from tocsin_node.core.model import Run, namespace_of
from tocsin_node.core.movement import Step
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import ElapsedClock, TimeSlice

WAIT_MS_MAX = 240_000  # Doctor and the released alert warn of an archive that is 300 s behind.
WAIT_BYTES_MAX = 384 * 1024**2  # by the feed's estimate, which is about 500,000 small runs
ROUND_BYTES = 128 * 1024**2  # sorted and written together
SORTED_AT_ONCE = 2_000

_MOVE_IS_OVER = Step.PURGED, Step.ABORTED, Step.ENDED
_name_of = attrgetter("name")


@dataclass(eq=False, slots=True)
class Part:
    """The postponed runs of one entry, by name."""

    span: Span
    source: Source
    runs: dict[str, Run]
    size_bytes: int  # it includes the runs that have returned to the feed
    elapsed_ms: int


class Postponed:
    def __init__(self, clock: ElapsedClock) -> None:
        self.parts: deque[Part] = deque()
        self.size_bytes = 0
        self._clock = clock
        self._backlog = Backlog()
        self._part_of: dict[str, Part] = {}
        self._due_index = 0  # the entries up to this one wait no longer
        self._untracked_index = 0  # memory may lack the runs of the entries up to this one
        self._changed = asyncio.Event()  # the oldest part may be due earlier

    @property
    def oldest(self) -> Span | None:
        return self.parts[0].span if self.parts else None

    @property
    def is_in_memory(self) -> bool:
        """Whether the state is known to have every postponed run."""
        return not self.has_up_to(self._untracked_index)

    @property
    def is_wanted(self) -> bool:
        """Whether runs are left whose wait `end_wait` has ended."""
        return self.has_up_to(self._due_index)

    def has_up_to(self, index: int) -> bool:
        return bool(self.parts) and self.parts[0].span.to_index <= index

    def divide(self, entry: Entry, state: State) -> list[Entry]:
        """Returns what the feed must write after an entry, which is all of it on a calm node."""
        self._backlog.note(state, entry.elapsed_ms)
        released = self._release(entry, state) if self.parts else []
        if _is_moving(state):
            self.end_wait()  # The target shard cannot see which runs this one has postponed.
        elif entry.elapsed_ms < self._backlog.until_ms and self.size_bytes < WAIT_BYTES_MAX:
            entry = self._postpone(entry, state)
        return [entry, *released]

    def end_wait(self) -> None:
        """Makes the runs that have been postponed so far due."""
        if self.parts:
            self._due_index = self.parts[-1].span.to_index
            self._changed.set()

    def lose_track(self) -> None:
        """Call it when the state has changed without a call of `divide`."""
        self.end_wait()
        self._untracked_index = self._due_index

    async def next_round(self) -> list[Part]:
        """Waits until the oldest part is due. Returns it, and those to write with it."""
        while (wait_s := self._wait_s()) != 0:
            self._changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._changed.wait()
        found, size = [], 0
        for part in self.parts:
            if size >= ROUND_BYTES or part.source != self.parts[0].source:
                break
            found.append(part)
            size += part.size_bytes
        return found

    async def remove(self, count: int, time_slice: TimeSlice) -> None:
        """Forgets the oldest parts, which have been written. They leave `parts` all at once."""
        for part in list(islice(self.parts, count)):
            for name in part.runs:
                del self._part_of[name]
            part.runs.clear()
            await time_slice.pause_if_expired()
        for _ in range(count):
            self.size_bytes -= self.parts.popleft().size_bytes
        if not self.parts:
            self._part_of.clear()  # This frees the dict's table.

    def _wait_s(self) -> float | None:
        if not self.parts:
            return None
        if self.size_bytes >= WAIT_BYTES_MAX or self.is_wanted:
            return 0
        due_ms = min(self._backlog.until_ms, self.parts[0].elapsed_ms + WAIT_MS_MAX)
        return max(0, due_ms - self._clock.elapsed_ms()) / 1_000

    def _postpone(self, entry: Entry, state: State) -> Entry:
        """Takes the runs that can wait, and returns the entry without them."""
        stored = state.changed_runs
        runs = {run.name: run for run in entry.runs if stored.get(run.name) is run}
        if entry.marks:  # A round has no marks, since they can differ between its entries.
            runs = {
                name: run for name, run in runs.items() if namespace_of(name) not in entry.marks
            }
        if not runs:
            return entry
        others = [run for run in entry.runs if runs.get(run.name) is not run]
        left = entry._replace(runs=others, size_bytes=estimated_bytes(others, entry.edits))
        size = entry.size_bytes - left.size_bytes
        part = Part(entry.span, entry.source, runs, size, entry.elapsed_ms)
        self.parts.append(part)
        self._part_of.update(dict.fromkeys(runs, part))
        self.size_bytes += size
        if len(self.parts) == 1 or self.size_bytes >= WAIT_BYTES_MAX:
            self._changed.set()
        return left

    def _release(self, entry: Entry, state: State) -> list[Entry]:
        """Gives up the runs that an entry has evicted or changed."""
        by_source: dict[Source, list[Run]] = defaultdict(list)
        for name in filter(self._part_of.__contains__, chain(state.changed_runs, state.altered)):
            part = self._part_of.pop(name)
            by_source[part.source].append(part.runs.pop(name))
        released = []
        for source, runs in by_source.items():
            size = estimated_bytes(runs)
            released.append(
                Entry(entry.span, source, runs, (), {}, size, entry.elapsed_ms, was_postponed=True)
            )
        return released


def _is_moving(state: State) -> bool:
    departure = state.moves.departure
    return departure is not None and departure.step not in _MOVE_IS_OVER


async def in_name_order(parts: Iterable[Part], time_slice: TimeSlice) -> Sequence[Run]:
    """By name, neighbours share the pages of most of the file's indexes."""
    runs: list[Run] = []
    for part in parts:
        runs += part.runs.values()
        await time_slice.pause_if_expired()
    pieces = [sorted(piece, key=_name_of) async for piece in time_slice.parts(runs, SORTED_AT_ONCE)]
    ordered: list[Run] = []
    async for piece in time_slice.parts(merge(*pieces, key=_name_of)):
        ordered += piece
    return ordered
