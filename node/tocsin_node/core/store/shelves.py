"""The order in which a namespace's finished runs, or their outputs, are evicted.

A "shelf" is one namespace's list of eviction candidates. It has three parts, evicted in this order:

1. `released`: runs that were spared as their job's newest, until a newer run of the job ended.

2. `fresh`: runs that eviction has not examined yet, oldest first.

3. `spared`: failures and each job's newest run, which eviction moves here from the other parts.

Shelves are filled lazily, so ending a run only raises its namespace's count. While a limit is
exceeded, eviction walks the cluster's runs in order of their end, as far as it needs to, and
"shelves" each one by appending it to `fresh`. Snapshots store how far the walk has come, and the
spared and released runs.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import chain, islice
from operator import attrgetter

from tocsin_node.core.store.counters import LeaseCounter
from tocsin_node.core.store.large_dict import keep_hashes
from tocsin_node.core.store.ranking import Holder, Ranking

FRONT_MIN = 8  # the fewest keys that are cached


def front_size(count: int) -> int:
    """Returns how many of the first keys to cache, for a dict of `count` keys used as a queue.

    To find a dict's first key, CPython scans past the slots of all keys deleted before it. Reading
    several keys at once pays for that scan less often.
    """
    return FRONT_MIN + count // 256


class Shelf(Holder):
    """One namespace's eviction candidates.

    `held` is the namespace's total usage, including runs that are not on the shelf yet.
    """

    __slots__ = ("_front", "_read", "counter", "fresh", "released", "spared")

    def __init__(self, counter: LeaseCounter, read: Callable[[LeaseCounter], int]) -> None:
        super().__init__(counter.scope[1])
        self.counter, self._read = counter, read
        self.fresh: dict[str, int] = keep_hashes({})  # end index by run, in rising order
        self.spared: OrderedDict[str, None] = OrderedDict()
        self.released: OrderedDict[str, None] = OrderedDict()
        # Caches the oldest items of `fresh`, oldest last. Some may have been removed from it since.
        self._front: list[tuple[str, int]] = []

    @property
    def held(self) -> int:
        return self._read(self.counter)

    def remove(self, run: str) -> None:
        """Removes a run. It can be absent if a parent that ended twice has misled the walk."""
        if self.fresh.pop(run, None) is None:
            (self.spared if run in self.spared else self.released).pop(run, None)

    def append(self, run: str, end_index: int) -> None:
        """Adds a run from another shard to the end of `fresh`, or moves it there."""
        self.fresh.pop(run, None)
        self.fresh[run] = end_index
        self._front.clear()

    def spare(self, run: str) -> None:
        self.remove(run)
        self.spared[run] = None
        self.counter.has_spared = True

    def release(self, run: str) -> None:
        self.remove(run)
        self.released[run] = None

    def oldest(self) -> str | None:
        """The next candidate for eviction: the first in `released`, or else in `fresh`."""
        if self.released:
            return next(iter(self.released))
        while self.fresh:
            if not self._front:
                self._front = list(islice(self.fresh.items(), front_size(len(self.fresh))))[::-1]
            run, end_index = self._front[-1]
            if self.fresh.get(run) == end_index:
                return run
            self._front.pop()
        return None


class Shelves(Ranking[Shelf]):
    """The shelves of one resource, by namespace."""

    __slots__ = ("next_index",)

    def __init__(self) -> None:
        super().__init__()
        # Runs that ended before this log index have been added to their shelves. It is replicated.
        self.next_index = 0

    def shelve(self, runs: list[str], end_index: int) -> None:
        """Appends runs to their shelves. Pass all the runs that ended at `end_index`."""
        for run in runs:
            self[run.partition("/")[0]].fresh[run] = end_index
        self.next_index = end_index + 1


def runs_in(shelves: Shelves, part: str) -> Iterator[str]:
    """The `spared` or `released` runs of all shelves, in the same order on every node."""
    return chain.from_iterable(map(attrgetter(part), map(shelves.get, sorted(shelves))))
