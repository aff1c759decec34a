"""The pauses and finish deadlines of jobs, with an index of the times at which they end."""

from tocsin_node.core.model import FinishDeadline, Pause, Scope, ScopeKind, ScopeLimits
from tocsin_node.core.store.pruned_heap import PrunedHeap

STALE_MIN = 64  # the heap is pruned when it has over two items per record, plus this many

Timed = Pause | FinishDeadline | ScopeLimits
_Item = tuple[int, str, str]  # time, table, key
_Tables = tuple[dict[str, Pause], dict[str, FinishDeadline], dict[Scope, ScopeLimits]]
_DEADLINE = "deadline"


class EndTimes:
    """Orders job pauses, finish deadlines, and queue or namespace pauses by when they end.

    The heap is not replicated, and only the leader reads it. Call `add` after storing a record.
    Heap items of changed or removed records are skipped.
    """

    __slots__ = ("_heap", "_tables")

    def __init__(
        self,
        pauses: dict[str, Pause],
        deadlines: dict[str, FinishDeadline],
        gates: dict[Scope, ScopeLimits],
    ) -> None:
        self._tables = tables = pauses, deadlines, gates
        self._heap = PrunedHeap[_Item](lambda item: _find(tables, item) is not None, distinct=True)

    def add(self, record: Timed) -> None:
        if _end_ms(record):
            pauses, deadlines, gates = self._tables
            stored = len(pauses) + len(deadlines) + len(gates)
            self._heap.push(_item(record), 2 * stored + STALE_MIN)

    def next_ms(self) -> int | None:
        """The earliest time at which a record may end (UTC milliseconds); None if none will."""
        return first[0] if (first := self._heap.first()) else None

    def due(self, now_ms: int, limit: int) -> list[Timed]:
        """Returns up to `limit` pauses and deadlines whose time has come. They stay in the heap."""
        found: dict[_Item, Timed] = {}
        for _ in range(limit):
            if (next_ms := self.next_ms()) is None or next_ms > now_ms:
                break
            item = self._heap.pop()
            if (record := _find(self._tables, item)) is not None:
                found[item] = record
        for record in found.values():
            self.add(record)
        return list(found.values())


def _find(tables: _Tables, item: _Item) -> Timed | None:
    """The record of a heap item; None if it has been changed or removed."""
    (pauses, deadlines, gates), (until_ms, table, key) = tables, item
    record: Timed | None
    if table == _DEADLINE:
        record = deadlines.get(key)
    else:
        record = pauses.get(key) if table == ScopeKind.JOB else gates.get((ScopeKind(table), key))
    return record if record is not None and _end_ms(record) == until_ms else None


def _end_ms(record: Timed) -> int:
    timed = record.first_to_end if isinstance(record, ScopeLimits) else record
    return 0 if timed is None else timed.until_ms


def _item(record: Timed) -> _Item:
    if isinstance(record, FinishDeadline):
        return record.until_ms, _DEADLINE, record.name
    if isinstance(record, Pause):
        return record.until_ms, ScopeKind.JOB, record.job
    return _end_ms(record), record.kind, record.name
