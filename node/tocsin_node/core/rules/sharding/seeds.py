"""Merges the home shard's records of hosts and time zones into another shard's own records.

The other tables that the home shard copies (copies.py) simply replace a shard's records. These must
be merged, because they also change through the shard's own log: workers join every shard, and each
shard applies a tzdata update itself.

The home shard sends these records once it has reached schema 7. Every node can read them by then,
so a shard accepts them even if it has not reached schema 7 itself.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import JoinHost, SetZones
from tocsin_node.core.model import Host, ZoneRules
from tocsin_node.core.rules.definitions import zones
from tocsin_node.core.rules.fan_out import hosts
from tocsin_node.core.store.state import State


def host_rows(state: State) -> Mapping[str, Host]:
    return state.roster.shared if state.schema >= schemas.SEEDED_SHARDS else {}


def put_host(state: State, row: Host) -> None:
    """Merges the home shard's record of a host into this shard's roster.

    A stored host with a `revision` of 0 was only copied from the home shard, and has never joined
    this shard itself.
    """
    own = state.roster.hosts.get((row.queue, row.name))
    if own is None:
        if hosts.cannot_join(state, JoinHost(row.name, (row.queue,), row.principal, ())) is None:
            state.roster.put(row)
        return
    merged = replace(own, join_time_ms=min(own.join_time_ms, row.join_time_ms))
    if not own.revision:
        merged = replace(row, missed=own.missed)
    elif own.absent_since_ms and not 0 < row.absent_since_ms <= own.absent_since_ms:
        # This shard has marked the host as absent, but the home shard has seen it more recently.
        absent_since_ms = row.absent_since_ms or own.absent_since_ms
        merged = replace(merged, labels=row.labels, absent_since_ms=absent_since_ms)
    state.roster.put(merged)


def remove_host(state: State, key: str) -> None:
    queue, _, name = key.partition(" ")
    own = state.roster.hosts.get((queue, name))
    if own is not None and not own.revision:
        state.roster.drop(own)


def release_rows(state: State) -> Mapping[str, str]:
    return (
        {"release": state.tzdata} if state.schema >= schemas.SEEDED_SHARDS and state.tzdata else {}
    )


def put_release(state: State, release: str) -> None:
    if not state.zones:  # no schedule uses this shard's own tzdata release yet
        state.tzdata = release


def zone_rows(state: State) -> Mapping[str, ZoneRules]:
    current = state.zones.items() if state.schema >= schemas.SEEDED_SHARDS else ()
    return {key: ZoneRules(key, named, state.zone_rules[key, named]) for key, named in current}


def put_zone(state: State, rules: ZoneRules) -> None:
    if rules.key not in state.zones:
        zones.set_zones(state, SetZones((rules,)))
