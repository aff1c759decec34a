"""The sections of a snapshot that are plain lists of rows: how each is read and loaded."""

from collections.abc import Callable, Iterable
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple

from tocsin_node.core.access import (
    AccessEvent,
    Binding,
    NamespacePolicy,
    Offboarding,
    Principal,
    SignInSession,
    Token,
)
from tocsin_node.core.cluster_records import Alarm, Term
from tocsin_node.core.copies import Copied
from tocsin_node.core.incidents import OpenIncident
from tocsin_node.core.model import (
    BulkOperation,
    ByteLimits,
    Fence,
    FinishDeadline,
    Host,
    Job,
    Pause,
    ScopeLimits,
    namespace_of,
)
from tocsin_node.core.movement import Arrival, Departure, Exclusive, Move
from tocsin_node.core.relay import Position, Relayed
from tocsin_node.core.rerun import Rerun
from tocsin_node.core.sharding import Anchor, Ownership, Placement, Shard
from tocsin_node.core.store.job_tables import JOB_TABLES, JobTable
from tocsin_node.core.store.jobs import put_copy
from tocsin_node.core.store.removed import Removed
from tocsin_node.core.store.retention import Results
from tocsin_node.core.store.runs import ENTER, shelve_runs
from tocsin_node.core.store.shelves import runs_in
from tocsin_node.core.store.state import State
from tocsin_node.core.store.transfers import Halt, Transfer
from tocsin_node.core.undone import Undone


def _load_finished(state: State, name: str) -> None:
    run = state.runs[name]
    ENTER[run.stage.state](state, state.index_for(run), run)


def _load_term(state: State, term: Term) -> None:
    state.terms.append(term)


def _load_fence(state: State, fence: Fence) -> None:
    state.fences.put(fence)


def _load_auth(state: State, enabled: bool) -> None:
    state.access.enabled = enabled


def _load_access(state: State, record: Principal | Token | NamespacePolicy) -> None:
    state.access.put(record)


def _load_sharding(state: State, record: Shard | Placement | Ownership | Anchor) -> None:
    state.sharding.put(record)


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


def _load_admin_evicted(state: State, sequence: int) -> None:
    state.access.admin_evicted_sequence = sequence


def _load_backup_time(state: State, time_ms: int) -> None:
    state.backup_time_ms = time_ms


def _load_clocks_start(state: State, time_ms: int) -> None:
    state.clocks_start_time_ms = time_ms


class Table(NamedTuple):
    """Describes a snapshot section of immutable rows.

    A section without rows is not written. Older nodes can therefore load a snapshot as long as the
    sections that they do not know are empty.
    """

    name: str
    row_type: Any
    rows: Callable[[State], Iterable[Any]]  # reads the rows, in the same order on every replica
    load: Callable[[State, Any], None]  # loads one row


def _shelf_table(resource: str, part: str) -> Table:
    """Builds the snapshot section for one list of eviction candidates; see store/shelves.py.

    `resource` is "finished" or "outputs", and `part` is "spared" or "released".
    """

    def load(state: State, name: str) -> None:
        shelf = getattr(state.usage, resource)[namespace_of(name)]
        (shelf.spare if part == "spared" else shelf.release)(name)

    return Table(
        f"{part}_{resource}", str, lambda state: runs_in(getattr(state.usage, resource), part), load
    )


def _pairs(name: str, row_type: Any, find: Callable[[State], dict[Any, Any]]) -> Table:
    """Builds the section of a dict whose rows are pairs of key and value."""

    def load(state: State, row: tuple[Any, Any]) -> None:
        find(state)[row[0]] = row[1]

    return Table(name, row_type, lambda state: find(state).items(), load)


def _records(name: str, row_type: Any, key: str) -> Table:
    """Builds the section of `State`'s dict `name`, which holds records by their field `key`."""

    def load(state: State, row: Any) -> None:
        getattr(state, name)[getattr(row, key)] = row

    return Table(name, row_type, lambda state: getattr(state, name).values(), load)


def _job_table(table: JobTable) -> Table:
    name, row_type = table.name, table.row_type
    if table.has_pairs:
        section = _pairs(name, row_type, attrgetter(name))
    else:
        section = _records(name, row_type, "job")
    return section._replace(load=table.load or section.load)


_JOB_TABLES = {table.name: _job_table(table) for table in JOB_TABLES}
# These sections are written after the jobs and runs, in this order. Add a section above the last
# row, unless it is one of `JOB_TABLES`.
TABLES = (
    Table(
        "finished", str, lambda state: chain.from_iterable(state.finished.pieces()), _load_finished
    ),
    Table("terms", Term, lambda state: state.terms, _load_term),
    Table("fences", Fence, lambda state: state.fences.values(), _load_fence),
    Table("gates", ScopeLimits, lambda state: state.gates.values(), State.put_gate),
    Table("wide", BulkOperation, lambda state: state.wide.values(), State.put_wide),
    _JOB_TABLES.pop("failing"),
    _JOB_TABLES.pop("dropped_events"),
    Table("auth", bool, lambda state: [True] if state.access.enabled else [], _load_auth),
    Table("principals", Principal, lambda state: state.access.principals.values(), _load_access),
    Table("tokens", Token, lambda state: state.access.tokens.values(), _load_access),
    Table(
        "namespaces", NamespacePolicy, lambda state: state.access.namespaces.values(), _load_access
    ),
    Table(
        "access_log",
        AccessEvent,
        lambda state: chain(state.access.admin_events, state.access.other_events()),
        lambda state, event: state.access.append(event, state.schema),
    ),
    Table(
        "byte_limits",
        ByteLimits,
        lambda state: [] if state.byte_limits == ByteLimits() else [state.byte_limits],
        _load_byte_limits,
    ),
    Table(
        "results",
        Results,
        lambda state: state.retention.results.values(),
        lambda state, results: state.retention.put(results),
    ),
    Table(
        "results_since",
        tuple[int, int],
        lambda state: state.retention.beginning(),
        lambda state, since: state.retention.begin(since),
    ),
    _pairs("evicted", tuple[str, int], lambda state: state.retention.evicted),
    Table("shelved", tuple[int, int], _shelved, _load_shelved),
    _shelf_table("finished", "spared"),
    _shelf_table("finished", "released"),
    _shelf_table("outputs", "spared"),
    _shelf_table("outputs", "released"),
    _pairs("request_floors", tuple[str, int], lambda state: state.requests.floors),
    Table(
        "admin_evicted",
        int,
        lambda state: filter(None, [state.access.admin_evicted_sequence]),
        _load_admin_evicted,
    ),
    _JOB_TABLES.pop("streaks"),
    _records("reruns", Rerun, "id"),
    Table("pauses", Pause, lambda state: state.pauses.values(), State.put_pause),
    Table("deadlines", FinishDeadline, lambda state: state.deadlines.values(), State.put_deadline),
    _JOB_TABLES.pop("reported"),
    _records("alarms", Alarm, "kind"),
    Table(
        "bindings",
        Binding,
        lambda state: state.access.sign_ins.bindings.values(),
        lambda state, binding: state.access.sign_ins.put_binding(binding),
    ),
    Table(
        "sign_ins",
        SignInSession,
        lambda state: state.access.sign_ins.sessions.values(),
        lambda state, session: state.access.sign_ins.put_session(session),
    ),
    Table(
        "hosts",
        Host,
        lambda state: state.roster.hosts.values(),
        lambda state, host: state.roster.put(host),
    ),
    Table(
        "transfers",
        Transfer,
        lambda state: state.transfers.incoming.values(),
        lambda state, transfer: state.transfers.put(transfer),
    ),
    Table(
        "transfer_pieces",
        tuple[tuple[int, int], bytes],
        lambda state: state.transfers.pieces.items(),
        lambda state, row: state.transfers.load_piece(row),
    ),
    Table(
        "halts",
        tuple[str, tuple[Halt, ...]],
        lambda state: state.transfers.halts.items(),
        lambda state, row: state.transfers.load_halts(row),
    ),
    Table(
        "shard",
        tuple[int, int],
        lambda state: state.sharding.identity(),
        lambda state, row: state.sharding.load_identity(row),
    ),
    Table("shards", Shard, lambda state: state.sharding.shards.values(), _load_sharding),
    Table("directory", Placement, lambda state: state.sharding.directory.values(), _load_sharding),
    Table("ownership", Ownership, lambda state: state.sharding.ownership.values(), _load_sharding),
    Table("anchors", Anchor, lambda state: state.sharding.anchors.values(), _load_sharding),
    _pairs("old_workers", tuple[str, int], lambda state: state.sharding.old_workers),
    Table(
        "copied",
        Copied,
        lambda state: [] if state.sharding.copied == Copied() else [state.sharding.copied],
        _load_copied,
    ),
    Table("moves", Move, lambda state: state.moves.history.values(), _load_move),
    Table("exclusive", Exclusive, lambda state: filter(None, [state.moves.exclusive]), _load_move),
    Table("departure", Departure, lambda state: filter(None, [state.moves.departure]), _load_move),
    Table("arrival", Arrival, lambda state: filter(None, [state.moves.arrival]), _load_move),
    Table(
        "removed_logs",
        tuple[int, AccessEvent],
        lambda state: (
            (shard, event)
            for shard, log in state.access.removed_logs.items()
            for event in log.events()
        ),
        lambda state, row: state.access.keep(*row),
    ),
    Table(
        "admin_closed",
        bool,
        lambda state: [True] if state.access.is_admin_closed else [],
        lambda state, closed: state.access.close_admin_namespace(state.index),
    ),
    Table("relay_copies", Job, lambda state: state.relay.copies.values(), put_copy),
    Table(
        "relay_outbox",
        Relayed,
        lambda state: state.relay.outbox,
        lambda state, relayed: state.relay.append(relayed),
    ),
    _pairs("relay_dropped", tuple[str, int], lambda state: state.relay.dropped),
    _pairs("relay_received", tuple[int, Position], lambda state: state.relay.received),
    Table(
        "incidents",
        OpenIncident,
        lambda state: state.incidents.rows(),
        lambda state, part: state.incidents.put(part),
    ),
    _JOB_TABLES.pop("pause_times"),
    _JOB_TABLES.pop("withheld"),
    _JOB_TABLES.pop("last_runs"),
    _JOB_TABLES.pop("dropped_runs"),
    _JOB_TABLES.pop("dismissed"),
    _pairs("token_uses", tuple[str, int], lambda state: state.access.token_uses),
    Table(
        "backup_time", int, lambda state: filter(None, [state.backup_time_ms]), _load_backup_time
    ),
    Table(
        "offboarded",
        Offboarding,
        lambda state: state.access.offboarded.values(),
        lambda state, mark: state.access.put(mark),
    ),
    Table(
        "removed",
        Removed,
        lambda state: state.removed.rows(state.removed.by_namespace),
        lambda state, record: state.removed.put(record),
    ),
    Table(
        "deleted_schedules",
        Removed,
        lambda state: state.deleted_schedules.rows(state.deleted_schedules.by_namespace),
        lambda state, record: state.deleted_schedules.put(record),
    ),
    _records("undone", Undone, "job"),
    Table(
        "clocks_start",
        int,
        lambda state: filter(None, [state.clocks_start_time_ms]),
        _load_clocks_start,
    ),
    *_JOB_TABLES.values(),  # those that have no place above
)
