"""Reads the copied tables of any shard, page by page."""

from collections.abc import Callable
from typing import Any

import msgspec

from tocsin_node.admission import RequestError
from tocsin_node.core.copies import Copied, Row
from tocsin_node.core.rules.sharding.copies import TABLES, decode_row
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.shards.copies.editions import EMPTY, Batch, Edition, capture, difference
from tocsin_node.shards.procedures import CALL_TIMEOUT_S, Peers, Procedure


class PageRequest(msgspec.Struct, frozen=True):
    number: int  # from 0; -1 asks only how recent the copy is


class Page(msgspec.Struct, frozen=True):
    copied: Copied
    rows: tuple[Row, ...] = ()
    more: bool = False


READ_COPY = Procedure("ReadCopy", PageRequest, Page)


class Pages:
    """Serves `READ_COPY`. Equal revisions give equal pages, so readers can share them.

    Args:
        latest: at home, returns the newest edition.
    """

    def __init__(self, replica: Replica, latest: Callable[[], Edition] | None = None) -> None:
        self._replica = replica
        self._latest = latest
        self._kept: tuple[int, list[Batch]] | None = None  # by revision, until read to the end

    async def read(self, request: PageRequest) -> Page:
        edition = None
        if self._latest is not None:
            await self._replica.engine.read_barrier(timeout=CALL_TIMEOUT_S)
            edition = self._latest()
        state = self._replica.state
        copied = edition.copied if edition else state.sharding.copied
        if request.number < 0:
            return Page(copied)
        if request.number and self._kept is not None and self._kept[0] == copied.revision:
            pages = self._kept[1]
        else:
            tables = edition.tables if edition else capture(state)
            pages = await difference(EMPTY, tables, TimeSlice(self._replica.clock))
        more = request.number + 1 < len(pages)
        self._kept = (copied.revision, pages) if more else None
        return Page(copied, pages[request.number] if request.number < len(pages) else (), more)


async def read_version(peers: Peers, shard: int, timeout_s: float) -> int:
    page = await peers.call(shard, READ_COPY, PageRequest(-1), timeout_s=timeout_s)
    return page.copied.version


async def read_edition(peers: Peers, shard: int) -> Edition:
    """Reads a shard's copy. Raises RequestError if it does not answer or changes meanwhile."""
    tables: dict[str, dict[str, Any]] = {name: {} for name in TABLES}
    number = 0
    first = page = await peers.call(shard, READ_COPY, PageRequest(0))
    while page.copied.revision == first.copied.revision:
        for row in page.rows:
            if row.table in tables and row.data is not None:
                tables[row.table][row.key] = decode_row(row.table, row.data)
        if not page.more:
            return Edition(first.copied, tables)
        number += 1
        page = await peers.call(shard, READ_COPY, PageRequest(number))
    raise RequestError("STALE_PLAN", f"the copy of shard {shard} changed while it was read")
