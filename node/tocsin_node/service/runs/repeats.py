"""Finds an earlier run with the same idempotency key, for `Run.repeats`.

No rule needs that answer, so the state has no index of keys, and each request searches its job's
runs. Finding none proves nothing, because the earlier run may be gone: the field then stays unset.
"""

# ruff: noqa: S608 - the SQL text is built from constants

from collections.abc import Iterable
from itertools import islice, starmap

from tocsin.v1 import run_pb2
from tocsin_node.core.model import CHILD_MARK, Run, idempotency_key
from tocsin_node.core.store.state import State
from tocsin_node.service.history.runs import WITH_RECORD, ArchivedRuns, Row

# An ordinary read searches only this many runs, the oldest first. That takes about a millisecond.
GLANCED_MAX = 10_000
SCANNED_AT_ONCE = 1_000
ROWS_MAX = 10  # of the archived runs whose record holds the work ID
TIME_SHARE = 0.25  # of the request's time for the archive; a page repeats it every few seconds


async def note(proto: run_pb2.Run, run: Run, archive: ArchivedRuns, *, is_thorough: bool) -> None:
    """Sets `repeats` if it is known.

    Args:
        is_thorough: search all of the job's runs in memory, and then the archive.
    """
    if not run.origin.work_id:
        return
    if is_thorough:
        earlier = await _in_memory(run, archive) or await _in_archive(run, archive)
    else:
        names = islice(archive.state.runs_by_job.get(run.job, ()), GLANCED_MAX)
        earlier = _first_among(archive.state, names, run)
    if earlier:
        proto.repeats = earlier


async def _in_memory(run: Run, archive: ArchivedRuns) -> str:
    names = list(archive.state.runs_by_job.get(run.job, ()))
    async for part in archive.pace.parts(names, SCANNED_AT_ONCE):
        if earlier := _first_among(archive.state, part, run):
            return earlier
    return ""


def _first_among(state: State, names: Iterable[str], run: Run) -> str:
    """The names are of no children, so a child is looked up under each parent with its work ID."""
    work_id, suffix = run.origin.work_id, _part_suffix(run)
    for other in map(state.runs.get, names):
        if other is None or other.origin.work_id != work_id:
            continue
        twin = state.runs.get(other.name + suffix)
        if twin is not None and _precedes(twin, run):
            return twin.name
    return ""


async def _in_archive(run: Run, archive: ArchivedRuns) -> str:
    """Searches back from the run, as the earlier one is usually close, until the time limit."""
    if not archive.is_on:
        return ""
    suffix = _part_suffix(run)
    sql = f"""SELECT {WITH_RECORD} FROM runs INDEXED BY runs_by_job
        WHERE job = ? AND is_child = ? AND create_ms <= ? AND name != ? AND name GLOB ?
        AND instr(record, CAST(? AS BLOB))
        ORDER BY create_ms DESC LIMIT {ROWS_MAX}"""
    is_child, pattern = int(bool(suffix)), f"*{suffix}"  # A part's name has no wildcards.
    values = [run.job, is_child, run.create_time_ms, run.name, pattern, run.origin.work_id]
    with archive.optional():
        await archive.flush()
        rows = starmap(Row, (await archive.query(sql, values, TIME_SHARE)).rows)
        found = (archive.decoded(row) for row in rows if archive.shows(row))
        twins = [each for each in found if each is not None and _precedes(each, run)]
        if twins:
            return min(twins, key=_place).name
    return ""


def _part_suffix(run: Run) -> str:
    return CHILD_MARK + run.part_name if run.origin.child else ""


def _precedes(other: Run, run: Run) -> bool:
    return _place(other) < _place(run) and idempotency_key(other) == idempotency_key(run)


def _place(run: Run) -> tuple[int, str]:
    return run.create_index, run.name
