"""The tables that the home shard copies into every other shard's log, and how a shard stores them.

To copy another table, add it to `_TABLES`. Its records must be immutable objects, and the result of
`marker` must change whenever a record is added, replaced or removed.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from tocsin_node.core.access import (
    Binding,
    NamespacePolicy,
    Offboarding,
    Principal,
    SignInSession,
    Token,
)
from tocsin_node.core.command import CopyChecked, CopyRows
from tocsin_node.core.model import Host, Job, ScopeKind, ScopeLimits, ZoneRules
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.resources.limits import put_settings
from tocsin_node.core.rules.sharding import relay, seeds
from tocsin_node.core.rules.sharding.shards import merge_shard
from tocsin_node.core.sharding import Anchor, Placement, Shard
from tocsin_node.core.store.jobs import drop_copy, put_copy
from tocsin_node.core.store.state import State


class Table(NamedTuple):
    """A table that the home shard copies to every other shard.

    Attributes:
        rows: returns the records by key: the originals on the home shard, or the copy on another.
        put, remove: change a shard's copy. They must not raise, even for an unknown key.
        authenticates: for a table of credentials, whether a record is valid for authentication.
    """

    name: str
    row_type: Any
    rows: Callable[[State], Mapping[str, Any]]
    put: Callable[[State, Any], object]
    remove: Callable[[State, str], object]
    authenticates: Callable[[Any], bool] | None = None


def _enable_auth(state: State, enabled: bool) -> None:
    state.access.enabled = True


def _put_policy(state: State, policy: NamespacePolicy) -> None:
    state.access.put(policy)
    state.changed_gates[ScopeKind.NAMESPACE, policy.name] = None


def _remove_policy(state: State, name: str) -> None:
    state.access.namespaces.pop(name, None)
    state.changed_gates[ScopeKind.NAMESPACE, name] = None


def _put_mark(state: State, mark: Offboarding) -> None:
    state.access.put(mark)
    state.changed_gates[ScopeKind.NAMESPACE, mark.namespace] = None


def _put_session(state: State, session: SignInSession) -> None:
    state.access.sign_ins.remove_session(session.id)
    state.access.sign_ins.put_session(session)


def _queues(state: State) -> dict[str, ScopeLimits]:
    """The queues' settings, without the token bucket levels, which each shard keeps itself."""
    gates = (gate for gate in state.gates.values() if gate.kind is ScopeKind.QUEUE)
    return {gate.name: replace(gate, level=0, level_time_ms=0) for gate in gates}


def _remove_queue(state: State, name: str) -> None:
    if (ScopeKind.QUEUE, name) in state.gates:
        state.drop_gate((ScopeKind.QUEUE, name))


_TABLES = (
    Table(
        "auth",
        bool,
        lambda state: {"enabled": True} if state.access.enabled else {},
        _enable_auth,
        lambda state, key: None,  # Authentication is never turned off.
    ),
    Table(
        "admin_closed",
        bool,
        lambda state: {"closed": True} if state.access.is_admin_closed else {},
        lambda state, closed: state.access.close_admin_namespace(state.index),
        lambda state, key: None,  # The admin namespace is never reopened.
    ),
    Table("subscriptions", Job, relay.rows, put_copy, drop_copy),
    Table(
        "shards",
        Shard,
        lambda state: {str(key): each for key, each in state.sharding.shards.items()},
        merge_shard,
        lambda state, key: None,  # A removed shard keeps its record.
    ),
    Table(
        "directory",
        Placement,
        lambda state: state.sharding.directory,
        lambda state, placement: state.sharding.put(placement),
        lambda state, key: state.sharding.directory.pop(key, None),
    ),
    Table("hosts", Host, seeds.host_rows, seeds.put_host, seeds.remove_host),
    # "tzdata" must precede "zones", because a shard adopts the home shard's tzdata release only
    # while it has no time zones stored.
    Table("tzdata", str, seeds.release_rows, seeds.put_release, lambda state, key: None),
    Table("zones", ZoneRules, seeds.zone_rows, seeds.put_zone, lambda state, key: None),
    Table("queues", ScopeLimits, _queues, put_settings, _remove_queue),
    Table(
        "anchors",
        Anchor,
        lambda state: state.sharding.anchors,
        lambda state, anchor: state.sharding.put(anchor),
        lambda state, queue: state.sharding.drop_anchor(queue),
    ),
    Table(
        "offboarded",
        Offboarding,
        lambda state: state.access.offboarded,
        _put_mark,
        lambda state, key: state.access.offboarded.pop(key, None),
    ),
    Table(
        "namespaces",
        NamespacePolicy,
        lambda state: state.access.namespaces,
        _put_policy,
        _remove_policy,
    ),
    Table(
        "principals",
        Principal,
        lambda state: state.access.principals,
        lambda state, principal: state.access.put(principal),
        lambda state, key: state.access.principals.pop(key, None),
    ),
    Table(
        "bindings",
        Binding,
        lambda state: state.access.sign_ins.bindings,
        lambda state, binding: state.access.sign_ins.put_binding(binding),
        lambda state, key: state.access.sign_ins.remove_binding(key),
    ),
    Table(
        "tokens",
        Token,
        lambda state: state.access.tokens,
        lambda state, token: state.access.put(token),
        lambda state, key: state.access.tokens.pop(key, None),
        authenticates=lambda token: not (token.revoked or token.suspended),
    ),
    Table(
        "sign_ins",
        SignInSession,
        lambda state: state.access.sign_ins.sessions,
        _put_session,
        lambda state, key: state.access.sign_ins.remove_session(key),
        authenticates=lambda session: True,
    ),
)
TABLES: Mapping[str, Table] = {table.name: table for table in _TABLES}


def marker(state: State) -> object:
    """A value that changes whenever the home shard may have changed one of the copied tables."""
    access = state.access
    return (
        access.changed_index,
        len(access.sign_ins.sessions),
        state.sharding.put_count,
        state.index if state.changed_gates else 0,
        (state.schema, state.roster.change_count, state.tzdata, len(state.zones)),
        relay.originals(state),
    )


def decode_row(table: str, data: bytes) -> Any:
    """Decodes a record of a copied table. Raises KeyError or msgspec.DecodeError."""
    return msgspec.msgpack.decode(data, type=TABLES[table].row_type)


def copy_rows(state: State, command: CopyRows) -> Result:
    """Applies changed rows to this shard's copy of the home shard's tables.

    The command is rejected if the copy has changed since the sender read it, so that a delayed
    command cannot undo newer changes.
    """
    copied = state.sharding.copied
    if not state.sharding.shard_id:
        return Rejected(Reason.STALE_PLAN, "only a founded shard other than home keeps a copy")
    if command.revision != copied.revision or command.version < copied.newest:
        return Rejected(Reason.STALE_PLAN, "the shard's copy has changed since it was read")
    try:
        rows = [
            (TABLES[row.table], row.key, row.data and decode_row(row.table, row.data))
            for row in command.rows
        ]
    except (KeyError, msgspec.DecodeError) as error:
        return Rejected(Reason.SCHEMA_TOO_OLD, f"a copied row cannot be read: {error}")
    for table, key, record in rows:
        if record:
            table.put(state, record)
        else:
            table.remove(state, key)
    if rows:
        state.access.changed_index = state.index
    state.sharding.copied = replace(
        copied,
        revision=copied.revision + 1,
        version=command.version if command.last else copied.version,
        newest=command.newest,
    )
    return Applied()


def copy_checked(state: State, command: CopyChecked) -> Result:
    copied = state.sharding.copied
    state.sharding.copied = replace(copied, checked_term=max(copied.checked_term, command.term))
    return Applied()
