"""The order in which a namespace's finished runs, or their outputs, are evicted.

Every run enters `fresh`, which costs one dict insertion. Only eviction looks at what a run is: it
moves failures and each job's newest run to `spared`, and takes from there last. A spared run moves
to `released` when a newer run of its job ends. `fresh` follows from the runs. The other two depend
on past evictions, so snapshots store them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from itertools import chain, islice, takewhile
from operator import attrgetter, itemgetter

from tocsin_node.core.store.large_dict import keep_hashes
from tocsin_node.core.store.ranking import Holder, Ranking


def front_size(count: int) -> int:
    """How many keys to cache from the front of a dict that is used as a queue.

    Reaching the first key scans all the deleted slots before it. This spreads that cost.
    """
    return 8 + count // 256


class Shelf(Holder):
    """The runs of one namespace. `held` is their number, or the size of their outputs."""

    __slots__ = ("_front", "fresh", "released", "spared")

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.fresh: dict[str, int] = keep_hashes({})  # end index by run, in rising order
        self.spared: OrderedDict[str, None] = OrderedDict()
        self.released: OrderedDict[str, None] = OrderedDict()
        self._front: list[tuple[int, str]] = []  # of `fresh`, oldest last; some may have left

    def remove(self, run: str) -> None:
        if self.fresh.pop(run, None) is None:
            del (self.spared if run in self.spared else self.released)[run]

    def spare(self, run: str) -> None:
        self.remove(run)
        self.spared[run] = None

    def release(self, run: str) -> None:
        self.remove(run)
        self.released[run] = None

    def oldest(self) -> str | None:
        """The next run that is not spared. Runs that ended in one entry go by name.

        Call this only after the commands of an entry, so that no run joins a cached entry later.
        """
        if self.released:
            return next(iter(self.released))
        while self.fresh:
            if not self._front:
                self._fill_front()
            end_index, run = self._front[-1]
            if self.fresh.get(run) == end_index:
                return run
            self._front.pop()
        return None

    def _fill_front(self) -> None:
        items = iter(self.fresh.items())
        front = list(islice(items, front_size(len(self.fresh))))
        last_index = front[-1][1]
        front += takewhile(lambda item: item[1] == last_index, items)
        self._front = sorted([(end_index, run) for run, end_index in front], reverse=True)

    def sort(self) -> None:
        """Restores the order of `fresh` after runs were loaded from a snapshot."""
        items = sorted(self.fresh.items(), key=itemgetter(1))
        self.fresh = keep_hashes({})
        self.fresh.update(items)


def runs_in(shelves: Ranking[Shelf], part: str) -> Iterator[str]:
    """The `spared` or `released` runs of all shelves, in an order that every node shares."""
    return chain.from_iterable(map(attrgetter(part), map(shelves.get, sorted(shelves))))
