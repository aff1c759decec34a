"""Keeps each fence in one shard, because tokens of different shards cannot be compared.

With `auth:`, namespaces whose prefixes overlap share a shard, and home checks this when it grants a
prefix or places a namespace. Without `auth:`, a fence is stored in the shard of the namespace that
its name starts with, or else in the home shard.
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
    """Rejects a write, and names the move that would allow it."""
    message = f"{problem}; to allow this, run `tocsin shard move {namespace} --to {shard}`"
    return Rejected(Reason.SHARDS_TIED, message, {"namespace": namespace, "shard": str(shard)})


def fence_namespace(state: State, fence: Fence) -> str:
    """The namespace that a fence moves with; "" if it stays at home."""
    return namespace_of(fence.run) if state.access.enabled else _named(fence.resource)


def _named(resource: str) -> str:
    return namespace_of(resource) if "/" in resource else ""


def advance_refusal(state: State, command: AdvanceFence) -> Rejected | None:
    """Without `auth:`, rejects a fence that lives in another shard."""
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
    """For each namespace with a tie, all that it is tied to, including itself."""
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
    """At home, the shard of a namespace; None if it can still be placed anywhere."""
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
    """At home, rejects a new set of policies whose fence prefixes would tie two shards."""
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
    """At home, whether a move of the namespace has begun and not ended."""
    move = state.moves.unfinished()
    return move is not None and namespace in move.namespaces
