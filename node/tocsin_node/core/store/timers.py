"""The pauses and finish deadlines of jobs, with an index of the times at which they end."""

from __future__ import annotations

import heapq
from collections.abc import Iterator

from tocsin_node.core.model import FinishDeadline, Pause, Scope, ScopeKind, ScopeLimits

STALE_MIN = 64  # outdated heap items that are always tolerated

Timed = Pause | FinishDeadline | ScopeLimits
_DEADLINE = "deadline"


class Timers:
    """Orders job pauses, finish deadlines, and queue or namespace pauses by when they end.

    The heap is not replicated, and only the leader reads it. Call `add` after storing a record.
    Heap items of changed or removed records are skipped.
    """

    __slots__ = ("_deadlines", "_gates", "_heap", "_pauses")

    def __init__(
        self,
        pauses: dict[str, Pause],
        deadlines: dict[str, FinishDeadline],
        gates: dict[Scope, ScopeLimits],
    ) -> None:
        self._pauses, self._deadlines, self._gates = pauses, deadlines, gates
        self._heap: list[tuple[int, str, str]] = []  # time, table, key

    def add(self, record: Timed) -> None:
        if not record.until_ms:
            return
        heapq.heappush(self._heap, _item(record))
        stored = len(self._pauses) + len(self._deadlines) + len(self._gates)
        if len(self._heap) > 2 * stored + STALE_MIN:
            self._heap = [_item(each) for each in self._records() if each.until_ms]
            heapq.heapify(self._heap)

    def _records(self) -> Iterator[Timed]:
        yield from self._pauses.values()
        yield from self._deadlines.values()
        yield from self._gates.values()

    def next_ms(self) -> int | None:
        """The earliest time at which a record may end (UTC milliseconds); None if none will."""
        return self._heap[0][0] if self._heap else None

    def due(self, now_ms: int, limit: int) -> list[Timed]:
        """The records that have ended, among the first `limit` heap items. They stay indexed."""
        found: dict[tuple[int, str, str], Timed] = {}
        for _ in range(limit):
            if not self._heap or self._heap[0][0] > now_ms:
                break
            item = until_ms, table, key = heapq.heappop(self._heap)
            if (record := self._find(table, key)) is not None and record.until_ms == until_ms:
                found[item] = record
        for item in found:
            heapq.heappush(self._heap, item)
        return list(found.values())

    def _find(self, table: str, key: str) -> Timed | None:
        if table == _DEADLINE:
            return self._deadlines.get(key)
        if table == ScopeKind.JOB:
            return self._pauses.get(key)
        return self._gates.get((ScopeKind(table), key))


def _item(record: Timed) -> tuple[int, str, str]:
    if isinstance(record, FinishDeadline):
        return record.until_ms, _DEADLINE, record.name
    if isinstance(record, Pause):
        return record.until_ms, ScopeKind.JOB, record.job
    return record.until_ms, record.kind, record.name
