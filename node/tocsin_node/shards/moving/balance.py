"""Plans the moves that even out the shards. It uses no state and makes no calls."""

from bisect import bisect_left, insort
from collections.abc import Collection, Mapping, Sequence

import msgspec

UNEVEN = 1.2  # a plan is made only if a shard has this many times its fair load
EVEN = 1.05  # and then continues down to this
GAP_SHARE = 0.9  # a group nearly as large as the gap between two shards would only swap them
STEPS_MAX = 1_000  # apart from those that empty a shard


class Group(msgspec.Struct, frozen=True, array_like=True):
    """Tied namespaces, which move together.

    Attributes:
        ties: each namespace, and why it is in the group. The first one has no reason.
        run_count: the occurrences of the next day.
        is_pinned: it must stay in its shard.
    """

    ties: dict[str, str]
    job_count: int
    run_count: int
    is_pinned: bool = False


def plan(
    groups: Mapping[int, Sequence[Group]], emptied: Collection[int] = ()
) -> list[tuple[Group, int, int]]:
    """Returns each group that should move, with its source and target. Heavier ones come first.

    A group's weight is its share of all jobs, for memory, plus its share of all runs, for CPU.

    Args:
        groups: by shard, including the shards that have none.
        emptied: shards that must give up all groups. If there are any, no other group moves.
    """
    listed = [(group, shard) for shard in sorted(groups) for group in groups[shard]]
    job_total = sum(group.job_count for group, _ in listed) or 1
    run_total = sum(group.run_count for group, _ in listed) or 1
    weights = [each.job_count / job_total + each.run_count / run_total for each, _ in listed]
    heaviest_first = sorted(range(len(listed)), key=lambda number: -weights[number])
    layout = _Layout([shard for shard in sorted(groups) if shard not in emptied], sum(weights))
    for number in sorted(heaviest_first, key=lambda number: listed[number][1] in emptied):
        group, shard = listed[number]
        shard = layout.lightest() if shard in emptied else shard
        layout.add(shard, weights[number], number, is_pinned=group.is_pinned)
    if not emptied and layout.overloaded(UNEVEN):
        for _ in range(STEPS_MAX):
            if not any(map(layout.relieve, layout.overloaded(EVEN))):
                break
    return [
        (*listed[number], layout.shards[number])
        for number in heaviest_first
        if layout.shards[number] != listed[number][1]
    ]


class _Layout:
    """The planned shard of each group, by the group's number."""

    def __init__(self, shards: Sequence[int], total: float) -> None:
        self.shards: dict[int, int] = {}
        self._mean = total / len(shards)
        self._loads = dict.fromkeys(shards, 0.0)
        self._pinned = dict.fromkeys(shards, 0.0)
        self._movable: dict[int, list[tuple[float, int]]] = {shard: [] for shard in shards}

    def add(self, shard: int, weight: float, number: int, *, is_pinned: bool = False) -> None:
        self.shards[number] = shard
        self._loads[shard] += weight
        if is_pinned:
            self._pinned[shard] += weight
        elif weight:
            insort(self._movable[shard], (weight, number))

    def lightest(self) -> int:
        return min(self._loads, key=self._loads.__getitem__)

    def overloaded(self, factor: float) -> list[int]:
        """The shards above a multiple of their fair load, heaviest first."""
        found = [shard for shard, load in self._loads.items() if load > factor * self._fair(shard)]
        return sorted(found, key=lambda shard: -self._loads[shard])

    def _fair(self, shard: int) -> float:
        """The mean, or more if the shard has a load that cannot be divided."""
        movable = self._movable[shard]
        return max(self._mean, self._pinned[shard], movable[-1][0] if movable else 0)

    def relieve(self, source: int) -> bool:
        """Moves the group that best fits the lightest shard. Returns whether any fits."""
        target, movable = self.lightest(), self._movable[source]
        heavy, light = self._loads[source], self._loads[target]
        wanted = min(heavy - self._mean, self._mean - light)
        near = bisect_left(movable, (wanted, 0))
        fitting = [
            at
            for at in (near - 1, near)
            if 0 <= at < len(movable) and movable[at][0] < GAP_SHARE * (heavy - light)
        ]
        if not fitting:
            return False
        weight, number = movable.pop(min(fitting, key=lambda at: abs(movable[at][0] - wanted)))
        self._loads[source] -= weight
        self.add(target, weight, number)
        return True
