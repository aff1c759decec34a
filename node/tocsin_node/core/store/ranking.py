"""Finds the namespace that uses the most of a resource, for eviction, without a full scan."""

import abc
import heapq
from typing import TypeVar

# The `Holder.rank` of a namespace whose usage has grown since it was last put in the heap. No usage
# exceeds this value, so further growth causes no more calls to `Ranking.grew`.
_UNRANKED = 1 << 62
# The heap is rebuilt when it has more than two entries per `Holder`, plus this many.
_STALE_SPARE = 64


class Holder(abc.ABC):
    """One namespace's usage of a resource, which `held` returns.

    After raising `held` above `rank`, call `Ranking.grew`.
    """

    __slots__ = ("name", "rank")

    def __init__(self, name: str) -> None:
        self.name = name
        self.rank = -1  # the value of `held` when it was last put in the ranking's heap

    @property
    @abc.abstractmethod
    def held(self) -> int: ...


_H = TypeVar("_H", bound=Holder)


class Ranking(dict[str, _H]):
    """Each namespace's `Holder` by name, with a heap that finds the one that uses the most.

    The heap is updated only when `largest` is called.
    """

    __slots__ = ("_grown", "_heap")

    def __init__(self) -> None:
        self._grown: dict[str, _H] = {}
        self._heap: list[tuple[int, str]] = []  # negated rank, and name

    def grew(self, holder: _H) -> None:
        holder.rank = _UNRANKED
        self._grown[holder.name] = holder

    def remove(self, name: str) -> None:
        del self[name]
        self._grown.pop(name, None)

    def largest(self) -> _H:
        """The holder that uses the most; ties go by name. Some holder must have nonzero usage."""
        heap = self._heap
        if len(heap) > 2 * len(self) + _STALE_SPARE:
            heap.clear()
            self._grown.update(self)
        while self._grown:
            name, grown = self._grown.popitem()
            grown.rank = grown.held
            heapq.heappush(heap, (-grown.rank, name))
        while True:
            negated, name = heap[0]
            holder = self.get(name)
            if holder is None or holder.rank != -negated:
                heapq.heappop(heap)
            elif holder.held == holder.rank:
                return holder
            else:
                holder.rank = holder.held
                heapq.heapreplace(heap, (-holder.rank, name))
