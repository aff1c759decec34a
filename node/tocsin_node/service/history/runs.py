"""Finds and lists archived runs.

A row counts only while this shard has its job or has kept its runs, so erased runs stay erased and
no two shards return the same run. A run in memory takes precedence over its row.
"""

# ruff: noqa: S608 - the SQL text is built from constants
from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Callable, Sequence
from itertools import starmap
from typing import Any, NamedTuple

from msgspec.structs import replace

from tocsin.v1 import run_pb2
from tocsin_node.admission import Parent
from tocsin_node.archive.records import Damage, TimedOut, decode_job, decode_run
from tocsin_node.core.model import Extra, KeyState, Run, namespace_of
from tocsin_node.service import _convert
from tocsin_node.service._filters import RunFilter
from tocsin_node.service._pages import Page, Position
from tocsin_node.service.context import CallContext
from tocsin_node.service.history._selection import AMONG_UIDS, LATEST, Selection, select, uids_of
from tocsin_node.service.history.reading import Reading, gaps_text

ROWS_MAX = 500  # in one query

COLUMNS = "job, uid, name, create_ms, create_index, end_ms, end_index, state, took_ms, owner_ms"
WITH_RECORD = f"""{COLUMNS}, record, key != '' AND EXISTS (
    SELECT 1 FROM runs AS later INDEXED BY runs_by_key
    WHERE later.key != '' AND later.job = runs.job AND later.key = runs.key
    AND later.create_ms >= runs.create_ms AND later.create_index > runs.create_index)"""


class Row(NamedTuple):
    job: str
    uid: int
    name: str
    create_ms: int
    create_index: int
    end_ms: int
    end_index: int
    state: str
    took_ms: int | None
    owner_ms: int
    record: bytes = b""
    is_superseded: bool = False


class ArchivedRuns(Reading):
    """The archived runs that one request may read. The handler checks the caller's role."""

    async def get(self, name: str) -> Run:
        """Returns a run from memory, or from the archive if memory lacks it or its output.

        Raises:
            RequestError: RUN_NOT_FOUND. It says if the archive may be incomplete.
        """
        found, live = None, self.state.runs.get(name)
        if self.is_on and (
            live is None or _lacks_output(live) or self.is_earlier(name, live.create_time_ms)
        ):
            with self.optional():
                await self.flush()
                if (found := await self._named(name)) is None:
                    await self.coverage(namespace_of(name))
        live = self.state.runs.get(name)
        if live is not None and self._context.caller.is_hidden(self.state, live):
            live = None
        if live is not None and (found is None or found.end_index != live.end_index):
            return live
        if found is None:
            raise self.not_found("RUN_NOT_FOUND", f"no run {name}", run=name)
        return found

    async def name_of_key(self, job: str, key: str) -> str:
        """The newest archived run of a key. Empty if there is none, or a newer may be missing."""
        sql = f"""SELECT {COLUMNS} FROM runs INDEXED BY runs_by_key
            WHERE job = ? AND key = ? AND key != ''
            ORDER BY create_ms DESC, create_index DESC, end_index DESC LIMIT 1"""
        with self.optional():
            if self.is_on:
                is_written = await self.flush()
                coverage = await self.coverage(namespace_of(job))
                for row in await self._visible(sql, [job, key]):
                    gaps = [gap for gap in coverage.gaps if gap[1] >= row.create_ms]
                    if is_written and not gaps:
                        return row.name
                    why = gaps_text(gaps) if is_written else self.reach.problem
                    self.reach.problem = f"{why}; the last known run is {row.name}"
        return ""

    async def in_ranges(
        self, ranges: Sequence[tuple[str, str]], *, children: bool
    ) -> list[Row | None]:
        """Returns the run that ended last in each inclusive range of names, without its record."""
        found: list[Row | None] = [None] * len(ranges)
        sql = f"""SELECT wanted.key, {COLUMNS} FROM json_each(?) AS wanted CROSS JOIN runs
            ON runs.rowid = (SELECT rowid FROM runs INDEXED BY runs_by_name WHERE is_child <= ?
            AND name BETWEEN json_extract(wanted.value, '$[0]')
            AND json_extract(wanted.value, '$[1]') ORDER BY end_index DESC LIMIT 1)"""
        if self.is_on and ranges:
            with self.optional():
                await self.flush()
                for start in range(0, len(ranges), ROWS_MAX):
                    part = json.dumps(ranges[start : start + ROWS_MAX])
                    for at, *values in (await self.query(sql, [part, int(children)])).rows:
                        if self.shows(row := Row(*values)):
                            found[start + at] = row
        return found

    async def extend(
        self,
        response: run_pb2.ListRunsResponse,
        parent: Parent,
        wanted: RunFilter,
        *,
        after: Position | None,
        size: int,
    ) -> Position | None:
        """Merges archived runs into a page from memory. Returns its end, if a page follows."""
        runs = {_position(run): run for run in response.runs}
        end = min(runs) if response.next_page_token else None
        if not self.is_on or (selection := select(self.state, parent, wanted)) is None:
            return end
        if end is not None:
            selection.first_ms = max(selection.first_ms, end[0])
        with self.optional():
            await self.flush()
            await self.coverage(parent.namespace or namespace_of(parent.job))
            page, last = Page(size), None
            rows = self.newest_first(selection, WITH_RECORD, after, size + 1)
            try:
                async for row in rows:
                    position = row.create_ms, row.name
                    if position in runs or self.is_in_memory(row) or not parent.holds(row.job):
                        continue
                    if (run := self.decoded(row)) and wanted.matches(run, run.template):
                        runs[position], last = self.shown(run), position
                        if not page.takes(runs[position].ByteSize()):
                            break
            except (TimedOut, TimeoutError):
                if last is None:
                    raise
                end = max(last, end or last)  # The next page continues the search.
            finally:
                await rows.aclose()
        merged, page = run_pb2.ListRunsResponse(reach=self.reach), Page(size)
        for position in sorted((each for each in runs if not end or each >= end), reverse=True):
            if not page.takes(runs[position].ByteSize()):
                end = _position(merged.runs[-1])
                break
            merged.runs.append(runs[position])
            await self.pace.pause_if_expired()
        response.CopyFrom(merged)
        return end

    async def newest_first(
        self, selection: Selection, columns: str, after: Position | None, size: int
    ) -> AsyncGenerator[Row, None]:
        """Yields visible rows in the order of ListRuns. The first query asks for `size` rows."""
        source = f"""FROM runs INDEXED BY {selection.index} WHERE {selection.where}
            AND create_ms <= ? AND (+create_ms, +name) < (?, ?)"""
        # The subquery finds the page's oldest time, reading only the newest rows of each namespace.
        # Without it, SQLite would sort all their rows.
        sql = f"""SELECT {columns} {source} AND create_ms >= (SELECT min(create_ms) FROM (
            SELECT create_ms {source} AND create_ms >= ? ORDER BY create_ms DESC LIMIT ?))
            ORDER BY create_ms DESC, name DESC, end_index DESC LIMIT ?"""
        after, size = after or (LATEST, ""), min(size, ROWS_MAX)
        while True:
            time_ms = min(after[0], LATEST)  # A token can hold a number too large for SQLite.
            values = [*selection.values, min(selection.last_ms, time_ms), time_ms, after[1]]
            found = await self.query(sql, [*values, *values, selection.first_ms, size, size])
            for row in starmap(Row, found.rows):
                after = row.create_ms, row.name
                if self.shows(row):
                    yield row
                await self.pace.pause_if_expired()
            if len(found.rows) < size and not found.is_cut:
                return
            size = ROWS_MAX

    def shows(self, row: Row) -> bool:
        return (
            self.has_runs(row.job, row.uid)
            and not self.is_earlier(row.job, row.create_ms)
            and self.is_owner(row.job, row.owner_ms)
        )

    def is_in_memory(self, run: Row) -> bool:
        live = self.state.runs.get(run.name)
        return live is not None and live.create_index == run.create_index

    def decoded(self, row: Row) -> Run | None:
        if not (run := self.decode(decode_run, row.record, Damage("runs", row.job, row.end_ms))):
            return None
        newest = self.state.keyed.newest(run.job, run.origin.key)
        if row.is_superseded or newest not in ("", run.name):
            return replace(run, origin=replace(run.origin, key_state=KeyState.SUPERSEDED))
        return run

    def shown(self, run: Run) -> run_pb2.Run:
        live = self.state.runs.get(run.name)
        is_stored = live is not None and live.end_index == run.end_index
        proto = _convert.run(self.state, run, is_archived=not is_stored)
        proto.before_restore = not is_stored and self.is_before_restore(run.end_time_ms or 0)
        return proto

    async def payload(self, run: Run) -> bytes:
        """What the run's handler received. Empty if that is no longer known."""
        if run.origin.payload is not None or run.stage.extra >= Extra.AGED:
            return run.origin.payload or b""
        if (child := run.origin.child) is not None:
            parent = await self._named(child.parent) or self.state.runs.get(child.parent)
            if parent is None or parent.origin.payload is not None:
                return (parent and parent.origin.payload) or b""
        if (job := self.state.job(run.job)) is not None and job.version == run.version:
            return job.payload
        sql = "SELECT record, time_ms FROM definitions WHERE (job, uid, version) = (?, ?, ?)"
        for record, time_ms in (await self.query(sql, [run.job, run.uid, run.version])).rows:
            if job := self.decode(decode_job, record, Damage("definitions", run.job, time_ms)):
                return job.payload
        # Memory comes last, because it may keep a past version without its payload.
        past = self.state.versions.get((run.job, run.version))
        return past.spec.payload if past else b""

    async def _named(self, name: str) -> Run | None:
        if not (uids := uids_of(self.state, name.rpartition("/")[0])):
            return None
        sql = f"""SELECT {WITH_RECORD} FROM runs WHERE name = ? AND {AMONG_UIDS}
            ORDER BY end_index DESC LIMIT 1"""
        return next(map(self.decoded, await self._visible(sql, [name, json.dumps(uids)])), None)

    async def _visible(self, sql: str, values: Sequence[Any]) -> list[Row]:
        rows = (await self.query(sql, values)).rows
        return [row for each in rows if self.shows(row := Row(*each))]


OpenArchive = Callable[[CallContext], ArchivedRuns]


def _lacks_output(run: Run) -> bool:
    is_dropped = any(attempt.output_dropped for attempt in run.attempts)
    return run.end_time_ms is not None and (is_dropped or run.stage.extra >= Extra.AGED)


def _position(run: run_pb2.Run) -> Position:
    return run.create_time.ToMilliseconds(), run.name
