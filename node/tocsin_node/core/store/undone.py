"""Stores each job's undone work, with the indexes that bound its size and age."""

from itertools import compress
from operator import attrgetter

import msgspec

from tocsin_node.core.store.by_namespace import ByNamespace
from tocsin_node.core.store.entry_index import EntryIndex
from tocsin_node.core.store.pruned_heap import PrunedHeap
from tocsin_node.core.store.tally import Tally
from tocsin_node.core.undone import Entry, Undone

SHORT_MAX = 8  # entries of a list whose index is not kept, as many jobs can have such a list

time_of = attrgetter("time_ms")


class Ages:
    """A time for each of some jobs. It finds the oldest without a scan."""

    __slots__ = ("_heap", "_times")

    def __init__(self) -> None:
        self._times: dict[str, int] = {}
        self._heap = PrunedHeap[tuple[int, str]](self._is_current, distinct=True)

    def __len__(self) -> int:
        return len(self._times)

    def set(self, job: str, time_ms: int) -> None:
        """Sets a job's time, or removes it if `time_ms` is 0."""
        if not time_ms:
            self._times.pop(job, None)
        elif self._times.get(job) != time_ms:
            self._times[job] = time_ms
            self._heap.push((time_ms, job), most=2 * len(self._times))

    def time_ms(self, job: str) -> int:
        return self._times[job]

    def before(self, time_ms: float) -> str:
        """The job with the oldest time, if that is before `time_ms`; otherwise ""."""
        while (first := self._heap.first()) is not None and not self._is_current(first):
            self._heap.pop()
        return first[1] if first is not None and first[0] < time_ms else ""

    def _is_current(self, item: tuple[int, str]) -> bool:
        time_ms, job = item
        return self._times.get(job) == time_ms


class UndoneTable(ByNamespace[Undone]):
    """The records by job. A deleted job keeps its record for a while, in case it returns.

    Attributes:
        name_bytes: the size of the part names and keys in the entries.
        named: by job, the time of its oldest entry that has those.
        deleted: when each deleted job was deleted.
    """

    __slots__ = ("_indexes", "deleted", "name_bytes", "named")

    def __init__(self) -> None:
        super().__init__()
        self.name_bytes = Tally()
        self.named = Ages()
        self.deleted = Ages()
        self._indexes: dict[str, EntryIndex] = {}

    def index(self, job: str) -> EntryIndex:
        """The index of a job's entries. Whoever changes it must store its entries at once."""
        if job in self._indexes:
            return self._indexes[job]
        return EntryIndex(self[job].entries if job in self else ())

    def __setitem__(self, job: str, record: Undone) -> None:
        self._index(job, record)
        super().__setitem__(job, record)

    def __delitem__(self, job: str) -> None:
        self._index(job, Undone(job, ()))
        super().__delitem__(job)

    def _index(self, job: str, record: Undone) -> None:
        index = self._indexes.pop(job, None)
        if index is None or index.entries is not record.entries:
            index = EntryIndex(record.entries)
        if len(record.entries) > SHORT_MAX:
            self._indexes[job] = index
        sizes = index.column(_name_bytes)
        size = sum(sizes)
        self.name_bytes.add(job, size - self.name_bytes.of_job(job))
        self.named.set(job, min(compress(index.column(time_of), sizes)) if size else 0)
        self.deleted.set(job, record.deleted_ms)


def _name_bytes(entry: Entry) -> int:
    return len(entry.parts) + len(entry.key)


def rough_bytes(record: Undone) -> int:
    repeat_count = sum(len(entry.repeats) for entry in record.entries)
    source_bytes = len(msgspec.msgpack.encode(record.sources)) if record.sources else 0
    name_bytes = sum(map(_name_bytes, record.entries))
    return 400 * len(record.entries) + 9 * repeat_count + name_bytes + source_bytes
