"""Keeps each fence in one shard, because fencing tokens of different shards cannot be compared.

With authentication (`auth:` in the cluster file), a namespace may use fences whose names start with
a prefix granted to it. Namespaces whose prefixes overlap must share a shard. The home shard checks
this when it grants a prefix or assigns a namespace to a shard.

Without authentication, a fence is stored in the shard of the namespace that its name starts with,
or else in the home shard.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tocsin_node.core.access import NamespacePolicy
from tocsin_node.core.command import AdvanceFence
from tocsin_node.core.model import DEFAULT_NAMESPACE, Fence, ScopeKind, namespace_of
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules.sharding import ownership
from tocsin_node.core.sharding import HOME
from tocsin_node.core.store.state import State


class Tie(NamedTuple):
    one: str
    other: str
    reason: str


def tie_refusal(problem: str, namespace: str, shard: int) -> Rejected:
    """Returns the error for a write that would tie two shards, with a move that would allow it."""
    message = f"{problem}; to allow this, run `tocsin shard move {namespace} --to {shard}`"
    return Rejected(Reason.SHARDS_TIED, message, {"namespace": namespace, "shard": str(shard)})


def fence_namespace(state: State, fence: Fence) -> str:
    """The namespace that a fence moves with; "" if the fence always stays in the home shard."""
    return namespace_of(fence.run) if state.access.enabled else _named(fence.resource)


def _named(resource: str) -> str:
    return namespace_of(resource) if "/" in resource else ""


def advance_refusal(state: State, command: AdvanceFence) -> Rejected | None:
    """Without authentication, refuses to advance a fence that belongs to another shard."""
    sharding, namespace = state.sharding, _named(command.resource)
    if not sharding.is_sharded or state.access.enabled:
        return None
    refused = ownership.refusal(state, namespace)
    if refused is None or refused.reason is Reason.NAMESPACE_MOVING:
        return refused
    own, shard = namespace_of(command.run), int(refused.detail.get("shard", HOME))
    problem = (
        f"fence {command.resource} is in shard {shard}, and namespace {own} is in shard "
        f"{sharding.shard_id} (a fence whose name begins with {own}/ is always allowed)"
    )
    return tie_refusal(problem, own, shard)


def ties(state: State) -> Iterator[Tie]:
    yield from overlaps(state.access.namespaces.values())
    if not state.access.enabled:
        used = {(_named(each.resource), namespace_of(each.run)) for each in state.fences.values()}
        for keeper, user in sorted(used):
            if keeper != user and state.jobs_by_namespace.get(keeper):
                yield Tie(keeper, user, f"a run of {user} has advanced a fence of {keeper}")


def overlaps(policies: Iterable[NamespacePolicy]) -> Iterator[Tie]:
    """Yields a tie for each fence prefix that begins with another namespace's prefix.

    The tie is to the namespace with the shortest such prefix.
    """
    by_name = {each.name: each.fence_prefixes for each in policies}
    prefixes = [(prefix, name) for name, granted in by_name.items() for prefix in granted]
    if not prefixes:
        return
    prefixes += [(f"{name}/", name) for name in dict.fromkeys((DEFAULT_NAMESPACE, *by_name))]
    prefixes.sort()
    shortest, holder = prefixes[0]
    for prefix, name in prefixes:
        if not prefix.startswith(shortest):
            shortest, holder = prefix, name
        elif name != holder:
            reason = f"the fence prefixes {shortest} of {holder} and {prefix} of {name} overlap"
            yield Tie(holder, name, reason)


def groups(found: Iterable[Tie]) -> dict[str, list[str]]:
    """Maps each tied namespace to its group: itself and all it is tied to, directly or not."""
    neighbours: dict[str, list[str]] = defaultdict(list)
    for one, other, _ in found:
        neighbours[one].append(other)
        neighbours[other].append(one)
    grouped: dict[str, list[str]] = {}
    for first in neighbours:
        if first not in grouped:
            group = grouped[first] = [first]
            for name in group:  # the loop appends to `group`
                for other in neighbours[name]:
                    if other not in grouped:
                        grouped[other] = group
                        group.append(other)
    return grouped


def located(state: State, namespace: str) -> int | None:
    """The shard of a namespace; None if it has none yet. Call this only on the home shard."""
    if (placement := state.sharding.directory.get(namespace)) is not None:
        return placement.shard
    return HOME if _has_data(state, namespace) else None


def _has_data(state: State, namespace: str) -> bool:
    if (
        namespace in state.jobs_by_namespace
        or namespace in state.usage.calendars
        or (ScopeKind.NAMESPACE, namespace) in state.gates
        or namespace in state.requests.owners
        or namespace in state.requests.floors
        or namespace in state.retention.evicted
    ):
        return True
    if state.access.enabled:
        return namespace in state.fences.held
    prefix = f"{namespace}/"
    return any(resource.startswith(prefix) for resource in state.fences)


def grant_refusal(state: State, policies: Iterable[NamespacePolicy]) -> Rejected | None:
    """Rejects policies whose fence prefixes would tie two shards. Runs on the home shard."""
    after = list(overlaps(policies))
    before = groups(overlaps(state.access.namespaces.values()))
    grouped, checked = groups(after), set[str]()
    for one, other, reason in after:
        if one in checked or (one in before and before[one] is before.get(other)):
            continue
        checked.update(grouped[one])
        shards: dict[int, str] = {}
        for name in grouped[one]:
            if is_moving(state, name):
                return ownership.moving(name)
            if (shard := located(state, name)) is not None:
                shards.setdefault(shard, name)
        if len(shards) > 1:
            (shard, stays), (away, moves), *_ = shards.items()
            problem = f"{reason}, but {stays} is in shard {shard} and {moves} is in shard {away}"
            return tie_refusal(problem, moves, shard)
    return None


def is_moving(state: State, namespace: str) -> bool:
    """Whether a move of the namespace is in progress. Call this only on the home shard."""
    move = state.moves.unfinished()
    return move is not None and namespace in move.namespaces
