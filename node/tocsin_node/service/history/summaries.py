"""Adds archived runs to the dashboard's grids and durations."""

from collections.abc import Sequence
from contextlib import aclosing

from tocsin.v1 import overview_pb2 as pb
from tocsin_node.admission import Parent
from tocsin_node.core.model import CHILD_MARK, RunState, namespace_of
from tocsin_node.service._filters import RunFilter
from tocsin_node.service.history._selection import END, select
from tocsin_node.service.history.runs import COLUMNS, ROWS_MAX, ArchivedRuns, Row

_RESULTS = {
    "succeeded": RunState.SUCCEEDED,
    "covered": RunState.SUCCEEDED,
    "failed": RunState.FAILED,
    "cancelled": RunState.CANCELLED,
}


async def link_cells(archive: ArchivedRuns, cells: Sequence[tuple[pb.GridCell, str]]) -> None:
    """Names the last archived run of each cell's time, unless it contradicts the cell's state.

    Args:
        cells: each with the name that a scheduled run of its time would have.
    """
    for start in range(0, len(cells), ROWS_MAX):
        part, ranges = cells[start : start + ROWS_MAX], []
        for _, name in part:
            job, _, time = name.rpartition("/")
            again, after = f"{name}~", f"{job}/after-{time}"
            ranges += [(name, name), (again, again + END), (after, after + END)]
        rows = await archive.in_ranges(ranges, children=False)
        for at, (cell, _) in enumerate(part):
            for row in sorted(filter(None, rows[3 * at : 3 * at + 3]), key=lambda row: row.end_ms):
                if _RESULTS.get(cell.state, row.state) == row.state:
                    cell.run = row.name
        await archive.pace.pause_if_expired()


async def link_children(archive: ArchivedRuns, grid: pb.GetChildGridResponse) -> None:
    cells = {
        column.run + CHILD_MARK + row.name: cell
        for row in grid.rows
        for column, cell in zip(grid.columns, row.cells, strict=True)
        if cell.state in ("succeeded", "unsuccessful") and not cell.stored
    }
    for row in filter(None, await archive.in_ranges([(n, n) for n in cells], children=True)):
        if (cells[row.name].state == "succeeded") is (row.state == RunState.SUCCEEDED):
            cells[row.name].state, cells[row.name].stored = row.state.lower(), True


async def evicted_runs(archive: ArchivedRuns, job: str, *, since_ms: int, most: int) -> list[Row]:
    """The newest runs of a job that have a duration and are no longer in memory."""
    found: list[Row] = []
    if (selection := select(archive.state, Parent(job=job), RunFilter())) is None:
        return found
    selection.add("took_ms IS NOT NULL AND end_ms >= ?", since_ms)
    with archive.optional():
        await archive.flush()
        await archive.coverage(namespace_of(job))
        async with aclosing(archive.newest_first(selection, COLUMNS, None, most)) as rows:
            async for row in rows:
                if not archive.is_in_memory(row):
                    found.append(row)
                if len(found) == most:
                    break
    return found
