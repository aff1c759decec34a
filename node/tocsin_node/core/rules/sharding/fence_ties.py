"""Keeps each fence in one shard, because fencing tokens of different shards cannot be compared.

A fence is a named record of the highest fencing token seen so far. A handler advances it with its
own token before a write, and is refused if a newer attempt has done so.

With authentication (`auth:` in the cluster file), a namespace may use fences whose names start with
a prefix granted to it. Namespaces whose prefixes overlap must share a shard. The home shard checks
this when it grants a prefix or assigns a namespace to a shard. If a prefix is taken from one
namespace and granted to another, the two must share a shard until the fences that the first one
last advanced under that prefix expire.

Without authentication, a fence is stored in the shard of the namespace that its name starts with,
or else in the home shard. Every namespace that has advanced the fence must be in that shard too.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tocsin_node.core import schemas
from tocsin_node.core.access import NamespacePolicy
from tocsin_node.core.command import AdvanceFence
from tocsin_node.core.model import DEFAULT_NAMESPACE, Fence, ScopeKind, namespace_of
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules.sharding import ownership
from tocsin_node.core.sharding import HOME
from tocsin_node.core.store.state import State

EARLIER_MAX = 1_000  # how many of the namespaces that recently advanced a fence are remembered
_NAMESPACE = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")


class Tie(NamedTuple):
    one: str
    other: str
    reason: str


def tie_refusal(problem: str, namespace: str, shard: int) -> Rejected:
    """Returns the error for a write that needs two namespaces of different shards to share one.

    The message suggests the fix: moving `namespace` to `shard`.
    """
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


def earlier_users(state: State, fence: Fence, run: str) -> tuple[tuple[str, int], ...]:
    """Returns the new value of `Fence.earlier` for when `run` advances an unexpired fence.

    The value lists the other namespaces that have advanced the fence, each with the time at which
    its advance expires.
    """
    if state.schema < schemas.FENCE_TIES or state.access.enabled:
        return ()
    left_out = namespace_of(run), _named(fence.resource)
    return tuple(each for each in _users(state, fence) if each[0] not in left_out)[-EARLIER_MAX:]


def _users(state: State, fence: Fence) -> Iterator[tuple[str, int]]:
    """Yields each namespace whose advance of a fence has not expired, with its expiry time."""
    for user, end_ms in (*fence.earlier, (namespace_of(fence.run), fence.end_time_ms)):
        if min(end_ms, fence.end_time_ms) > state.time_ms:
            yield user, end_ms


class Pin(NamedTuple):
    """A namespace's use of a fence that ties the namespace to the home shard.

    The fence is stored in the home shard because its name does not begin with a namespace that has
    jobs.

    Attributes:
        is_movable: whether the fence's name begins with a valid namespace name, so that a move can
            take the fence to another shard.
    """

    namespace: str
    resource: str
    is_movable: bool


def pins(state: State) -> Iterator[Pin | None]:
    """Yields each use of a fence that ties a namespace to the home shard. Call this only there.

    Also yields None after each fence, so that the caller can let other tasks run.
    """
    for fence in () if state.access.enabled else list(state.fences.values()):
        keeper = _named(fence.resource)
        if state.sharding.holds(keeper) and not state.jobs_by_namespace.get(keeper):
            is_movable = state.schema >= schemas.FENCE_TIES and bool(_NAMESPACE.fullmatch(keeper))
            for user, _ in _users(state, fence):
                yield Pin(user, fence.resource, is_movable)
        yield None


def _shared_names(state: State) -> Iterator[Tie | None]:
    for fence in list(state.fences.values()):
        keeper = _named(fence.resource)
        for user, _ in _users(state, fence):
            if user != keeper and _NAMESPACE.fullmatch(keeper):
                yield Tie(keeper, user, f"a run of {user} has advanced the fence {fence.resource}")
        yield None


def _handovers(state: State) -> Iterator[Tie | None]:
    holders = Holders(
        (prefix, policy.name)
        for policy in state.access.namespaces.values()
        for prefix in (f"{policy.name}/", *policy.fence_prefixes)
    )
    for fence in list(state.fences.values()):
        user, resource = namespace_of(fence.run), fence.resource
        # `user` is the namespace that last advanced the fence. If `user` is still allowed to
        # advance it, its prefix overlaps those of any other namespaces that are allowed to, so
        # `overlaps` already yields those ties.
        if fence.end_time_ms > state.time_ms and not state.access.policy(user).allows_fence(
            resource
        ):
            for holder in holders.of(resource):
                yield Tie(user, holder, f"{holder} has taken over the fence {resource} from {user}")
        yield None


class Holders:
    """Finds the namespaces that may use a fence, given (fence prefix, namespace) pairs."""

    def __init__(self, grants: Iterable[tuple[str, str]]) -> None:
        self._by_prefix: dict[str, list[str]] = defaultdict(list)
        for prefix, namespace in grants:
            self._by_prefix[prefix].append(namespace)
        self._lengths = sorted(set(map(len, self._by_prefix)))

    def of(self, resource: str) -> Iterator[str]:
        for length in self._lengths:
            if length <= len(resource):
                yield from self._by_prefix.get(resource[:length], ())


def inherited_from(state: State, namespace: str) -> Iterator[str]:
    """Yields the namespace that last advanced each fence under a prefix granted to `namespace`.

    Only this shard's unexpired fences are considered.
    """
    prefixes = state.access.policy(namespace).fence_prefixes
    for fence in state.fences.values() if prefixes and state.access.enabled else ():
        if fence.resource.startswith(prefixes) and fence.end_time_ms > state.time_ms:
            yield namespace_of(fence.run)


def ties(state: State) -> Iterator[Tie | None]:
    """Yields each pair of namespaces that must share a shard because of fences.

    Also yields None at intervals, so that the caller can let other tasks run.
    """
    yield from overlaps(state.access.namespaces.values())
    if state.schema >= schemas.FENCE_TIES:
        yield from _handovers(state) if state.access.enabled else _shared_names(state)
    elif not state.access.enabled:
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
        or namespace in state.removed.by_namespace
        or namespace in state.deleted_schedules.by_namespace
        or bool(state.undone.within(namespace))
        or namespace in state.retention.evicted
    ):
        return True
    if state.access.enabled:
        return namespace in state.fences.held
    prefix = f"{namespace}/"
    return any(resource.startswith(prefix) for resource in state.fences)


def grant_refusal(state: State, policies: Iterable[NamespacePolicy]) -> Rejected | None:
    """Rejects policies that give overlapping fence prefixes to namespaces in different shards.

    Call this only on the home shard.
    """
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
