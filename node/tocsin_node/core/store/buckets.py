"""Groups runs into buckets by log index, and iterates over the buckets in index order.

Insertion order is not enough, because a namespace that moves in brings runs with older indexes.
"""

from collections.abc import Iterator
from typing import TypeVar

from tocsin_node.core.store.sorted_ints import SortedInts

_V = TypeVar("_V")


class Buckets(dict[int, dict[str, _V]]):
    """A dict of buckets by integer key, which also keeps its keys sorted.

    Add and remove keys only with `open` and `close`. Plain iteration is not sorted, so use `first`
    and `sorted_keys`.
    """

    __slots__ = ("_keys",)

    def __init__(self) -> None:
        self._keys = SortedInts()

    def open(self, key: int) -> dict[str, _V]:
        """The bucket of a key, which is created if it is missing."""
        bucket = self.get(key)
        if bucket is None:
            bucket = self[key] = {}
            self._keys.add(key)
        return bucket

    def close(self, key: int) -> dict[str, _V]:
        """Removes and returns a bucket."""
        bucket = self.pop(key)
        self._keys.remove(key)
        return bucket

    def first(self) -> int:
        """The lowest key. There must be one."""
        return self._keys.first()

    def first_from(self, key: int) -> int | None:
        """The lowest stored key that is at least `key`; None if there is none."""
        return self._keys.first_from(key)

    def sorted_keys(self) -> Iterator[int]:
        return iter(self._keys)
