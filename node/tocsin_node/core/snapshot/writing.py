"""Copies the state in steps, and encodes the copy in chunks."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, TypeVar

import msgspec

from tocsin_node.core.command import SCHEMA
from tocsin_node.core.compat import trimmed
from tocsin_node.core.model import (
    Job,
    JobSpec,
    Request,
    Run,
)
from tocsin_node.core.snapshot.layout import (
    SNAPSHOT_VERSION,
    _Head,
    _Jobs,
    _Requests,
    _Runs,
)
from tocsin_node.core.snapshot.tables import (
    TABLES,
)
from tocsin_node.core.store.state import State

CHUNK_BYTES = 1024 * 1024  # a larger chunk is split in two, unless it holds a single row
CHUNK_ROWS = 500  # the most rows in one chunk; typically 100 KB, and 0.2 ms to encode
BLOCK_ROWS = 20 * CHUNK_ROWS  # rows copied in one step
# About how many object references one call of `Captured.copy_on` copies. Each takes 10 to 20 ns, or
# 1 us on a CPU cache miss.
COPIED_AT_ONCE = 10_000

_T = TypeVar("_T")


class Encoder:
    """Turns the rows of a section into chunks."""

    def __init__(self, schema: int) -> None:
        self._schema = schema

    def section(self, name: str, rows: list[Any]) -> Iterator[bytes]:
        """Encodes up to `CHUNK_ROWS` rows of a section, for a move rather than a whole snapshot.

        Rows of jobs are preceded by the definitions that they use.
        """
        if name == "jobs":
            templates = _Templates()
            yield from self._encode_all("templates", templates.add(rows))
            yield from self._encode_rows(name, rows, templates.columns_of)
        elif name == "runs":
            yield from self._encode_rows(name, rows, _runs_of)
        elif name == "requests":
            yield from self._encode_rows(name, rows, _requests_of)
        else:
            yield from self._encode_rows(name, rows)

    def _encode(self, value: object) -> bytes:
        """Encodes in the cluster's schema, so that older members compute the same state digest."""
        schema = self._schema
        return msgspec.msgpack.encode(trimmed(value, schema) if schema < SCHEMA else value)

    def _encode_all(self, name: str, rows: Iterable[object]) -> Iterator[bytes]:
        remaining = iter(rows)
        while piece := list(islice(remaining, CHUNK_ROWS)):
            yield from self._encode_rows(name, piece)

    def _encode_rows(
        self,
        name: str,
        rows: Sequence[_T],
        form: Callable[[Sequence[_T]], object] = lambda rows: rows,
    ) -> Iterator[bytes]:
        chunk = self._encode((name, form(rows)))
        if len(chunk) <= CHUNK_BYTES or len(rows) == 1:
            yield chunk
            return
        middle = len(rows) // 2
        yield from self._encode_rows(name, rows[:middle], form)
        yield from self._encode_rows(name, rows[middle:], form)


class Captured(Encoder):
    """A frozen copy of the state, which can be encoded while the state keeps changing.

    The copy is shallow: records are immutable, and ledgers are copied on write. It is made in
    steps, and the state must not change until `copy_on` returns False. `chunks` can be called once,
    from any thread.

    Args:
        on_copied: called with each list of copied records. The node uses it to hide these large
            lists from the garbage collector.
    """

    def __init__(
        self, state: State, on_copied: Callable[[list[Any]], None] = lambda references: None
    ) -> None:
        super().__init__(state.schema)
        state.captures += 1
        self.index = state.index
        self._head = _Head(
            SNAPSHOT_VERSION,
            state.index,
            state.term,
            state.time_ms,
            state.limits,
            state.requests.floor_ms,
            state.schema,
            state.incarnation,
            state.restored,
            state.base,
            state.tzdata,
            state.outages,
        )
        self._zone_rules = _Rows(state.zone_rules, state.zone_rules.values())
        self._zones = _Rows(state.zones, state.zones.values())
        self._calendars = _Rows(state.calendars.values())
        self._calendar_versions = _Rows(state.calendar_versions, state.calendar_versions.values())
        self._jobs = _Rows(state.jobs.values(), state.ledger.of_all_jobs())
        self._versions = _Rows(state.versions, state.versions.each())
        self._runs = _Rows(state.runs.values())
        self._requests = _Rows(state.requests, state.requests.values())
        self._tables = {table.name: _Rows(table.rows(state)) for table in TABLES}
        all_rows = [rows for rows in vars(self).values() if isinstance(rows, _Rows)]
        all_rows += self._tables.values()
        self._copying = chain.from_iterable(rows.copy(on_copied) for rows in all_rows)

    def copy_on(self) -> bool:
        """Copies for about a millisecond. Returns False once everything is copied."""
        copied = 0
        for count in self._copying:
            copied += count
            if copied >= COPIED_AT_ONCE:
                return True
        return False

    def chunks(self) -> Iterator[bytes]:
        """Yields the state in chunks of bounded size, for `restore_chunks`.

        Dicts are written in insertion order, which depends only on the log. Nothing is sorted, so
        no step holds the interpreter lock for longer than it takes to encode one chunk.
        """
        yield self._encode(self._head)
        rules = ((*named, data) for named, data in self._zone_rules.all())
        yield from self._encode_all("zone_rules", rules)
        yield from self._encode_all("zones", self._zones.all())
        yield from self._encode_all("calendars", self._calendars.singles())
        versions = ((*key, spec) for key, spec in self._calendar_versions.all())
        yield from self._encode_all("calendar_versions", versions)
        past = ((*key, version.spec) for key, version in self._versions.all())
        yield from self._encode_all("versions", past)  # before the ledgers that refer to them
        templates = _Templates()
        for jobs, kept in self._jobs.pieces():
            yield from self._encode_all(
                "templates", templates.add(jobs)
            )  # Templates must precede the jobs that use them.
            yield from self._encode_rows("jobs", jobs, templates.columns_of)
            rows = [
                (job.name, one.floor_ms, one.ranges, one.spans)
                for job, one in zip(jobs, kept, strict=True)
                if one
            ]
            yield from self._encode_all("ledger", rows)
        for ids, requests in self._requests.pieces():
            yield from self._encode_rows(
                "requests", list(zip(ids, requests, strict=True)), _requests_of
            )
        for (runs,) in self._runs.pieces():
            yield from self._encode_rows("runs", runs, _runs_of)
        for name, table in self._tables.items():
            if name == "transfer_pieces":  # these rows are large, so each gets its own chunk
                yield from (self._encode((name, [row])) for row in table.singles())
            else:
                yield from self._encode_all(name, table.singles())
        yield self._encode(("end", []))


class _Rows:
    """A copy of some columns of equal length, in blocks that are freed as they are read.

    Freeing a million references at once would block every other thread.
    """

    def __init__(self, *columns: Iterable[Any]) -> None:
        self._columns = [iter(column) for column in columns]
        self._blocks: deque[list[list[Any]]] = deque()

    def copy(self, on_copied: Callable[[list[Any]], None]) -> Iterator[int]:
        """Copies one block per step, and yields its number of references."""
        while True:
            block = [list(islice(column, BLOCK_ROWS)) for column in self._columns]
            if not block[0]:
                return
            for references in block:
                on_copied(references)
            self._blocks.append(block)
            yield len(block) * len(block[0])

    def pieces(self) -> Iterator[list[list[Any]]]:
        """Yields the rows in order, up to `CHUNK_ROWS` at a time, as one list per column."""
        while self._blocks:
            block = self._blocks.popleft()
            for start in range(0, len(block[0]), CHUNK_ROWS):
                yield [column[start : start + CHUNK_ROWS] for column in block]

    def all(self) -> Iterator[tuple[Any, ...]]:
        """Yields each row as a tuple."""
        for piece in self.pieces():
            yield from zip(*piece, strict=True)

    def singles(self) -> Iterator[Any]:
        """Yields the values of a single column."""
        for (column,) in self.pieces():
            yield from column


class _Templates:
    """Numbers a snapshot's templates (job definitions without payloads) in order of first use."""

    def __init__(self) -> None:
        # Template numbers by `id()`. The ids stay valid, because the captured jobs keep the
        # templates alive.
        self._by_id: dict[int, int] = {}
        self._by_value: dict[JobSpec, int] = {}

    def add(self, jobs: list[Job]) -> list[JobSpec]:
        """Numbers the jobs' templates, and returns those that had no number before."""
        new: list[JobSpec] = []
        for job in jobs:
            template = job.template
            if id(template) not in self._by_id:
                if template not in self._by_value:
                    self._by_value[template] = len(self._by_value)
                    new.append(template)
                self._by_id[id(template)] = self._by_value[template]
        return new

    def columns_of(self, jobs: Sequence[Job]) -> _Jobs:
        """Converts jobs to columns. `add` must have numbered their templates."""
        numbers = self._by_id
        return _Jobs(
            [job.name for job in jobs],
            _once([job.uid for job in jobs]),
            _once([job.version - job.uid for job in jobs]),
            _once([numbers[id(job.template)] for job in jobs]),
            _once([job.create_time_ms for job in jobs]),
            _once([job.update_time_ms - job.create_time_ms for job in jobs]),
            _once([job.anchor_time_ms - job.create_time_ms for job in jobs]),
            _once([job.mark_time_ms - job.anchor_time_ms for job in jobs]),
            _once([job.next_time_ms for job in jobs]),
            _once([_since(job.next_time_ms, job.due_time_ms) for job in jobs]),
            _once([job.paused for job in jobs]),
            _once([job.pause_note for job in jobs]),
            _once([job.deleted for job in jobs]),
            _once([job.version_mark_time_ms - job.anchor_time_ms for job in jobs]),
            _once([job.run_count for job in jobs]),
            _once([job.watch for job in jobs]),
            _once([job.payload for job in jobs]),
        )


def _requests_of(rows: Sequence[tuple[str, Request]]) -> _Requests:
    return _Requests(
        [request_id for request_id, _ in rows],
        [request.digest for _, request in rows],
        [request.subject for _, request in rows],
        _once([request.index for _, request in rows]),
        _once([request.time_ms for _, request in rows]),
    )


def _runs_of(runs: Sequence[Run]) -> _Runs:
    origins, origin = _places([run.origin for run in runs])
    stages, stage = _places([run.stage for run in runs])
    return _Runs(
        [run.name for run in runs],
        [run.job for run in runs],
        _once([run.uid for run in runs]),
        _once([run.version for run in runs]),
        origins,
        _once(origin),
        stages,
        _once(stage),
        _once([run.result for run in runs]),
    )


def _places(values: list[_T]) -> tuple[list[_T], list[int]]:
    """The distinct values in order, and the position of each value among them."""
    by_id: dict[int, int] = {}  # faster, since most equal values are the same object
    by_value: dict[_T, int] = {}
    for value in values:
        if id(value) not in by_id:
            by_id[id(value)] = by_value.setdefault(value, len(by_value))
    return list(by_value), [by_id[id(value)] for value in values]


def _since(next_ms: int | None, due_ms: int | None) -> int | None:
    return due_ms if due_ms is None or next_ms is None else due_ms - next_ms


def _once(values: list[_T]) -> list[_T]:
    """Shortens a column of equal values to one."""
    return values[:1] if values.count(values[0]) == len(values) else values


def capture(state: State) -> Captured:
    """Captures a state in one step, which takes about 20 ms for a million records."""
    captured = Captured(state)
    while captured.copy_on():
        pass
    return captured


def snapshot(state: State) -> bytes:
    """The whole state as bytes. Equal states give equal bytes."""
    return b"".join(len(chunk).to_bytes(4, "big") + chunk for chunk in capture(state).chunks())
