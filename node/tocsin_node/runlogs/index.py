"""The sizes and owners of one member's logs, and which log to delete next."""

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from tocsin_node.core import shares


class Entry(NamedTuple):
    size: int
    inodes: int
    namespace: str  # empty for a log that release 0.2.0 stored
    job: str  # identifies the job among all namespaces
    failed: bool
    written_s: float  # Unix time


class LogIndex:
    """Orders logs for deletion. In a namespace, failures and each job's newest log go last."""

    def __init__(self, entries: Iterable[tuple[str, Entry]] = ()) -> None:
        self.sizes = shares.Holdings()
        self.inodes = shares.Holdings()
        self.counts = shares.Holdings()
        self.entries: OrderedDict[str, Entry] = OrderedDict()  # least recently written first
        self._newest: dict[str, str] = {}  # by job
        # By namespace, whether the logs go last, and whether only those with inodes are listed.
        self._queues: dict[tuple[str, bool, bool], OrderedDict[str, None]] = {}
        for key, entry in sorted(entries, key=lambda item: (item[1].written_s, item[0])):
            self.put(key, entry)

    def oldest(self) -> str | None:
        return next(iter(self.entries), None)

    def victim(self, held: Mapping[str, int]) -> str:
        """The log to delete from the namespace that holds the most of a resource."""
        namespace, for_inodes = shares.largest(held), held is self.inodes
        first = self._queues.get((namespace, False, for_inodes))
        return next(iter(first or self._queues[namespace, True, for_inodes]))

    def put(self, key: str, entry: Entry) -> None:
        """Records a log that was just written."""
        if key in self.entries:
            self.remove(key)
        previous = self._newest.get(entry.job)
        if previous is not None and not self.entries[previous].failed:
            self._dequeue(previous)
            self._enqueue(previous, goes_last=False)
        self.entries[key] = entry
        self.sizes.add(entry.namespace, entry.size)
        self.inodes.add(entry.namespace, entry.inodes)
        self.counts.add(entry.namespace, 1)
        if entry.job:
            self._newest[entry.job] = key
        self._enqueue(key, goes_last=bool(entry.job))

    def remove(self, key: str) -> None:
        self._dequeue(key)
        entry = self.entries.pop(key)
        self.sizes.add(entry.namespace, -entry.size)
        self.inodes.add(entry.namespace, -entry.inodes)
        self.counts.add(entry.namespace, -1)
        if self._newest.get(entry.job) == key:
            del self._newest[entry.job]

    def _enqueue(self, key: str, *, goes_last: bool) -> None:
        entry = self.entries[key]
        for for_inodes in {False, entry.inodes > 0}:
            place = entry.namespace, goes_last, for_inodes
            self._queues.setdefault(place, OrderedDict())[key] = None

    def _dequeue(self, key: str) -> None:
        entry = self.entries[key]
        goes_last = key in self._queues.get((entry.namespace, True, False), ())
        for for_inodes in {False, entry.inodes > 0}:
            place = entry.namespace, goes_last, for_inodes
            del self._queues[place][key]
            if not self._queues[place]:
                del self._queues[place]
