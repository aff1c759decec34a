"""Exports the data of namespaces that a move has frozen (sealed), as pieces of bounded size.

Joined together, the pieces form a stream of "units", each prefixed with its length in four bytes. A
unit is a list of snapshot chunks that one log entry installs together. The last piece is the
`Manifest`.

Eviction continues while the export is read. Each job is therefore read at one instant, with its
runs, ledger, versions and results. The records of how far eviction has come are read after the runs
and requests, so that they account for everything that the export lacks.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain
from operator import attrgetter
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from tocsin_node.core import shares
from tocsin_node.core.compat import trimmed
from tocsin_node.core.model import (
    FINAL_STATES,
    BulkOperation,
    Extra,
    Job,
    JobSpec,
    Request,
    Run,
    RunState,
    ScopeKind,
    WideKind,
    is_rerun_name,
    namespace_of,
)
from tocsin_node.core.rules.definitions import zones
from tocsin_node.core.rules.recovery import restores
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.rules.sharding import fence_ties
from tocsin_node.core.snapshot import Encoder
from tocsin_node.core.store.job_tables import JOB_TABLES
from tocsin_node.core.store.retention import EVERY_NAMESPACE, Results
from tocsin_node.core.store.state import State
from tocsin_node.core.store.transfers import Manifest
from tocsin_node.core.store.undone import rough_bytes
from tocsin_node.core.store.usage import output_size

PIECE_BYTES = 256 * 1024
UNIT_ROWS = 500
# The limit on payloads and other large values in one unit. A single row may exceed it.
UNIT_BYTES = 256 * 1024
SCAN_STEP = 5_000  # how many names are checked before the caller gets a chance to pause
LENGTH_BYTES = 4

RESERVED = tuple(
    each
    for each in shares.RESOURCES
    if each.replicated and each.when_full is shares.WhenFull.REFUSE
)
# Matches the `Request.subject` of a request that affected many jobs or runs. Such a subject is a
# summary of counts instead of a name, such as `3+ 1JOB_EXISTS` or `swept 5 5`.
_ABOUT_MANY = re.compile(r"\d+([+~=A-Z]|$)|(sweeping|swept) ")
_JOB_TABLES = {table.name: table.has_pairs for table in JOB_TABLES}
_PAUSE = b""
_T = TypeVar("_T")


def _run_bytes(run: Run) -> int:
    origin = run.origin
    size = len(origin.payload or b"") + len(origin.parts) + len(run.checkpoint) + output_size(run)
    return size + origin.handover.size_bytes if origin.handover else size


# Roughly how many bytes a row has, for the sections whose rows can be large.
_WEIGHTS: dict[str, Callable[[Any], int]] = {
    "calendars": lambda calendar: 30 * len(calendar.spec.dates),
    "calendar_versions": lambda row: 30 * len(row[2].dates),
    "versions": lambda row: len(row[2].payload),
    "jobs": lambda job: len(job.payload),
    **{table.name: table.size for table in JOB_TABLES if table.size},
    "ledger": lambda row: 100 * len(row[2]),
    "undone": rough_bytes,
    "results": lambda results: results.size,
    "runs": _run_bytes,
    "reruns": lambda rerun: sum(len(part.packed) + 8 * len(part.stale) for part in rerun.jobs),
}
# These sections are installed after all jobs. The state keeps them only while it has a
# subscription, and that subscription may be one of the moved jobs.
_AFTER_JOBS = tuple(table.name for table in JOB_TABLES if table.needs_subscription)
# The other sections that are read job by job, in the order in which they must be installed.
_OF_JOBS: tuple[str, ...] = ("calendar_versions", "versions", "jobs", "ledger", "results")
_OF_JOBS += ("pauses", "pause_times", "withheld", "runs")
_OF_JOBS += tuple(table.name for table in JOB_TABLES if table.name not in _OF_JOBS + _AFTER_JOBS)


def export(state: State, namespaces: Collection[str]) -> Iterator[bytes]:
    """Yields the namespaces' data in pieces.

    Between pieces it also yields empty bytes, which only give the caller a chance to pause.
    """
    reader, pending = _Reader(state, namespaces), bytearray()
    for unit in reader.units():
        if unit:
            pending += len(unit).to_bytes(LENGTH_BYTES, "big") + unit
        while len(pending) >= PIECE_BYTES:
            yield bytes(pending[:PIECE_BYTES])
            del pending[:PIECE_BYTES]
        yield _PAUSE
    if pending:
        yield bytes(pending)
    yield msgspec.msgpack.encode(trimmed(reader.manifest()))


def operation_namespace(operation: BulkOperation) -> str:
    """The namespace of a backfill or a calendar change; "" for a change of the whole shard."""
    return "" if operation.kind is WideKind.TZDATA else namespace_of(operation.subject)


def is_own_request(request: Request) -> bool:
    """Whether a stored request of a namespace moves with that namespace.

    Requests that changed access rules have an empty subject, and stay in the home shard.
    """
    return bool(request.subject)


class _Reader:
    """Reads the moved namespaces' data from the state, for one export.

    Its methods yield encoded units of rows, or `_PAUSE` where the caller may pause.
    """

    def __init__(self, state: State, namespaces: Collection[str]) -> None:
        self._state = state
        self._namespaces = dict.fromkeys(sorted(namespaces))
        self._prefixes = tuple(f"{name}/" for name in self._namespaces)
        self._encoder = Encoder(state.schema)
        self._counts: dict[str, int] = {}  # rows by section
        self._operations: dict[int, None] = {}
        self._queues: dict[str, None] = {}
        self._zones: dict[str, None] = {}
        self._calendar_versions: dict[tuple[str, int], None] = {}
        self._finished: dict[int, list[str]] = defaultdict(list)  # see `_note_end`
        self._outputs: dict[int, list[str]] = defaultdict(list)

    def units(self) -> Iterator[bytes]:
        # Bulk operations come first, because runs and requests refer to their ids.
        yield from self._bulk_operations()
        yield from self._calendars()
        yield from self._jobs()
        yield from self._by_end("finished", self._finished, list)
        yield from self._by_end("outputs", self._outputs, sorted)
        state = self._state
        yield from self._scan("deadlines", state.deadlines.values(), lambda each: each.job)
        yield from self._scan(
            "fences",
            state.fences.values(),
            lambda each: f"{fence_ties.fence_namespace(state, each)}/",
        )
        yield from self._section("removed", list(state.removed.rows(self._namespaces)))
        deleted = list(state.deleted_schedules.rows(self._namespaces))
        yield from self._section("deleted_schedules", deleted)
        undone = [
            state.undone[job] for name in self._namespaces for job in state.undone.within(name)
        ]
        yield from self._section("undone", undone)
        yield from self._requests()
        yield from self._shared()

    def manifest(self) -> Manifest:
        state = self._state
        return Manifest(
            tuple(self._namespaces),
            state.schema,
            state.index,
            state.tzdata,
            tuple(self._zones),
            tuple(self._counts),
            {each.name: capacity.held_by(state, each, self._namespaces) for each in RESERVED},
            self._counts.get("gates", 0),
            self._counts.get("hosts", 0),
            tuple(self._operations),
            restores.time_ms(state),
            state.outages,
        )

    def _bulk_operations(self) -> Iterator[bytes]:
        state = self._state
        wide = [op for op in state.wide.values() if operation_namespace(op) in self._namespaces]
        reruns = [one for one in state.reruns.values() if self._has(one.jobs[0].job)]
        self._operations = dict.fromkeys([one.id for one in wide] + [one.id for one in reruns])
        yield from self._section("wide", wide)
        yield from self._section("reruns", reruns)

    def _calendars(self) -> Iterator[bytes]:
        calendars = [each for each in self._state.calendars.values() if self._has(each.name)]
        versions = self._new_calendar_versions((each.name, each.version) for each in calendars)
        yield from self._section("calendars", calendars)
        yield from self._section("calendar_versions", versions)

    def _new_calendar_versions(self, keys: Iterable[tuple[str, int]]) -> list[Any]:
        rows = []
        for key in keys:
            if key not in self._calendar_versions:
                self._calendar_versions[key] = None
                spec = self._state.calendar_versions[key]
                rows.append((*key, spec))
                if zone := zones.zone_of_calendar(spec):
                    self._zones[zone] = None
        return rows

    def _jobs(self) -> Iterator[bytes]:
        names, rows = list(self._state.jobs), defaultdict[str, list[Any]](list)
        for start in range(0, len(names), SCAN_STEP):
            for name in filter(self._has, names[start : start + SCAN_STEP]):
                if (job := self._state.jobs.get(name)) is not None:
                    self._read_job(job, rows)
                if len(rows["jobs"]) >= UNIT_ROWS or len(rows["runs"]) >= 4 * UNIT_ROWS:
                    yield from self._flush(rows, _OF_JOBS)
            yield _PAUSE
        yield from self._flush(rows, _OF_JOBS + _AFTER_JOBS)

    def _flush(self, rows: dict[str, list[Any]], sections: Iterable[str]) -> Iterator[bytes]:
        yield from _in_slices(rows["runs"], self._note_run)
        yield from _in_slices(rows.pop("finished", []), self._note_end)
        for name in sections:
            yield from self._section(name, rows.pop(name, ()))

    def _note_run(self, run: Run) -> None:
        if run.stage.attempts and output_size(run):
            self._outputs[run.stage.attempts[-1].end_index].append(run.name)
        if run.stage.state not in FINAL_STATES:
            self._queues[run.template.queue] = None

    def _note_end(self, run: Run) -> None:
        """Orders a run by its end index. Among equals, aged runs come first, as in `Finished`."""
        self._finished[2 * run.end_index + (run.stage.extra < Extra.AGED)].append(run.name)

    def _read_job(self, job: Job, rows: dict[str, list[Any]]) -> None:
        """Adds a job and all its records to `rows`. It never pauses, so they are consistent."""
        state, name = self._state, job.name
        rows["jobs"].append(job)
        versions: dict[int, None] = {job.version: None}
        if (own := state.run_indexes.get(name)) is not None:
            if (ledger := own.ledger) is not None:
                rows["ledger"].append((name, ledger.floor_ms, ledger.ranges, ledger.spans))
                versions.update(dict.fromkeys(ledger.versions()))
            rows["finished"] += map(state.runs.__getitem__, state.extras.kept(name))
            for index in filter(None, (own, own.children)):
                runs = list(map(state.runs.__getitem__, index.runs))
                rows["runs"] += runs
                rows["finished"] += map(state.runs.__getitem__, chain(index.done, index.failed))
                if own.outdated:
                    versions.update(dict.fromkeys(map(attrgetter("version"), runs)))
        self._queues[job.template.queue] = None
        for version in versions:
            spec = job.template
            if version != job.version:
                spec = state.versions[name, version].spec
                rows["versions"].append((name, version, spec))
            rows["calendar_versions"] += self._uses(spec)
        for section, row in ("results", _results(state, job)), ("pauses", state.pauses.get(name)):
            if row is not None:
                rows[section].append(row)
        for table, has_pairs in _JOB_TABLES.items():
            if (value := getattr(state, table).get(name)) is not None:
                rows[table].append((name, value) if has_pairs else value)

    def _uses(self, spec: JobSpec) -> list[Any]:
        """Notes a definition's time zones, and returns its calendar versions not yet exported."""
        for zone in filter(None, map(zones.zone_of, spec.schedules)):
            self._zones[zone] = None
        return self._new_calendar_versions(zip(spec.exclusions, spec.calendars, strict=True))

    def _by_end(
        self, name: str, groups: dict[int, list[str]], order: Callable[[list[str]], list[str]]
    ) -> Iterator[bytes]:
        return self._section(name, (run for at in sorted(groups) for run in order(groups[at])))

    def _scan(self, name: str, rows: Iterable[_T], key: Callable[[_T], str]) -> Iterator[bytes]:
        """Exports as section `name` the rows whose key belongs to one of the moved namespaces."""
        everything, found = list(rows), list[_T]()
        for start in range(0, len(everything), SCAN_STEP):
            found += [row for row in everything[start : start + SCAN_STEP] if self._has(key(row))]
            yield _PAUSE
        yield from self._section(name, found)

    def _requests(self) -> Iterator[bytes]:
        """Exports the namespaces' requests, and requests of no namespace that may affect them."""
        requests, found = self._state.requests, list[tuple[str, Request]]()
        for name in sorted(filter(self._may_concern, requests.owners)):
            ids = list(owner.ids) if (owner := requests.owners.get(name)) is not None else []
            concerns = is_own_request if name in self._namespaces else self._concerns
            for start in range(0, len(ids), SCAN_STEP):
                for id_ in ids[start : start + SCAN_STEP]:
                    if (request := requests.get(id_)) is not None and concerns(request):
                        found.append((id_, request))
                yield _PAUSE
        floors = [row for row in requests.floors.items() if self._may_concern(row[0])]
        floor_ms = requests.floor_ms
        yield from self._section("requests", found)
        yield from self._section("request_floors", floors)
        yield from self._section("request_floor", filter(None, [floor_ms]))

    def _may_concern(self, owner: str) -> bool:
        return owner in self._namespaces or owner[:1] in ("", "@", "*")

    def _concerns(self, request: Request) -> bool:
        subject = request.subject
        return namespace_of(subject) in self._namespaces or bool(_ABOUT_MANY.match(subject))

    def _shared(self) -> Iterator[bytes]:
        """Exports the namespaces' remaining records, and the hosts and time zones that they use.

        Those records are each namespace's limits, its open incidents, the end index of its newest
        evicted run, and the periods in which moves stopped it.
        """
        state, names = self._state, self._namespaces
        gates = [state.gates.get((ScopeKind.NAMESPACE, name)) for name in names]
        queues = [state.gates.get((ScopeKind.QUEUE, name)) for name in self._queues]
        hosts = [
            replace(host, missed=tuple(each for each in host.missed if self._has(each.job)))
            if host.missed
            else host
            for queue in self._queues
            for host in state.roster.by_queue.get(queue, {}).values()
        ]
        evicted = state.retention.evicted
        lost = max(evicted.get(EVERY_NAMESPACE, 0), state.restored.index if state.restored else 0)
        watermarks = [(name, max(evicted.get(name, 0), lost)) for name in names]
        rules = [(*named, data) for named, data in state.zone_rules.items()]
        sections: dict[str, list[Any]] = {
            "gates": list(filter(None, gates)),
            "incidents": [part for name in names for part in state.incidents.within(name)],
            "queue_levels": [gate for gate in queues if gate is not None and gate.rate_runs],
            "hosts": hosts,
            "evicted": [row for row in watermarks if row[1]],
            "zone_rules": [row for row in rules if row[0] in self._zones],
            "zones": [row for row in state.zones.items() if row[0] in self._zones],
            "halts": [row for row in state.transfers.halts.items() if row[0] in names],
        }
        for name, rows in sections.items():
            yield from self._section(name, rows)

    def _has(self, name: str) -> bool:
        return name.startswith(self._prefixes)

    def _section(self, name: str, rows: Iterable[Any]) -> Iterator[bytes]:
        weigh, batch, size = _WEIGHTS.get(name), list[Any](), 0
        for row in rows:
            batch.append(row)
            size += weigh(row) if weigh else 0
            if len(batch) >= UNIT_ROWS or size >= UNIT_BYTES:
                yield self._unit(name, batch)
                batch, size = [], 0
        if batch:
            yield self._unit(name, batch)

    def _unit(self, name: str, rows: list[Any]) -> bytes:
        self._counts[name] = self._counts.get(name, 0) + len(rows)
        return msgspec.msgpack.encode(list(self._encoder.section(name, rows)))


def _in_slices(rows: list[_T], visit: Callable[[_T], None]) -> Iterator[bytes]:
    for start in range(0, len(rows), SCAN_STEP):
        for row in rows[start : start + SCAN_STEP]:
            visit(row)
        yield _PAUSE


def _results(state: State, job: Job) -> Results | None:
    """Returns a job's stored results for export.

    If the job was created before this shard began to record results, `Results.floor_ms` is raised
    to that beginning. The target shard would otherwise infer that the job's earlier runs succeeded.
    """
    retention = state.retention
    results = retention.results.get(job.name)
    if job.uid > retention.since_index:
        return results
    results = results or Results(job.name)
    results = replace(results, floor_ms=max(results.floor_ms or 0, retention.since_ms))
    # Store the job's newest success explicitly if it is from before results were recorded. The
    # target shard would not record it when it evicts the run.
    own = state.run_indexes.get(job.name)
    for run in map(state.runs.__getitem__, reversed(own.done) if own else ()):
        time_ms = run.nominal_time_ms
        if run.state is RunState.SUCCEEDED and time_ms is not None and not is_rerun_name(run.name):
            if time_ms <= retention.since_ms and results.get(time_ms) is None:
                return results.with_result(time_ms, run.state)
            break
    return results
