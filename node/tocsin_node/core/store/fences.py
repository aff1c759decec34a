"""Stores the fence of each resource until it expires."""

import heapq

from tocsin_node.core.model import Fence, namespace_of
from tocsin_node.core.shares import Holdings

FENCES_DROPPED_MAX = 500  # expired fences that one log entry may drop
# The heap of expiry times is rebuilt when it has more than two entries per fence, plus this many.
FENCE_ENDS_SPARE = 1_000


class Fences(dict[str, Fence]):
    """Fences by resource, including expired ones not yet dropped. Write only with `put`."""

    __slots__ = ("_drops_left", "_ends", "held")

    def __init__(self) -> None:
        self.held = Holdings()  # fence counts, by the namespace that last advanced the fence
        self._drops_left = 0
        self._ends: list[tuple[int, str]] = []  # heap of (expiry time, resource); some are outdated

    def begin_entry(self) -> None:
        self._drops_left = FENCES_DROPPED_MAX

    def put(self, fence: Fence) -> None:
        old = self.get(fence.resource)
        self[fence.resource] = fence
        self.held.add(namespace_of(fence.run), +1)
        if old is not None:
            self.held.add(namespace_of(old.run), -1)
        if old is not None and old.end_time_ms == fence.end_time_ms:
            return
        heapq.heappush(self._ends, (fence.end_time_ms, fence.resource))
        if len(self._ends) > 2 * len(self) + FENCE_ENDS_SPARE:
            self._ends = [(each.end_time_ms, name) for name, each in self.items()]
            heapq.heapify(self._ends)

    def remove(self, resource: str) -> None:
        self.held.add(namespace_of(self.pop(resource).run), -1)

    def drop_expired(self, now_ms: int) -> None:
        """Drops expired fences, oldest first, up to `FENCES_DROPPED_MAX` per log entry.

        Outdated heap entries do not count toward that limit. A replica that loaded a snapshot has
        no such entries, so counting them would make replicas drop different fences.
        """
        ends = self._ends
        while ends and ends[0][0] <= now_ms and self._drops_left > 0:
            end_time_ms, resource = heapq.heappop(ends)
            fence = self.get(resource)
            if fence is not None and fence.end_time_ms == end_time_ms:
                del self[resource]
                self.held.add(namespace_of(fence.run), -1)
                self._drops_left -= 1
