"""Rebuilds the state and its indexes from the chunks of a snapshot."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import repeat
from typing import Any

import msgspec

from tocsin_node.core.command import SCHEMA
from tocsin_node.core.model import (
    FINAL_STATES,
    Calendar,
    CalendarSpec,
    Job,
    JobSpec,
    Range,
    Run,
    Span,
    namespace_of,
)
from tocsin_node.core.snapshot.layout import (
    OLDEST_SNAPSHOT_VERSION,
    SNAPSHOT_VERSION,
    _Head,
    _Jobs,
    _Requests,
    _Runs,
    _Section,
    expand,
)
from tocsin_node.core.snapshot.tables import (
    TABLES,
)
from tocsin_node.core.store.history import use_calendar, use_calendars
from tocsin_node.core.store.interning import SHARED_MAX
from tocsin_node.core.store.jobs import add_jobs
from tocsin_node.core.store.ledger import shared_ledger
from tocsin_node.core.store.run_index import added
from tocsin_node.core.store.runs import ENTER, use_version
from tocsin_node.core.store.state import State
from tocsin_node.core.store.versions import PastVersion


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
    state.base, state.tzdata, state.outages = head.base, head.tzdata, head.outages
    decode_section = msgspec.msgpack.Decoder(_Section).decode
    for chunk in remaining:
        section = decode_section(chunk)
        if section.name == "end":
            # Loading has filled `state.changed_gates` and similar fields, as if a log entry had
            # changed those records. `begin_entry` clears them.
            state.begin_entry(state.index, state.time_ms)
            state.feed.start_after(state.index)
            state.loaded_templates.clear()
            return state
        if section.name not in LOADERS:
            raise msgspec.DecodeError(f"unknown snapshot section {section.name!r}")
        decode_rows, load = LOADERS[section.name]
        load(state, decode_rows(section.rows))
    raise msgspec.DecodeError("the snapshot is truncated")


def decode_section(chunk: bytes, other_types: Mapping[str, Any]) -> tuple[str, Any]:
    """Decodes a chunk that `Encoder.section` wrote, and returns its section name and rows.

    Args:
        other_types: by section name, the row types of sections that occur only in moves.
    """
    section = msgspec.msgpack.decode(chunk, type=_Section)
    if section.name in other_types:
        return section.name, msgspec.msgpack.decode(section.rows, type=other_types[section.name])
    return section.name, LOADERS[section.name][0](section.rows)


def load_section(state: State, name: str, rows: Any) -> None:
    """Adds decoded rows to a state and its indexes."""
    LOADERS[name][1](state, rows)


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


def restore(data: bytes) -> State:
    """Rebuilds a state and its indexes from the bytes that `snapshot()` returned.

    Raises:
        msgspec.DecodeError: the bytes are damaged, or were written by an unknown release.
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
    """Rebuilds and stores jobs from their columns. With many jobs, this dominates startup."""
    times, count = state.interner.times, len(rows.name)
    if len(times) >= SHARED_MAX:
        times.clear()
    share = times.setdefault  # sharing equal integers saves much memory
    uids = expand(list(map(share, rows.uid, rows.uid)), count)
    created = expand(list(map(share, rows.create_time_ms, rows.create_time_ms)), count)
    anchors = _sums(created, rows.anchor_time_ms)
    planned = [at if at is None else share(at, at) for at in rows.next_time_ms]
    next_times = expand(planned, count)
    due_times = next_times
    if rows.due_time_ms != [0]:
        both = zip(next_times, expand(rows.due_time_ms, count), strict=True)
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
        expand(rows.paused, count),
        expand(rows.pause_note, count),
        expand(rows.deleted, count),
        expand(rows.run_count, count),
    )
    templates = [state.loaded_templates[number] for number in rows.template]
    jobs = list(
        map(
            Job,
            rows.name,
            expand(templates, count),
            *columns,
            expand(rows.payload, count),
            expand(rows.watch, count),
        )
    )
    add_jobs(state, rows.name, jobs)
    if rows.deleted != [False]:
        state.tombstones.update((job.name, None) for job in jobs if job.deleted)


def _sums(bases: list[int], since: list[int]) -> list[int]:
    """Adds offsets to a column. A zero offset reuses the integer object, which saves memory."""
    if since == [0]:
        return bases
    both = zip(bases, expand(since, len(bases)), strict=True)
    return [base + more if more else base for base, more in both]


def _load_version(state: State, row: tuple[str, int, JobSpec]) -> None:
    name, version, spec = row
    # The use count starts at 0, and rises as the runs and ledgers that refer to it are loaded.
    state.versions[name, version] = PastVersion(spec, 0)
    state.usage.payloads.add(namespace_of(name), len(spec.payload))
    use_calendars(state, spec, +1)


def _load_ledgers(state: State, rows: list[_Ledger]) -> None:
    before: tuple[object, ...] | None = None
    for name, floor_ms, ranges, spans in rows:
        if before != (floor_ms, ranges, spans):  # consecutive equal ledgers share one object
            before = floor_ms, ranges, spans
            ledger = shared_ledger(floor_ms, ranges, spans)
        job = state.jobs[name]
        state.index_of(job).ledger = ledger
        parts: Iterable[Range | Span] = (*ranges, *spans) if spans else ranges
        for each in parts:
            if each.version != job.version:
                state.versions[name, each.version].uses += 1


def _load_runs(state: State, rows: _Runs) -> None:
    jobs = [state.jobs[name] for name in rows.job]
    rows.job[:] = [job.name for job in jobs]  # reuse each job's name object, to save memory
    templates = [
        job.template
        if version == job.version
        else state.interner.template(state.definition(job.name, version))
        for job, version in zip(jobs, expand(rows.version, len(jobs)), strict=True)
    ]
    for run, job in zip(rows.each(templates), jobs, strict=True):
        state.runs[run.name] = run
        own = state.index_for(run)
        state.usage.change_run(own.namespace, None, run)
        own.runs = added(own.runs, run.name)
        if run.origin.key:
            state.keyed.put(run)
        elif run.origin.event and run.origin.child is None:
            state.successes.put(run)
            state.undelivered.put(run)
        if run.stage.hand_retry_count:
            state.failed_runs.put_retried(run)
        if run.version != job.version:
            use_version(state, run)
        if (child := run.origin.child) is not None:
            state.families.put_child(run)
            # Parents are loaded before their children, so a missing parent has been evicted. So has
            # one whose name a later run has taken, which a move loads first.
            parent = state.runs.get(child.parent)
            if parent is None or parent.create_index > run.create_index:
                state.families.orphans[child.parent] = None
        if run.state not in FINAL_STATES:
            ENTER[run.stage.state](state, own, run)
            if run.template.concurrency_key:
                state.lines.put(run)
        elif run.stage.holds_key:
            state.lines.put(run)


def _load_requests(state: State, rows: _Requests) -> None:
    state.requests.load(rows.id, rows.each())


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


_Ledger = tuple[str, int, list[Range], tuple[Span, ...]]  # a job, its floor, ranges and spans
_Loader = tuple[Callable[[msgspec.Raw], Any], Callable[[State, Any], None]]


def _bulk_loader(row_type: Any, load: Callable[[State, list[Any]], None]) -> _Loader:
    return msgspec.msgpack.Decoder(list[row_type]).decode, load


def _loader(row_type: Any, load: Callable[[State, Any], None]) -> _Loader:
    def load_all(state: State, rows: list[Any]) -> None:
        for row in rows:
            load(state, row)

    return _bulk_loader(row_type, load_all)


LOADERS: dict[str, _Loader] = {
    **{table.name: _loader(table.row_type, table.load) for table in TABLES},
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
