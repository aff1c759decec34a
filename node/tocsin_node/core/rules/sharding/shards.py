"""Adds shards and changes their state. The home shard decides; other shards copy its list."""

from msgspec.structs import replace

from tocsin_node.core.command import AddShard, FoundShard, SetShardState
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.sharding import anchors, exclusive
from tocsin_node.core.sharding import HOME, SHARDS_MAX, Shard, ShardState
from tocsin_node.core.store.state import State

_ORDER = tuple(ShardState)  # a shard's state only moves forward


def add_shard(state: State, command: AddShard) -> Result:
    sharding, shard = state.sharding, Shard(command.id, command.port_offset)
    known = sharding.shards.get(shard.id)
    if known is not None and known.port_offset == shard.port_offset:
        return Applied(known, repeated=True)
    if sharding.shard_id != HOME or shard.id != max(sharding.shards, default=HOME) + 1:
        return Rejected(Reason.STALE_PLAN, "the list of shards has changed; retry")
    live = sharding.live()
    if len(live) >= SHARDS_MAX:
        return Rejected(Reason.SHARD_REFUSED, f"a cluster can have at most {SHARDS_MAX} shards")
    for other in live:
        if other.port_offset == shard.port_offset:
            message = f"shard {other.id} already has the port offset {shard.port_offset}"
            return Rejected(Reason.SHARD_REFUSED, message)
    if not sharding.is_sharded:
        anchors.anchor_all(state)
    sharding.put(shard)
    return Applied(shard)


def set_shard_state(state: State, command: SetShardState) -> Result:
    shard = state.sharding.shards.get(command.id)
    if shard is None:
        return Rejected(Reason.SHARD_NOT_FOUND, f"there is no shard {command.id}")
    if _ORDER.index(command.state) < _ORDER.index(shard.state):
        return Rejected(Reason.SHARD_REFUSED, f"shard {shard.id} is already {shard.state}")
    is_removal = command.state is ShardState.REMOVED and shard.state is not command.state
    if is_removal and (refused := cannot_remove(state, shard.id)):
        return refused
    changed = replace(shard, state=command.state)
    state.sharding.put(changed)
    return Applied(changed, repeated=changed == shard)


def cannot_remove(state: State, shard_id: int) -> Rejected | None:
    return exclusive.refusal(state) or _not_empty(state, shard_id)


def _not_empty(state: State, shard_id: int) -> Rejected | None:
    names = [each.namespace for each in state.sharding.directory.values() if each.shard == shard_id]
    if not names:
        return None
    owned = f"{len(names)} namespaces, such as" if len(names) > 1 else "the namespace"
    remedy = f"first run tocsin shard balance --empty {shard_id}"
    return Rejected(Reason.SHARD_REFUSED, f"shard {shard_id} owns {owned} {min(names)}; {remedy}")


def found_shard(state: State, command: FoundShard) -> Result:
    sharding = state.sharding
    if sharding.shard_id == command.id:
        return Applied(repeated=True)
    if sharding.is_sharded:
        return Rejected(Reason.SHARD_REFUSED, f"this log belongs to shard {sharding.shard_id}")
    sharding.shard_id = command.id
    sharding.put(Shard(command.id, command.port_offset))
    return Applied()


def merge_shard(state: State, shard: Shard) -> None:
    """Stores the home shard's record of a shard, if that shard is new or its state has advanced."""
    known = state.sharding.shards.get(shard.id)
    if known is None or _ORDER.index(known.state) < _ORDER.index(shard.state):
        state.sharding.put(shard)
