"""Implements ExportRuns, which pages through finished runs in the order in which they ended.

Runs are sorted by the log index at which they ended, and then by name. That order is the same on
every node, so a cursor needs no state in the server and survives a leader change.

A gap means that runs were evicted before they were exported. To detect one, the export uses a
watermark: the highest log index at which any evicted run had ended. A cursor stores the watermark
as of the first request, or as of the last reported gap. A page reports a gap if the watermark has
risen since then and has reached the cursor's position. So each gap is reported once.
"""

from collections.abc import AsyncIterator
from typing import NamedTuple

from tocsin.v1 import run_pb2
from tocsin_node.admission import Parent, RequestError, Violation
from tocsin_node.core.model import Run, namespace_of
from tocsin_node.core.store.retention import EVERY_NAMESPACE
from tocsin_node.core.store.state import State
from tocsin_node.service import _convert
from tocsin_node.service._filters import RunFilter, holds_run
from tocsin_node.service._pages import CHECK_EVERY, Page, Slice, decode_token, encode_token

SCANNED_MAX = 50_000  # most runs examined for one page


class Cursor(NamedTuple):
    """The export continues with the runs that sort after (`end_index`, `name`)."""

    end_index: int
    name: str
    watermark: int


async def export_page(
    state: State,
    request: run_pb2.ExportRunsRequest,
    parent: Parent,
    wanted: RunFilter,
    *,
    page: Page,
    pace: Slice,
) -> run_pb2.ExportRunsResponse:
    """Returns one page. Raises RequestError for a cursor of another export or cluster."""
    parameters = "ExportRuns", request.parent, request.filter
    start = decode(state, request.cursor, parameters) or Cursor(0, "", watermark_of(state, parent))
    response = run_pb2.ExportRunsResponse(caught_up=True)
    position, last, scanned = (state.index + 1, ""), (start.end_index, start.name), 0
    async for run in _finished(state, parent, last, pace, wanted.with_children):
        scanned += 1
        fits = scanned <= SCANNED_MAX
        held = holds_run(state, parent, run)
        if fits and held and wanted.matches(run, state.spec_of(run)):
            proto = exported(state, run)
            if fits := page.takes(proto.ByteSize()):
                response.runs.append(proto)
        if not fits:
            position, response.caught_up = max(last, (run.end_index, "")), False
            break
        if held:  # A cursor must not name a run that the caller may not see.
            last = run.end_index, run.name
    # Check for a gap only after the scan, because runs can be evicted while the scan pauses.
    watermark = watermark_of(state, parent)
    response.gap = watermark > start.watermark and _reaches(state, parent, watermark, start)
    known = watermark if response.gap else start.watermark
    response.cursor = encode_token((position[0], f"{known} {position[1]}"), *parameters)
    return response


def exported(state: State, run: Run) -> run_pb2.Run:
    proto = _convert.run(state, run)
    proto.payload = state.payload_of(run)
    return proto


def decode(state: State, text: str, parameters: tuple[str, ...]) -> Cursor | None:
    try:
        position = decode_token(text, *parameters)
        if position is None:
            return None
        watermark, name = position[1].split(" ")
        cursor = Cursor(position[0], name, int(watermark))
    except RequestError, ValueError:
        raise invalid_cursor(
            "not a cursor of this export; resume with the same job or namespace and the same filter"
        ) from None
    if not 0 <= cursor.end_index <= state.index + 1:
        raise invalid_cursor("it is ahead of this cluster's log, so it belongs to another cluster")
    return cursor


def invalid_cursor(message: str) -> RequestError:
    violation = Violation("cursor", message, "PAGE_TOKEN_INVALID")
    return RequestError("PAGE_TOKEN_INVALID", f"cursor: {message}", (violation,))


async def _finished(
    state: State, parent: Parent, after: tuple[int, str], pace: Slice, with_children: bool
) -> AsyncIterator[Run]:
    """Yields the retained runs after a position, up to those that had ended when the scan began."""
    until_index, from_index, count = state.index, after[0], 0
    while from_index <= until_index:
        if parent.job and not with_children and not state.extras.has_kept(parent.job):
            own = state.run_indexes.get(parent.job)
            names = [*own.done, *own.failed] if own else []
            from_index = until_index + 1
        elif (bucket := state.finished.bucket_from(from_index)) is not None:
            names, from_index = bucket
        else:
            return
        for end_index, name in sorted([(state.runs[name].end_index, name) for name in names]):
            count += 1
            if count % CHECK_EVERY == 0:
                await pace.pause_if_expired()
            if after < (end_index, name) and end_index <= until_index:
                run = state.runs.get(name)
                if run is not None and run.end_index == end_index:
                    yield run


def watermark_of(state: State, parent: Parent) -> int:
    """The log index up to which runs of the export may have been evicted or lost in a restore."""
    evicted, only = state.retention.evicted, parent.namespace or namespace_of(parent.job)
    namespaces = [only] if only else evicted if parent.permitted is None else parent.permitted
    restored = 0 if state.restored is None else state.restored.index
    return max(restored, *(evicted.get(each, 0) for each in (EVERY_NAMESPACE, *namespaces)))


def _reaches(state: State, parent: Parent, watermark: int, start: Cursor) -> bool:
    if watermark < start.end_index:
        return False
    if state.restored is not None and state.restored.index >= start.end_index:
        return True
    # Runs were evicted from the namespace, but an export of one job may have missed none of them. A
    # job's successes are evicted oldest first, and before its failures. So if it still has a
    # success from before the cursor, none of its later runs has been evicted.
    own = state.run_indexes.get(parent.job) if state.job(parent.job) else None
    return not (own and own.done and state.runs[next(iter(own.done))].end_index < start.end_index)
