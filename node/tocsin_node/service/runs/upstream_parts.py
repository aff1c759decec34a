"""Reads the parts of an upstream run, in pages that are proven to be complete.

The results of parts are too large to copy, so they come from memory and then from the archive.
Either can lack a part, and the archive can have only an earlier failure of it. The parent's tally
is exact, however. Each page token therefore counts the parts and successes so far, and the last
page is refused unless both counts equal the tally. A reader needs no check of its own.
"""

import heapq
import re
from typing import NamedTuple

from tocsin.v1 import run_pb2
from tocsin_node.admission import Violations
from tocsin_node.core.model import CHILD_MARK, LISTING, Family, Run, RunState, namespace_of
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.pipelines import handovers
from tocsin_node.core.rules.undone_work import written_off
from tocsin_node.core.store.state import State
from tocsin_node.core.store.usage import output_size
from tocsin_node.planning.dismissed_parts import DismissedParts
from tocsin_node.service.history.runs import WITH_RECORD, ArchivedRuns, Row
from tocsin_node.service.runs.upstream_outcomes import (
    Outcome,
    archive_hint,
    has_lost_output,
    may_be_rebuilt,
    outcome,
    unavailable,
)

PAGE_PARTS_MAX = 500
PAGE_BYTES = 1 << 20  # a page ends with the part that reaches this size
NAME_CHARS_MAX = 128  # of a part or host

_SUCCEEDED = run_pb2.RUN_STATE_SUCCEEDED
_TOKEN = re.compile(rf"([0-9]{{1,6}}) ([0-9]{{1,6}}) (\S{{1,{NAME_CHARS_MAX}}})")


class Position(NamedTuple):
    """What the earlier pages had. Its text is the page token."""

    part_count: int = 0
    success_count: int = 0
    last_part: str = ""


def checked(request: run_pb2.GetUpstreamRequest, faults: Violations) -> Position:
    if request.HasField("part") and not 0 < len(request.part) <= NAME_CHARS_MAX:
        allowed = f"1 to {NAME_CHARS_MAX} characters"
        faults.expected("part", f"{len(request.part)} characters", allowed)
    if found := _TOKEN.fullmatch(request.page_token):
        return Position(int(found[1]), int(found[2]), found[3])
    if request.page_token:
        faults.add("page_token", "expected the next_page_token of the previous page")
    return Position()


async def one(archive: ArchivedRuns, parent: Run, part: str) -> run_pb2.GetUpstreamResponse:
    """Returns no outcome if the part is not found. Only the pages can prove that there is none."""
    _family(parent)
    name = parent.name + CHILD_MARK + part
    run = archive.state.runs.get(name)
    if run is None or has_lost_output(run):
        archived, _ = await _archived(archive, name, name, with_first=True)
        run = _better(run, archived.get(name))
    if run is not None and _is_part(run, parent):
        return run_pb2.GetUpstreamResponse(outcomes=[_outcome(run)])
    if part in _dismissed_names(archive.state, parent):
        return run_pb2.GetUpstreamResponse(outcomes=[_dismissal(parent, part)])
    return run_pb2.GetUpstreamResponse()


async def page(archive: ArchivedRuns, parent: Run, start: Position) -> run_pb2.GetUpstreamResponse:
    family = _family(parent)
    response = run_pb2.GetUpstreamResponse(part_count=_part_count(family))
    runs, has_more = await _children(archive, parent, start.last_part)
    last = start.last_part
    found: dict[str, Outcome] = {}
    size_bytes = 0
    for run in runs:
        if size_bytes >= PAGE_BYTES:
            has_more = True
            break
        last = run.part_name
        if _is_part(run, parent):
            found[last] = _outcome(run)
            size_bytes += output_size(run)
    for part in _dismissed_names(archive.state, parent) - found.keys():
        if part > start.last_part and (part <= last or not has_more):
            found[part] = _dismissal(parent, part)
    response.outcomes.extend(found[part] for part in sorted(found))

    parts = start.part_count + len(found)
    successes = start.success_count + sum(each.state == _SUCCEEDED for each in found.values())
    if has_more:
        response.next_page_token = f"{parts} {successes} {last}"
    elif (parts, successes) != (_part_count(family), children.success_count(family)):
        raise unavailable(
            f"{parent.name} has {_part_count(family)} parts with {children.success_count(family)} "
            f"successes, but {parts} with {successes} are on record{archive_hint(archive)}"
        )
    return response


def _family(parent: Run) -> Family:
    if not parent.is_parent:
        raise unavailable(f"{parent.name} has no parts")
    if parent.stage.family is None or parent.lacks_list:
        raise unavailable(f"{parent.name} has not listed its parts")
    return parent.stage.family


def _part_count(family: Family) -> int:
    return children.size(family) + family.unnamed


async def _children(archive: ArchivedRuns, parent: Run, after: str) -> tuple[list[Run], bool]:
    """The next runs that are named like a parent's children, and whether more may follow."""
    first = parent.name + CHILD_MARK + after
    live = _in_memory(archive, parent, first)
    has_more = len(live) == PAGE_PARTS_MAX
    if _has_all_in_memory(archive, parent) and not any(map(has_lost_output, live.values())):
        return list(live.values()), has_more

    end = parent.name + chr(ord(CHILD_MARK) + 1)
    archived, cut = await _archived(archive, first, end)
    live = _in_memory(archive, parent, first)  # The state may have changed during the query.
    if len(live) == PAGE_PARTS_MAX:
        cut = min(cut or end, next(reversed(live)))
    names = sorted(name for name in live.keys() | archived.keys() if name <= (cut or end))
    found = (_better(live.get(name), archived.get(name)) for name in names)
    runs = [run for run in found if run is not None]
    return runs, bool(cut and runs)


async def _archived(
    archive: ArchivedRuns, first: str, last: str, *, with_first: bool = False
) -> tuple[dict[str, Run], str]:
    """Reads a page of the archived runs whose names follow `first`, up to `last`.

    Returns:
        The run that ended last under each name; and the last name read, if more may follow.
    """
    sql = f"""SELECT {WITH_RECORD} FROM runs INDEXED BY runs_by_name
        WHERE name {">=" if with_first else ">"} ? AND name <= ?
        ORDER BY name, end_index DESC LIMIT ?"""  # noqa: S608 - built from constants
    with archive.optional():
        if archive.is_on:
            await archive.flush()
            await archive.coverage(namespace_of(first))
            answer = await archive.query(sql, [first, last, PAGE_PARTS_MAX])
            rows = [Row(*each) for each in answer.rows]
            is_cut = bool(rows) and (answer.is_cut or len(rows) == PAGE_PARTS_MAX)
            newest = {row.name: row for row in reversed(rows) if archive.shows(row)}
            runs = filter(None, map(archive.decoded, newest.values()))
            return {run.name: run for run in runs}, rows[-1].name if is_cut else ""
    return {}, ""


def _in_memory(archive: ArchivedRuns, parent: Run, after: str) -> dict[str, Run]:
    stored = archive.state.families.children.get(parent.name, ())
    names = heapq.nsmallest(PAGE_PARTS_MAX, [name for name in stored if name > after])
    return {name: archive.state.runs[name] for name in names}


def _has_all_in_memory(archive: ArchivedRuns, parent: Run) -> bool:
    stored = archive.state.families.children.get(parent.name, ())
    has_listing = parent.name + CHILD_MARK + LISTING in stored
    return len(stored) - has_listing == _part_count(_family(parent))


def _better(live: Run | None, archived: Run | None) -> Run | None:
    """Memory has a part's present state, but may have dropped its output."""
    if live is None or (archived is not None and archived.end_index == live.end_index):
        return archived
    return live


def _is_part(run: Run, parent: Run) -> bool:
    """Whether a run that is named like a child is one of the parts that the tally counts."""
    if run.part_name == LISTING or _key_uid(run) != _key_uid(parent):
        return False
    if run.create_index < parent.create_index and not may_be_rebuilt(parent):
        return False  # An earlier run had the parent's name.
    family = _family(parent)
    # If all have succeeded, a failure is outdated, or is from a list that was replaced.
    return run.state is RunState.SUCCEEDED or children.success_count(family) < _part_count(family)


def _dismissed_names(state: State, parent: Run) -> set[str]:
    """A part that was dismissed before it was created has no run. Only its dismissal names it."""
    family, job = _family(parent), state.job(parent.job)
    if job is None or children.done_count(family) == children.success_count(family):
        return set()
    own = written_off.records_of_parts(state, job.name, parent.name)
    return {*DismissedParts(state, job).of_run(parent), *(each.part for each in own)}


def _dismissal(parent: Run, part: str) -> Outcome:
    name = parent.name + CHILD_MARK + part
    return outcome(name, RunState.CANCELLED, b"", b"", ("", "it was dismissed"))


def _key_uid(run: Run) -> int:
    return run.origin.key_uid or run.uid


def _outcome(run: Run) -> Outcome:
    details = run.attempts[-1].details if run.attempts else b""
    found = outcome(run.name, run.state, run.result, details, handovers.error_of(run))
    if run.state is RunState.SUCCEEDED and has_lost_output(run):
        found.result_error = "it is no longer kept"
    return found
