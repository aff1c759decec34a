"""Exports runs from the archive, by end time, log index of the end, and name.

That order is the same on every node and shard, so a position in it is a complete cursor.
"""

# ruff: noqa: S608 - the SQL text is built from constants

from dataclasses import dataclass, field
from itertools import starmap

from tocsin.v1 import run_pb2
from tocsin_node.admission import Parent, RequestError
from tocsin_node.archive.records import TimedOut
from tocsin_node.core.model import namespace_of
from tocsin_node.service._export import invalid_cursor
from tocsin_node.service._filters import RunFilter
from tocsin_node.service._pages import Page, decode_token, encode_token
from tocsin_node.service.history._selection import LATEST, select
from tocsin_node.service.history.runs import ROWS_MAX, WITH_RECORD, ArchivedRuns, Row

SCANNED_MAX = 20_000  # about the most runs examined for one page

Key = tuple[int, int, str]

_OTHER_EXPORT = "not a cursor of this export from the archive; resume with the same options"


@dataclass
class Exported:
    scanned: Key  # the response covers the runs up to here
    response: run_pb2.ExportRunsResponse = field(default_factory=run_pb2.ExportRunsResponse)
    keys: list[Key] = field(default_factory=list)  # of the runs in the response


def parameters(request: run_pb2.ExportRunsRequest) -> tuple[str, ...]:
    return "ExportRuns" + "/archived" * request.with_archived, request.parent, request.filter


def encode(request: run_pb2.ExportRunsRequest, key: Key) -> str:
    return encode_token((key[0], f"{key[1]} {key[2]}"), *parameters(request))


def decode(request: run_pb2.ExportRunsRequest) -> Key:
    try:
        time_ms, rest = decode_token(request.cursor, *parameters(request)) or (0, "0 ")
        index, name = rest.split(" ")
        return time_ms, int(index), name
    except RequestError, ValueError:
        raise invalid_cursor(_OTHER_EXPORT) from None


async def read(
    archive: ArchivedRuns, after: Key, parent: Parent, wanted: RunFilter, page: Page
) -> Exported:
    """Returns the page after a position, without its cursor."""
    if not all(0 <= number < LATEST for number in after[:2]):
        raise invalid_cursor(_OTHER_EXPORT)
    found, state = Exported(after), archive.state
    applied: Key = state.time_ms, state.index + 1, ""
    with archive.required():
        written = applied
        if not await archive.flush(with_postponed=True) and (span := archive.unwritten):
            # The cursor must not pass the runs that are not written yet.
            written = span.from_ms, span.from_index + 1, ""
            if written <= after and not archive.is_catching_up:
                raise RequestError("ARCHIVE_UNAVAILABLE", archive.reach.problem)
        coverage = await archive.coverage(parent.namespace or namespace_of(parent.job))
        sql = "SELECT end_ms FROM runs WHERE end_ms > ? ORDER BY end_ms LIMIT 1 OFFSET ?"
        beyond = (await archive.query(sql, [after[0], SCANNED_MAX])).rows
        until = min(written, (beyond[0][0], 0, "")) if beyond else written
        try:
            if await _fill(found, archive, parent, wanted, page=page, until=until):
                found.scanned, found.response.caught_up = max(after, until), until == applied
        except TimedOut, TimeoutError:
            if found.scanned == after:
                raise
    found.response.reach.CopyFrom(archive.reach)
    gaps = [gap for gap in coverage.gaps if written == applied or gap[0] < written[0]]
    found.response.gap |= 0 < after[0] < coverage.runs_since_ms or any(
        first_ms <= found.scanned[0] and after[0] < last_ms for first_ms, last_ms in gaps
    )
    return found


async def _fill(
    found: Exported,
    archive: ArchivedRuns,
    parent: Parent,
    wanted: RunFilter,
    *,
    page: Page,
    until: Key,
) -> bool:
    """Adds the matching runs before `until`. Returns whether all of them fitted."""
    if (selection := select(archive.state, parent, wanted)) is None:
        return True
    where, values = selection.where()  # With clues, a cursor would show what hidden fields contain.
    sql = f"""SELECT {WITH_RECORD} FROM runs INDEXED BY runs_by_end WHERE {where}
        AND (end_ms, end_index, name) > (?, ?, ?) AND (end_ms, end_index, name) < (?, ?, ?)
        ORDER BY end_ms, end_index, name LIMIT ?"""
    key = found.scanned
    while rows := (await archive.query(sql, [*values, *key, *until, ROWS_MAX])).rows:
        for row in starmap(Row, rows):
            await archive.pace.pause_if_expired()
            key = row.end_ms, row.end_index, row.name
            if not (archive.shows(row) and parent.holds(row.job)):
                continue  # A cursor must not name a run that the caller may not see.
            if (run := archive.decoded(row)) is None:
                found.response.gap = True
            elif wanted.matches(run, run.template):
                proto = archive.shown(run)
                proto.payload = await archive.payload(run)
                if not page.takes(proto.ByteSize()):
                    return False
                found.response.runs.append(proto)
                found.keys.append(key)
            found.scanned = key
    return True
