"""Builds the grid that shows the state of each part or host (rows) in a job's newest runs."""

from collections.abc import Iterable, Iterator
from itertools import islice

from tocsin.v1 import overview_pb2 as pb
from tocsin_node.core.model import CHILD_MARK, FINAL_STATES, LISTING, Family, Job, Run, RunState
from tocsin_node.core.rules.fan_out.children import is_dismissed, is_done, names_of
from tocsin_node.core.rules.undone_work import written_off
from tocsin_node.core.store.state import State
from tocsin_node.service._convert import put_time
from tocsin_node.service.access.caller import Caller

COLUMNS_MAX, ROWS_MAX = 24, 50
# If there are more than `ROWS_MAX` rows, failed ones are kept first, then unfinished ones, and then
# successful ones.
_FAILED, _UNFINISHED, _SUCCEEDED = range(3)


def fill(
    response: pb.GetChildGridResponse, state: State, job: Job, caller: Caller
) -> Iterator[None]:
    """Fills in the grid. It yields after each child, so that the caller can pause."""
    own = state.run_indexes.get(job.name)
    newest = [state.runs[name] for name in islice(reversed(own.runs), COLUMNS_MAX)] if own else []
    parents = [
        run for run in reversed(newest) if run.is_parent and not caller.is_hidden(state, run)
    ]
    ranks: dict[str, int] = {}
    for parent in reversed(parents):
        for index, name in _children(state, parent):
            rank = _rank(state, parent, name, index)
            ranks[name] = min(rank, ranks.get(name, rank))
            yield
    kept: list[list[str]] = [[], [], []]
    for name, rank in ranks.items():
        kept[rank].append(name)
        yield
    shown = [name for names in kept for name in names[:ROWS_MAX]][:ROWS_MAX]
    rows = {name: response.rows.add(name=name) for name in sorted(shown, key=_natural)}
    response.omitted_count = len(ranks) - len(rows)
    for parent in parents:
        column, period = response.columns.add(run=parent.name), parent.origin.period
        put_time(column.time, period.nominal_time_ms if period else parent.due_time_ms)
        indexes = {}
        for index, name in _children(state, parent):
            indexes[name] = index
            yield
        for name, row in rows.items():
            cell = row.cells.add()
            if name in indexes and not _is_omitted(parent, name):
                _fill_cell(cell, state, parent, name, indexes[name])
            yield


def _natural(name: str) -> tuple[str, int]:
    """Returns a sort key that puts `web-2` before `web-10`."""
    stem = name.rstrip("0123456789")
    return stem, int(name[len(stem) :] or 0)


def _children(state: State, parent: Run) -> Iterable[tuple[int, str]]:
    """The index and name of each child. Once a list is gone, only stored children are known."""
    fan_out = parent.template.fan_out
    assert fan_out is not None, f"{parent.name} is no parent"
    if names := names_of(parent):
        return enumerate(names)
    if not fan_out.is_listed:
        return enumerate(map(str, range(fan_out.count)))
    stored = filter(None, map(state.runs.get, list(state.families.children.get(parent.name, ()))))
    return ((run.part_index, run.part_name) for run in stored if run.part_name != LISTING)


def _is_omitted(parent: Run, name: str) -> bool:
    return bool(parent.origin.only) and name not in parent.origin.only


def _rank(state: State, parent: Run, name: str, index: int) -> int:
    if (
        (family := parent.stage.family) is None
        or is_done(family, index)
        or _is_omitted(parent, name)
    ):
        return _SUCCEEDED
    child = state.runs.get(parent.name + CHILD_MARK + name)
    return _FAILED if (child or parent).state in FINAL_STATES else _UNFINISHED


def _is_written_off(state: State, parent: Run, family: Family, index: int) -> bool:
    if is_done(family, index):
        return is_dismissed(family, index)
    return written_off.has_run(state, parent)


def _fill_cell(
    cell: pb.GetChildGridResponse.Cell, state: State, parent: Run, name: str, index: int
) -> None:
    family = parent.stage.family
    child = state.runs.get(parent.name + CHILD_MARK + name)
    cell.stored = child is not None
    if family is not None and _is_written_off(state, parent, family, index):
        cell.state = "dismissed"
    elif child is not None:
        cell.state = child.state.name.lower()
    elif family is not None and is_done(family, index):
        cell.state = RunState.SUCCEEDED.name.lower()
    elif family is not None and index < family.created:
        cell.state = "unsuccessful"
    else:
        cell.state = "no_run" if parent.state in FINAL_STATES else "pending"
