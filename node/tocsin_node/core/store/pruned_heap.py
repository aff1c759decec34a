"""A heap that drops its outdated items a few at a time, so that no push takes long."""

from collections.abc import Callable, Iterator
from heapq import heappop, heappush
from typing import Any, Generic, TypeVar

STEP = 16  # items that one push checks while the heap is being pruned

_Item = TypeVar("_Item", bound=tuple[Any, ...])


class PrunedHeap(Generic[_Item]):
    """A min-heap whose items can become outdated. `first` and `pop` may return outdated items.

    To prune, it starts a new heap, and each push moves a few valid items over from the old one.
    They are taken from the end of the old list, so that the rest of that list remains a valid heap.

    Args:
        distinct: also drop repeats of an item. The items must then be hashable.
    """

    __slots__ = ("_distinct", "_is_valid", "_moved", "_new", "_old")

    def __init__(self, is_valid: Callable[[_Item], bool], *, distinct: bool = False) -> None:
        self._is_valid, self._distinct = is_valid, distinct
        self._new: list[_Item] = []
        self._old: list[_Item] = []
        self._moved: set[_Item] = set()

    def __len__(self) -> int:
        return len(self._new) + len(self._old)

    def __iter__(self) -> Iterator[_Item]:
        return iter(self._old + self._new)

    def push(self, item: _Item, most: int) -> None:
        """Adds an item. Pruning begins once the heap has more than `most` items."""
        heappush(self._new, item)
        if not self._old and len(self._new) > most:
            self._old, self._new = self._new, []
            self._moved.clear()
        if self._old:
            self._prune()

    def first(self) -> _Item | None:
        """The least item; None if there is none."""
        heap = self._with_first()
        return heap[0] if heap else None

    def pop(self) -> _Item:
        """Removes and returns the least item."""
        return heappop(self._with_first())

    def up_to(self, key: Any) -> Iterator[_Item]:
        """Yields the items whose first value is at most `key`, in no order.

        If the heap changes meanwhile, some may be missed or repeated.
        """
        for heap in (self._old, self._new):
            branches = [0]
            while branches:
                if (at := branches.pop()) < len(heap) and heap[at][0] <= key:
                    branches += (2 * at + 1, 2 * at + 2)
                    yield heap[at]

    def _with_first(self) -> list[_Item]:
        old, new = self._old, self._new
        return old if old and (not new or old[0] < new[0]) else new

    def _prune(self) -> None:
        for _ in range(min(STEP, len(self._old))):
            item = self._old.pop()
            if self._is_valid(item) and not (self._distinct and item in self._moved):
                heappush(self._new, item)
                if self._distinct:
                    self._moved.add(item)
        if not self._old:
            self._moved.clear()
