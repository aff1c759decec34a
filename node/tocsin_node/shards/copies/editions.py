"""Editions, which are the copied tables at one instant, and the entries that update a copy.

Comparing editions needs no record of changes, so any leader can bring any shard up to date.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from tocsin_node.core.command import CopyRows
from tocsin_node.core.copies import Copied, Row
from tocsin_node.core.rules.sharding.copies import TABLES
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import TimeSlice

ENTRY_ROWS_MAX = 500
ENTRY_BYTES = 256 * 1024  # an entry ends with the row that reaches this size
COMPARED_AT_ONCE = 2_000

Tables = Mapping[str, Mapping[str, Any]]
Batch = tuple[Row, ...]

EMPTY: Tables = {name: {} for name in TABLES}


@dataclass(frozen=True)
class Edition:
    """What one shard held at one instant."""

    copied: Copied
    tables: Tables


def capture(state: State, earlier: Tables = EMPTY) -> Tables:
    """Shallow copies of the tables. Unchanged ones are shared with `earlier`."""
    # `items()` reads an OrderedDict several times faster than `dict()` does.
    found = {name: table.rows(state) for name, table in TABLES.items()}
    return {
        name: earlier[name] if earlier[name] == rows else dict(rows.items())
        for name, rows in found.items()
    }


async def difference(old: Tables, new: Tables, time_slice: TimeSlice) -> list[Batch]:
    """The rows that turn `old` into `new`, in at least one batch.

    Credentials end first and begin last. Between two batches, no token can therefore combine its
    old validity with new roles, or the reverse.
    """
    ending: list[Row] = []
    others: list[Row] = []
    beginning: list[Row] = []
    for name, table in TABLES.items():
        before, after = old[name], new[name]
        if before is after:
            continue
        authenticates = table.authenticates
        async for keys in time_slice.parts(before, COMPARED_AT_ONCE):
            removed = [Row(name, key, None) for key in keys if key not in after]
            (ending if authenticates else others).extend(removed)
        async for items in time_slice.parts(after.items(), COMPARED_AT_ONCE):
            for key, record in items:
                if (known := before.get(key)) is record or known == record:
                    continue
                row = Row(name, key, msgspec.msgpack.encode(record))
                if authenticates is None:
                    others.append(row)
                else:
                    (beginning if authenticates(record) else ending).append(row)
    batches: list[Batch] = []
    for batch in _batches([*ending, *others, *beginning]):
        batches.append(batch)
        await time_slice.pause_if_expired()
    return batches or [()]


def commands(batches: list[Batch], *, revision: int, source: Copied) -> Iterator[CopyRows]:
    """The entries that apply the batches to a copy at `revision`."""
    for number, batch in enumerate(batches):
        last = number == len(batches) - 1
        yield CopyRows(revision + number, source.version, source.newest, batch, last)


def _batches(rows: list[Row]) -> Iterator[Batch]:
    start = size = 0
    for end, row in enumerate(rows, start=1):
        size += len(row.key) + len(row.data or b"")
        if end - start == ENTRY_ROWS_MAX or size >= ENTRY_BYTES or end == len(rows):
            yield tuple(rows[start:end])
            start, size = end, 0
