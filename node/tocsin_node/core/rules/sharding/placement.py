"""Assigns a new namespace to a shard. The home shard chooses, and the chosen shard accepts it."""

from tocsin_node.core import schemas
from tocsin_node.core.command import (
    AdoptNamespace,
    ApplyJobs,
    Command,
    CreateJob,
    CreateJobs,
    PauseGate,
    PlaceNamespace,
    SetCalendar,
    SetGate,
)
from tocsin_node.core.model import DEFAULT_NAMESPACE
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.sharding import exclusive, fence_ties, ownership, touches
from tocsin_node.core.sharding import HOME, Ownership, Phase, Placement, ShardState
from tocsin_node.core.store.state import State

PLACEMENTS_MAX = 100_000  # the most namespaces that can be assigned to shards

_CREATING = (CreateJob, CreateJobs, ApplyJobs, SetCalendar, SetGate, PauseGate)


def place_namespace(state: State, command: PlaceNamespace) -> Result:
    """Assigns a namespace to a shard, and returns the `Placement`.

    The assigned shard can differ from the requested one if the namespace, or a namespace tied to
    it, already has a shard.
    """
    sharding, namespace = state.sharding, command.namespace
    if sharding.shard_id != HOME:
        message = f"only shard {HOME} can place a namespace"
        return Rejected(Reason.WRONG_SHARD, message, {"shard": str(HOME)})
    if (known := sharding.directory.get(namespace)) is not None:
        return Applied(known, repeated=True)
    if (refused := exclusive.placement_refusal(state)) is not None:
        return refused
    shard = _choose(state, command)
    if isinstance(shard, Rejected):
        return shard
    placement = Placement(namespace, shard, state.index)
    sharding.put(placement)
    if shard == HOME:
        sharding.put(Ownership(namespace, state.index, Phase.ACTIVE))
    return Applied(placement)


def _choose(state: State, command: PlaceNamespace) -> int | Rejected:
    if fence_ties.located(state, command.namespace) == HOME:
        return HOME
    if len(state.sharding.directory) >= PLACEMENTS_MAX:
        message = f"a sharded cluster can have at most {PLACEMENTS_MAX} namespaces"
        return Rejected(Reason.QUOTA_EXCEEDED, message)
    if (tied := _shard_of_ties(state, command.namespace)) is not None:
        return tied
    shard = state.sharding.shard(command.shard)
    if shard is None or shard.state is not ShardState.ACTIVE:
        return Rejected(Reason.SHARD_NOT_FOUND, f"there is no active shard {command.shard}")
    return shard.id


def _shard_of_ties(state: State, namespace: str) -> int | Rejected | None:
    groups = fence_ties.groups(fence_ties.overlaps(state.access.namespaces.values()))
    # Sort the namespaces so that all replicas choose the same shard. A replica that loaded a
    # snapshot may store the fences in another order.
    users = (
        sorted(set(fence_ties.inherited_from(state, namespace)))
        if state.schema >= schemas.FENCE_TIES
        else []
    )
    for other in (*groups.get(namespace, ()), *users):
        if fence_ties.is_moving(state, other):
            return ownership.moving(other)
        if (shard := fence_ties.located(state, other)) is not None:
            return shard
    return None


def first_write_refusal(state: State, command: Command) -> Rejected | None:
    """Rejects a new namespace's first write to the home shard if it is tied to another shard."""
    if state.sharding.shard_id != HOME or not isinstance(command, _CREATING):
        return None
    for namespace in touches.namespaces(state, command):
        may_have_ties = namespace in state.access.namespaces or namespace == DEFAULT_NAMESPACE
        if may_have_ties and fence_ties.located(state, namespace) is None:
            tied = _shard_of_ties(state, namespace)
            if isinstance(tied, Rejected):
                return tied
            if tied not in (None, HOME):
                message = (
                    f"a fence prefix ties the new namespace {namespace} to shard {tied}; send "
                    "the request again without naming a shard"
                )
                return Rejected(Reason.SHARDS_TIED, message, {"namespace": namespace})
    return None


def adopt_namespace(state: State, command: AdoptNamespace) -> Result:
    """Makes this shard the owner of a new namespace. Only a move changes the owner later."""
    sharding, namespace = state.sharding, command.namespace
    if namespace in sharding.ownership or sharding.shard_id == HOME:
        return ownership.refusal(state, namespace) or Applied(repeated=True)
    sharding.put(Ownership(namespace, command.epoch, Phase.ACTIVE))
    # `epoch` is the index of the home shard's log entry that assigned the namespace. Make this
    # shard's later indexes higher than that. A client that began watching the namespace on the home
    # shard can then resume here from its last revision.
    sharding.raise_index(command.epoch)
    return Applied()
