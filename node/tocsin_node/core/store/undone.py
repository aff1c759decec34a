"""Stores each job's undone work, with the indexes that bound its size and age."""

import msgspec

from tocsin_node.core.store.by_namespace import ByNamespace
from tocsin_node.core.store.pruned_heap import PrunedHeap
from tocsin_node.core.store.tally import Tally
from tocsin_node.core.undone import Undone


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

    __slots__ = ("deleted", "name_bytes", "named")

    def __init__(self) -> None:
        super().__init__()
        self.name_bytes = Tally()
        self.named = Ages()
        self.deleted = Ages()

    def __setitem__(self, job: str, record: Undone) -> None:
        self._index(job, record)
        super().__setitem__(job, record)

    def __delitem__(self, job: str) -> None:
        self._index(job, Undone(job, ()))
        super().__delitem__(job)

    def _index(self, job: str, record: Undone) -> None:
        before = name_bytes(self[job]) if job in self else 0
        self.name_bytes.add(job, name_bytes(record) - before)
        times = (entry.time_ms for entry in record.entries if entry.parts or entry.key)
        self.named.set(job, min(times, default=0))
        self.deleted.set(job, record.deleted_ms)


def name_bytes(record: Undone) -> int:
    return sum(len(entry.parts) + len(entry.key) for entry in record.entries)


def rough_bytes(record: Undone) -> int:
    repeat_count = sum(len(entry.repeats) for entry in record.entries)
    source_bytes = len(msgspec.msgpack.encode(record.sources)) if record.sources else 0
    return 400 * len(record.entries) + 9 * repeat_count + name_bytes(record) + source_bytes
