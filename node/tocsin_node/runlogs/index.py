"""The sizes and owners of one member's logs, and which log to delete next."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import NamedTuple

from tocsin_node.core import shares


class Entry(NamedTuple):
    size: int
    namespace: str  # empty for a log that release 0.2.0 stored
    job: str  # identifies the job among all namespaces
    failed: bool


class LogIndex:
    """Within a namespace, the logs of failures and each job's newest log go last."""

    def __init__(self) -> None:
        self.sizes = shares.Holdings()
        self.counts = shares.Holdings()
        self._entries: OrderedDict[str, Entry] = OrderedDict()  # least recently written first
        self._newest: dict[str, str] = {}  # by job
        self._queues: dict[tuple[str, bool], OrderedDict[str, None]] = {}  # True: they go last

    def oldest(self) -> str | None:
        return next(iter(self._entries), None)

    def victim(self, held: Mapping[str, int]) -> str:
        """The log to delete from the namespace that holds the most of `sizes` or `counts`."""
        namespace = shares.largest(held)
        return next(iter(self._queues.get((namespace, False)) or self._queues[namespace, True]))

    def put(self, key: str, entry: Entry) -> None:
        """Records a log that was just written."""
        if key in self._entries:
            self.remove(key)
        previous = self._newest.get(entry.job)
        if previous is not None and not self._entries[previous].failed:
            self._dequeue(previous)
            self._enqueue(previous, goes_last=False)
        self._entries[key] = entry
        self.sizes.add(entry.namespace, entry.size)
        self.counts.add(entry.namespace, 1)
        if entry.job:
            self._newest[entry.job] = key
        self._enqueue(key, goes_last=bool(entry.job))

    def remove(self, key: str) -> None:
        self._dequeue(key)
        entry = self._entries.pop(key)
        self.sizes.add(entry.namespace, -entry.size)
        self.counts.add(entry.namespace, -1)
        if self._newest.get(entry.job) == key:
            del self._newest[entry.job]

    def _enqueue(self, key: str, *, goes_last: bool) -> None:
        place = self._entries[key].namespace, goes_last
        self._queues.setdefault(place, OrderedDict())[key] = None

    def _dequeue(self, key: str) -> None:
        namespace = self._entries[key].namespace
        place = namespace, key in self._queues.get((namespace, True), ())
        del self._queues[place][key]
        if not self._queues[place]:
            del self._queues[place]
