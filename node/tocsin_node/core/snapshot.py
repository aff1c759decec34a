"""Encodes the state as a snapshot, and restores it with its indexes.

Equal states give equal bytes. A snapshot that is damaged, truncated or from a newer release is
rejected. Loading writes to the state in bulk, which is several times faster than using the rules.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, repeat
from typing import Any, NamedTuple, TypeVar

import msgspec

from tocsin_node.core.access import (
    AccessEvent,
    Binding,
    NamespacePolicy,
    Principal,
    SignInSession,
    Token,
)
from tocsin_node.core.command import SCHEMA
from tocsin_node.core.compat import trimmed
from tocsin_node.core.copies import Copied
from tocsin_node.core.model import (
    FINAL_STATES,
    Alarm,
    AlertState,
    BulkOperation,
    ByteLimits,
    Calendar,
    CalendarSpec,
    Dropped,
    Fence,
    FinishDeadline,
    Host,
    Job,
    JobSpec,
    Limits,
    Origin,
    Pause,
    Range,
    Record,
    Request,
    Restored,
    Run,
    RunProgress,
    ScopeLimits,
    Span,
    Term,
    TimeBase,
    namespace_of,
)
from tocsin_node.core.movement import Arrival, Departure, Exclusive, Move
from tocsin_node.core.rerun import Rerun
from tocsin_node.core.sharding import Anchor, Ownership, Placement, Shard
from tocsin_node.core.store.history import use_calendar, use_calendars
from tocsin_node.core.store.interning import SHARED_MAX
from tocsin_node.core.store.jobs import add_jobs
from tocsin_node.core.store.ledger import SHARED, Ledger
from tocsin_node.core.store.retention import Results
from tocsin_node.core.store.run_index import added
from tocsin_node.core.store.runs import ENTER, shelve_runs, use_version
from tocsin_node.core.store.shelves import runs_in
from tocsin_node.core.store.state import State
from tocsin_node.core.store.transfers import Halt, Transfer
from tocsin_node.core.store.versions import PastVersion

OLDEST_SNAPSHOT_VERSION = 5  # the first released one; never raise it
SNAPSHOT_VERSION = 5
FORM = 7  # version of the exact encoding; nodes compare state digests only if it is equal
CHUNK_BYTES = 1024 * 1024  # a chunk with more is split, unless it is a single row
CHUNK_ROWS = 500  # about 100 KB, and 0.2 ms to encode
BLOCK_ROWS = 20 * CHUNK_ROWS  # rows copied in one step
COPIED_AT_ONCE = 10_000  # references; 10 to 20 ns each, or up to 1 us if not cached

_T = TypeVar("_T")


class Encoder:
    """Turns the rows of a section into chunks."""

    def __init__(self, schema: int) -> None:
        self._schema = schema

    def section(self, name: str, rows: list[Any]) -> Iterator[bytes]:
        """Up to `CHUNK_ROWS` rows, outside a snapshot. Jobs come with their own templates."""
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
        """Encodes as the cluster's schema does, so that older members compute the same digest."""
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
        on_copied: called with each list of references once it is filled.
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
        )
        self._zone_rules = _Rows(state.zone_rules, state.zone_rules.values())
        self._zones = _Rows(state.zones, state.zones.values())
        self._calendars = _Rows(state.calendars.values())
        self._calendar_versions = _Rows(state.calendar_versions, state.calendar_versions.values())
        self._jobs = _Rows(state.jobs.values(), state.ledger.of_all_jobs())
        self._versions = _Rows(state.versions, state.versions.each())
        self._runs = _Rows(state.runs.values())
        self._requests = _Rows(state.requests, state.requests.values())
        self._tables = {table.name: _Rows(table.rows(state)) for table in _TABLES}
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
            )  # before the jobs that use them
            yield from self._encode_rows("jobs", jobs, templates.columns_of)
            ledgers = [(job.name, one) for job, one in zip(jobs, kept, strict=True) if one]
            rows = ((name, one.floor_ms, one.ranges, one.spans) for name, one in ledgers)
            yield from self._encode_all("ledger", rows)
        for ids, requests in self._requests.pieces():
            yield from self._encode_rows(
                "requests", list(zip(ids, requests, strict=True)), _requests_of
            )
        for (runs,) in self._runs.pieces():
            yield from self._encode_rows("runs", runs, _runs_of)
        for name, table in self._tables.items():
            if name == "transfer_pieces":  # too large to encode many at once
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
        """The columns of some rows at a time, in order."""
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


class _Jobs(Record, frozen=True):
    """Jobs in a snapshot, by column. A column of equal values holds just one.

    Most instants are stored as offsets from another column, so that they are usually equal too.
    """

    name: list[str]
    uid: list[int]
    version: list[int]  # offset from uid
    template: list[int]  # numbered in order of first use
    create_time_ms: list[int]
    update_time_ms: list[int]  # offset from create_time_ms
    anchor_time_ms: list[int]  # offset from create_time_ms
    mark_time_ms: list[int]  # offset from anchor_time_ms
    next_time_ms: list[int | None]
    due_time_ms: list[int | None]  # offset from next_time_ms, if that is set
    paused: list[bool]
    pause_note: list[str]
    deleted: list[bool]
    version_mark_time_ms: list[int]  # offset from anchor_time_ms
    run_count: list[int]
    watch: list[AlertState | None]
    payload: list[bytes]


class _Requests(Record, frozen=True):
    """Requests in a snapshot, by column like `_Jobs`."""

    id: list[str]
    digest: list[bytes]
    subject: list[str]
    index: list[int]
    time_ms: list[int]

    def each(self) -> Iterator[Request]:
        # Requests of one entry share the objects for their index and time.
        numbers: dict[int, int] = {}
        count, share = len(self.id), numbers.setdefault
        indexes = _each(list(map(share, self.index, self.index)), count)
        times = _each(list(map(share, self.time_ms, self.time_ms)), count)
        return map(Request, self.digest, self.subject, indexes, times)


class _Runs(Record, frozen=True):
    """Runs in a snapshot, by column like `_Jobs`. Equal origins and stages are stored once."""

    name: list[str]
    job: list[str]
    uid: list[int]
    version: list[int]
    origins: list[Origin]
    origin: list[int]  # position in `origins`
    stages: list[RunProgress]
    stage: list[int]
    result: list[bytes]

    def each(self, templates: Iterable[JobSpec]) -> Iterator[Run]:
        """Rebuilds the runs."""
        count = len(self.name)
        return map(
            Run,
            self.name,
            self.job,
            _each(self.uid, count),
            _each(self.version, count),
            [self.origins[place] for place in _each(self.origin, count)],
            [self.stages[place] for place in _each(self.stage, count)],
            templates,
            _each(self.result, count),
        )


class _Templates:
    """Numbers the templates of a snapshot in order of first use."""

    def __init__(self) -> None:
        self._by_id: dict[int, int] = {}  # the captured jobs keep each object alive
        self._by_value: dict[JobSpec, int] = {}

    def add(self, jobs: list[Job]) -> list[JobSpec]:
        """Numbers the templates of some jobs, and returns the new ones."""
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
        """The columns of some jobs, whose templates must have been added."""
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


class _Head(Record, frozen=True):
    """First chunk of a snapshot."""

    snapshot_version: int
    index: int
    term: int
    time_ms: int
    limits: Limits
    request_floor_ms: int = 0
    schema: int = 1
    incarnation: str = ""
    restored: Restored | None = None
    base: TimeBase | None = None
    tzdata: str = ""


class _Section(Record, frozen=True):
    """Every chunk after the first: rows of one section, in the order of `Captured.chunks`."""

    name: str
    rows: msgspec.Raw


def capture(state: State) -> Captured:
    """Captures a state in one step, which takes about 20 ms for a million records."""
    captured = Captured(state)
    while captured.copy_on():
        pass
    return captured


def restore_chunks(
    chunks: Iterable[bytes], on_names: Callable[[Collection[str]], None] = lambda names: None
) -> State:
    """Rebuilds a state, its indexes included, from `Captured.chunks`, holding one chunk at a time.

    Args:
        on_names: see `State`.

    Raises:
        msgspec.DecodeError: damaged, cut short, or written by a release not known here.
    """
    remaining = iter(chunks)
    head = msgspec.msgpack.decode(next(remaining, b""), type=_Head)
    if not OLDEST_SNAPSHOT_VERSION <= head.snapshot_version <= SNAPSHOT_VERSION:
        raise msgspec.DecodeError(
            f"the snapshot has version {head.snapshot_version}, but this release reads version "
            f"{SNAPSHOT_VERSION}; run the release that wrote it"
        )
    if head.schema > SCHEMA:
        raise msgspec.DecodeError(
            f"the snapshot uses command schema {head.schema}, but this release supports up to "
            f"{SCHEMA}; upgrade this node"
        )
    state = State(on_names)
    state.index, state.term, state.time_ms = head.index, head.term, head.time_ms
    state.limits = head.limits
    state.requests.floor_ms, state.schema = head.request_floor_ms, head.schema
    state.incarnation, state.restored = head.incarnation, head.restored
    state.base, state.tzdata = head.base, head.tzdata
    decode_section = msgspec.msgpack.Decoder(_Section).decode
    for chunk in remaining:
        section = decode_section(chunk)
        if section.name == "end":
            state.begin_entry(state.index, state.time_ms)  # frees the changes that loading recorded
            state.feed.start_after(state.index)
            state.loaded_templates.clear()
            return state
        if section.name not in _LOADERS:
            raise msgspec.DecodeError(f"unknown snapshot section {section.name!r}")
        decode_rows, load = _LOADERS[section.name]
        load(state, decode_rows(section.rows))
    raise msgspec.DecodeError("the snapshot is truncated")


def decode_section(chunk: bytes, other_types: Mapping[str, Any]) -> tuple[str, Any]:
    """The name and the rows of a chunk from `Encoder.section`.

    Args:
        other_types: the types of sections that snapshots do not have.
    """
    section = msgspec.msgpack.decode(chunk, type=_Section)
    if section.name in other_types:
        return section.name, msgspec.msgpack.decode(section.rows, type=other_types[section.name])
    return section.name, _LOADERS[section.name][0](section.rows)


def load_section(state: State, name: str, rows: Any) -> None:
    """Adds decoded rows to a state and its indexes."""
    _LOADERS[name][1](state, rows)


def held_runs(chunks: Iterable[bytes]) -> Iterator[Run]:
    """The leased runs in a snapshot, without their definitions. Raises like `restore_chunks`."""
    remaining = iter(chunks)
    next(remaining, b"")
    decode_section = msgspec.msgpack.Decoder(_Section).decode
    decode_runs = msgspec.msgpack.Decoder(_Runs).decode
    for chunk in remaining:
        section = decode_section(chunk)
        if section.name == "runs":
            runs = decode_runs(section.rows).each(repeat(JobSpec("")))
            yield from (run for run in runs if run.lease is not None)


def snapshot(state: State) -> bytes:
    """The whole state as bytes. Equal states give equal bytes."""
    return b"".join(len(chunk).to_bytes(4, "big") + chunk for chunk in capture(state).chunks())


def restore(data: bytes) -> State:
    """Rebuilds a state, its indexes included, from `snapshot`.

    Raises:
        msgspec.DecodeError: damaged, or written by a release that this one does not know.
    """
    return restore_chunks(_split(data))


def _split(data: bytes) -> Iterator[bytes]:
    offset = 0
    while offset < len(data):
        start = offset + 4
        offset = start + int.from_bytes(data[offset:start], "big")
        yield data[start:offset]


def _load_templates(state: State, templates: list[JobSpec]) -> None:
    state.loaded_templates += map(state.interner.template, templates)


def _load_jobs(state: State, rows: _Jobs) -> None:
    """Like `put_job` for each job, but by column. This dominates a start with many jobs."""
    times, count = state.interner.times, len(rows.name)
    if len(times) >= SHARED_MAX:
        times.clear()
    share = times.setdefault  # sharing equal integers saves much memory
    uids = _each(list(map(share, rows.uid, rows.uid)), count)
    created = _each(list(map(share, rows.create_time_ms, rows.create_time_ms)), count)
    anchors = _sums(created, rows.anchor_time_ms)
    planned = [at if at is None else share(at, at) for at in rows.next_time_ms]
    next_times = _each(planned, count)
    due_times = next_times
    if rows.due_time_ms != [0]:
        both = zip(next_times, _each(rows.due_time_ms, count), strict=True)
        due_times = [more if more is None or at is None else at + more for at, more in both]
    columns = (
        uids,
        _sums(uids, rows.version),
        created,
        _sums(created, rows.update_time_ms),
        anchors,
        _sums(anchors, rows.version_mark_time_ms),
        _sums(anchors, rows.mark_time_ms),
        next_times,
        due_times,
        _each(rows.paused, count),
        _each(rows.pause_note, count),
        _each(rows.deleted, count),
        _each(rows.run_count, count),
    )
    templates = [state.loaded_templates[number] for number in rows.template]
    jobs = list(
        map(
            Job,
            rows.name,
            _each(templates, count),
            *columns,
            _each(rows.payload, count),
            _each(rows.watch, count),
        )
    )
    add_jobs(state, rows.name, jobs)
    if rows.deleted != [False]:
        state.tombstones.update((job.name, None) for job in jobs if job.deleted)


def _each(values: list[_T], count: int) -> list[_T]:
    """Expands a column that `_once` shortened."""
    return values * count if len(values) == 1 else values


def _sums(bases: list[int], since: list[int]) -> list[int]:
    """Adds offsets to a column. Where the offset is 0, it reuses the object."""
    if since == [0]:
        return bases
    both = zip(bases, _each(since, len(bases)), strict=True)
    return [base + more if more else base for base, more in both]


def _load_version(state: State, row: tuple[str, int, JobSpec]) -> None:
    name, version, spec = row
    state.versions[name, version] = PastVersion(spec, 0)  # uses are counted as they are loaded
    state.usage.payloads.add(namespace_of(name), len(spec.payload))
    use_calendars(state, spec, +1)


def _load_ledgers(state: State, rows: list[_Ledger]) -> None:
    before: tuple[object, ...] | None = None
    for name, floor_ms, ranges, spans in rows:
        if before != (floor_ms, ranges, spans):  # equal ledgers are shared
            before = floor_ms, ranges, spans
            ledger = Ledger(floor_ms, spans, SHARED)
            ledger.fill(ranges)
            versions = ledger.versions()
        job = state.jobs[name]
        state.index_of(job).ledger = ledger
        for version in versions:
            if version != job.version:
                state.versions[name, version].uses += 1


def _load_runs(state: State, rows: _Runs) -> None:
    jobs = [state.jobs[name] for name in rows.job]
    rows.job[:] = [job.name for job in jobs]  # share the name's string
    templates = [
        job.template
        if version == job.version
        else state.interner.template(state.definition(job.name, version))
        for job, version in zip(jobs, _each(rows.version, len(jobs)), strict=True)
    ]
    for run, job in zip(rows.each(templates), jobs, strict=True):
        state.runs[run.name] = run
        own = state.index_for(run)
        state.usage.change_run(own.namespace, None, run)
        own.runs = added(own.runs, run.name)
        if run.version != job.version:
            use_version(state, run)
        if (child := run.origin.child) is not None:
            state.families.put_child(run)
            if child.parent not in state.runs:  # a parent precedes its children
                state.families.orphans[child.parent] = None
        if run.state not in FINAL_STATES:
            ENTER[run.stage.state](state, own, run)


def _load_finished(state: State, name: str) -> None:
    run = state.runs[name]
    ENTER[run.stage.state](state, state.index_for(run), run)


def _load_requests(state: State, rows: _Requests) -> None:
    state.requests.load(rows.id, rows.each())


def _load_term(state: State, term: Term) -> None:
    state.terms.append(term)


def _load_fence(state: State, fence: Fence) -> None:
    state.fences.put(fence)


def _load_calendar(state: State, calendar: Calendar) -> None:
    state.calendars[calendar.name] = calendar
    state.usage.calendars.add(namespace_of(calendar.name), +1)
    use_calendar(state, (calendar.name, calendar.version), +1)


def _load_calendar_version(state: State, row: tuple[str, int, CalendarSpec]) -> None:
    name, version, spec = row
    state.calendar_versions[name, version] = spec


def _load_zone_rules(state: State, row: tuple[str, str, bytes]) -> None:
    key, release, data = row
    state.zone_rules[key, release] = data


def _load_zone(state: State, row: tuple[str, str]) -> None:
    key, release = row
    state.zones[key] = release


def _load_wide(state: State, change: BulkOperation) -> None:
    state.put_wide(change)


def _load_failing(state: State, row: tuple[str, int]) -> None:
    state.failing[row[0]] = row[1]


def _load_streak(state: State, row: tuple[str, int]) -> None:
    state.streaks[row[0]] = row[1]


def _load_reported(state: State, row: tuple[str, tuple[str, ...]]) -> None:
    state.reported[row[0]] = row[1]


def _load_alarm(state: State, alarm: Alarm) -> None:
    state.alarms[alarm.kind] = alarm


def _load_rerun(state: State, rerun: Rerun) -> None:
    state.reruns[rerun.id] = rerun


def _load_dropped(state: State, dropped: Dropped) -> None:
    state.dropped_events[dropped.job] = dropped


def _load_auth(state: State, enabled: bool) -> None:
    state.access.enabled = enabled


def _load_access(state: State, record: Principal | Token | NamespacePolicy) -> None:
    state.access.put(record)


def _load_sharding(state: State, record: Shard | Placement | Ownership | Anchor) -> None:
    state.sharding.put(record)


def _load_old_worker(state: State, row: tuple[str, int]) -> None:
    state.sharding.old_workers[row[0]] = row[1]


def _load_copied(state: State, copied: Copied) -> None:
    state.sharding.copied = copied


def _load_move(state: State, record: Move | Exclusive | Departure | Arrival) -> None:
    state.moves.put(record)


def _load_byte_limits(state: State, limits: ByteLimits) -> None:
    state.byte_limits = limits


def _shelved(state: State) -> list[tuple[int, int]]:
    indexes = state.usage.finished.next_index, state.usage.outputs.next_index
    return [indexes] if any(indexes) else []


def _load_shelved(state: State, indexes: tuple[int, int]) -> None:
    usage = state.usage
    usage.rank()
    while shelve_runs(state, indexes[0]) or usage.shelve_outputs(indexes[1]):
        pass
    usage.finished.next_index, usage.outputs.next_index = indexes


def _load_request_floor(state: State, row: tuple[str, int]) -> None:
    state.requests.floors[row[0]] = row[1]


def _load_admin_evicted(state: State, sequence: int) -> None:
    state.access.admin_evicted_sequence = sequence


def _load_gate(state: State, gate: ScopeLimits) -> None:
    state.put_gate(gate)


_Ledger = tuple[str, int, list[Range], tuple[Span, ...]]  # a job, its floor, ranges and spans
_Loader = tuple[Callable[[msgspec.Raw], Any], Callable[[State, Any], None]]


def _bulk_loader(row_type: Any, load: Callable[[State, list[Any]], None]) -> _Loader:
    return msgspec.msgpack.Decoder(list[row_type]).decode, load


def _loader(row_type: Any, load: Callable[[State, Any], None]) -> _Loader:
    def load_all(state: State, rows: list[Any]) -> None:
        for row in rows:
            load(state, row)

    return _bulk_loader(row_type, load_all)


class _Table(NamedTuple):
    """A section of immutable rows. An empty one is not written, so older nodes never see it."""

    name: str
    row_type: Any
    rows: Callable[[State], Iterable[Any]]  # in an order that follows from the log
    load: Callable[[State, Any], None]  # one row


def _shelf_table(resource: str, part: str) -> _Table:
    """The `spared` or `released` runs on the `finished` or `outputs` shelves."""

    def load(state: State, name: str) -> None:
        shelf = getattr(state.usage, resource)[namespace_of(name)]
        (shelf.spare if part == "spared" else shelf.release)(name)

    return _Table(
        f"{part}_{resource}", str, lambda state: runs_in(getattr(state.usage, resource), part), load
    )


# Written after jobs and runs, in this order. Append new sections.
_TABLES = (
    _Table(
        "finished", str, lambda state: chain.from_iterable(state.finished.pieces()), _load_finished
    ),
    _Table("terms", Term, lambda state: state.terms, _load_term),
    _Table("fences", Fence, lambda state: state.fences.values(), _load_fence),
    _Table("gates", ScopeLimits, lambda state: state.gates.values(), _load_gate),
    _Table("wide", BulkOperation, lambda state: state.wide.values(), _load_wide),
    _Table("failing", tuple[str, int], lambda state: state.failing.items(), _load_failing),
    _Table("dropped_events", Dropped, lambda state: state.dropped_events.values(), _load_dropped),
    _Table("auth", bool, lambda state: [True] if state.access.enabled else [], _load_auth),
    _Table("principals", Principal, lambda state: state.access.principals.values(), _load_access),
    _Table("tokens", Token, lambda state: state.access.tokens.values(), _load_access),
    _Table(
        "namespaces", NamespacePolicy, lambda state: state.access.namespaces.values(), _load_access
    ),
    _Table(
        "access_log",
        AccessEvent,
        lambda state: chain(state.access.admin_events, state.access.other_events()),
        lambda state, event: state.access.append(event, state.schema),
    ),
    _Table(
        "byte_limits",
        ByteLimits,
        lambda state: [] if state.byte_limits == ByteLimits() else [state.byte_limits],
        _load_byte_limits,
    ),
    _Table(
        "results",
        Results,
        lambda state: state.retention.results.values(),
        lambda state, results: state.retention.put(results),
    ),
    _Table(
        "results_since",
        tuple[int, int],
        lambda state: state.retention.beginning(),
        lambda state, since: state.retention.begin(since),
    ),
    _Table(
        "evicted",
        tuple[str, int],
        lambda state: state.retention.evicted.items(),
        lambda state, row: state.retention.note_eviction(*row),
    ),
    _Table("shelved", tuple[int, int], _shelved, _load_shelved),
    _shelf_table("finished", "spared"),
    _shelf_table("finished", "released"),
    _shelf_table("outputs", "spared"),
    _shelf_table("outputs", "released"),
    _Table(
        "request_floors",
        tuple[str, int],
        lambda state: state.requests.floors.items(),
        _load_request_floor,
    ),
    _Table(
        "admin_evicted",
        int,
        lambda state: filter(None, [state.access.admin_evicted_sequence]),
        _load_admin_evicted,
    ),
    _Table("streaks", tuple[str, int], lambda state: state.streaks.items(), _load_streak),
    _Table("reruns", Rerun, lambda state: state.reruns.values(), _load_rerun),
    _Table("pauses", Pause, lambda state: state.pauses.values(), State.put_pause),
    _Table("deadlines", FinishDeadline, lambda state: state.deadlines.values(), State.put_deadline),
    _Table(
        "reported",
        tuple[str, tuple[str, ...]],
        lambda state: state.reported.items(),
        _load_reported,
    ),
    _Table("alarms", Alarm, lambda state: state.alarms.values(), _load_alarm),
    _Table(
        "bindings",
        Binding,
        lambda state: state.access.sign_ins.bindings.values(),
        lambda state, binding: state.access.sign_ins.put_binding(binding),
    ),
    _Table(
        "sign_ins",
        SignInSession,
        lambda state: state.access.sign_ins.sessions.values(),
        lambda state, session: state.access.sign_ins.put_session(session),
    ),
    _Table(
        "hosts",
        Host,
        lambda state: state.roster.hosts.values(),
        lambda state, host: state.roster.put(host),
    ),
    _Table(
        "transfers",
        Transfer,
        lambda state: state.transfers.incoming.values(),
        lambda state, transfer: state.transfers.put(transfer),
    ),
    _Table(
        "transfer_pieces",
        tuple[tuple[int, int], bytes],
        lambda state: state.transfers.pieces.items(),
        lambda state, row: state.transfers.load_piece(row),
    ),
    _Table(
        "halts",
        tuple[str, tuple[Halt, ...]],
        lambda state: state.transfers.halts.items(),
        lambda state, row: state.transfers.load_halts(row),
    ),
    _Table(
        "shard",
        tuple[int, int],
        lambda state: state.sharding.identity(),
        lambda state, row: state.sharding.load_identity(row),
    ),
    _Table("shards", Shard, lambda state: state.sharding.shards.values(), _load_sharding),
    _Table("directory", Placement, lambda state: state.sharding.directory.values(), _load_sharding),
    _Table("ownership", Ownership, lambda state: state.sharding.ownership.values(), _load_sharding),
    _Table("anchors", Anchor, lambda state: state.sharding.anchors.values(), _load_sharding),
    _Table(
        "old_workers",
        tuple[str, int],
        lambda state: state.sharding.old_workers.items(),
        _load_old_worker,
    ),
    _Table(
        "copied",
        Copied,
        lambda state: [] if state.sharding.copied == Copied() else [state.sharding.copied],
        _load_copied,
    ),
    _Table("moves", Move, lambda state: state.moves.history.values(), _load_move),
    _Table("exclusive", Exclusive, lambda state: filter(None, [state.moves.exclusive]), _load_move),
    _Table("departure", Departure, lambda state: filter(None, [state.moves.departure]), _load_move),
    _Table("arrival", Arrival, lambda state: filter(None, [state.moves.arrival]), _load_move),
)

_LOADERS: dict[str, _Loader] = {
    **{table.name: _loader(table.row_type, table.load) for table in _TABLES},
    "templates": _bulk_loader(JobSpec, _load_templates),
    "jobs": (msgspec.msgpack.Decoder(_Jobs).decode, _load_jobs),
    "versions": _loader(tuple[str, int, JobSpec], _load_version),
    "ledger": _bulk_loader(_Ledger, _load_ledgers),
    "runs": (msgspec.msgpack.Decoder(_Runs).decode, _load_runs),
    "requests": (msgspec.msgpack.Decoder(_Requests).decode, _load_requests),
    "calendars": _loader(Calendar, _load_calendar),
    "calendar_versions": _loader(tuple[str, int, CalendarSpec], _load_calendar_version),
    "zone_rules": _loader(tuple[str, str, bytes], _load_zone_rules),
    "zones": _loader(tuple[str, str], _load_zone),
}
