"""Finds and replaces single entries of a job's undone work, without visiting the others.

The end of each run asks its job's list several questions, and a list can have over a thousand
entries. The index keeps each value that is asked for in a column, which is a list with one item for
each entry. A question is then a bisection or a search in C, and a change computes only the items of
the new entries. A column is built when it is first needed, so it costs a restore nothing.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, compress
from operator import attrgetter, itemgetter
from typing import Any

from tocsin_node.core.model import Period
from tocsin_node.core.undone import Entry

# By position, the entries that replace the one there.
type Changes = Mapping[int, Sequence[Entry]]

_run = attrgetter("run")


def rank(entry: Entry) -> tuple[bool, int]:
    """What sorts `Undone.entries`."""
    return entry.policy is None, entry.place_ms


def _last_ms(entry: Entry) -> int:
    return entry.bounds_ms[1]


def _length_ms(entry: Entry) -> int:
    """A count can span all times, so `EntryIndex.near` examines it anyway."""
    return 0 if entry.is_count else _last_ms(entry) - entry.place_ms


class EntryIndex:
    """Entries that are sorted by `rank`. A position is valid until the next `change`."""

    __slots__ = ("_columns", "_counts", "_longest_ms", "entries")

    def __init__(self, entries: tuple[Entry, ...]) -> None:
        self.entries = entries
        self._columns: dict[Callable[[Entry], Any], list[Any]] = {}
        self._counts: dict[Callable[[Entry], Any], Counter[Any]] = {}  # of some columns' values
        self._longest_ms: int | None = None  # no entry spans more; None until it is needed

    def column[T](self, read: Callable[[Entry], T]) -> list[T]:
        """What `read` returns for each entry. It names the column, so it must be a constant."""
        if read not in self._columns:
            self._columns[read] = list(map(read, self.entries))
        return self._columns[read]

    @property
    def policy_count(self) -> int:
        """How many entries have a policy. They come first."""
        if not self.entries or self.entries[0].policy is None:
            return 0
        return bisect_left(self.column(rank), (True,))

    def where[T](self, read: Callable[[Entry], T], value: T) -> list[int]:
        """The positions at which a column has a value."""
        found, at = [], -1
        for _ in range(self._counted(read).get(value, 0)):
            at = self.column(read).index(value, at + 1)
            found.append(at)
        return found

    def shared(self, read: Callable[[Entry], object]) -> Iterator[int]:
        """Yields the positions at which a column has a true value that it also has elsewhere."""
        column = self.column(read)
        positions = compress(range(len(column)), column)
        counts = map(self._counted(read).__getitem__, filter(None, column))
        return compress(positions, map((1).__lt__, counts))

    def _counted[T](self, read: Callable[[Entry], T]) -> Counter[T]:
        if read not in self._counts:
            self._counts[read] = Counter(self.column(read))
        return self._counts[read]

    def of_run(self, run: str) -> list[int]:
        """The positions of the entries with a run's name. A folded time has none."""
        return self.where(_run, run)

    def near(self, period: Period | None) -> list[int]:
        """The positions of all entries that have a time in a period, and of a few others."""
        if period is None:
            return []
        if self._longest_ms is None:
            self._longest_ms = max(map(_length_ms, self.entries), default=0)
        ranks, last_times = self.column(rank), self.column(_last_ms)
        first = bisect_right(ranks, (True, 0))  # Counts and the entries with a policy precede it.
        start = bisect_left(ranks, (True, period.from_ms - self._longest_ms), lo=first)
        end = bisect_right(ranks, (True, period.to_ms), lo=first)
        found = chain(range(first), range(start, end))
        return [at for at in found if last_times[at] >= period.from_ms]

    def change(self, changes: Changes, added: Iterable[Entry] = ()) -> None:
        """Replaces some entries and appends others. The order is that of a stable sort of all."""
        ranks = self.column(rank)
        new = [(rank(entry), at, entry) for at in changes for entry in changes[at]]
        new += ((rank(entry), len(ranks), entry) for entry in added)
        inserted: dict[int, list[Entry]] = {at: [] for at in changes}
        for own, at, entry in sorted(new, key=itemgetter(0, 1)):
            # Among entries of the same rank, it stays as close as it can to where it was.
            slot = min(max(at, bisect_left(ranks, own)), bisect_right(ranks, own))
            inserted.setdefault(slot, []).append(entry)
            if self._longest_ms is not None:
                self._longest_ms = max(self._longest_ms, _length_ms(entry))
        entries = list(self.entries)
        for at in sorted(inserted, reverse=True):
            replaced = slice(at, at + 1 if at in changes else at)
            entries[replaced] = inserted[at]
            for read, column in self._columns.items():
                values = list(map(read, inserted[at]))
                if read in self._counts:
                    _recount(self._counts[read], column[replaced], values)
                column[replaced] = values
        self.entries = tuple(entries)


def _recount[T](counts: Counter[T], old: list[T], new: list[T]) -> None:
    for value in new:
        counts[value] = counts.get(value, 0) + 1
    for value in old:
        counts[value] -= 1
        if not counts[value]:
            counts.pop(value)
