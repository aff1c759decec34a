"""Tells which children keep a parent from succeeding."""

from collections.abc import Iterable, Iterator
from itertools import islice

from tocsin.v1 import run_pb2
from tocsin_node.core.model import Run, RunState
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.undone_work import written_off
from tocsin_node.core.rules.undone_work.undone import entry_of_run
from tocsin_node.core.store.run_index import Names
from tocsin_node.core.store.state import State
from tocsin_node.planning import undone

NAMED = 10
COMPARED_MAX = 1_000  # the most started children among which the longest running are found


def name_children(state: State, parent: Run, proto: run_pb2.Children) -> None:
    """Fills in `unfinished` and `cancelled`."""
    names = state.families.children.get(parent.name)
    index = state.run_indexes[parent.job].children
    if not names or index is None:
        return
    started = sorted(islice(_among(state, names, index.active), COMPARED_MAX), key=_attempt_order)
    waiting = islice(_among(state, names, index.pending), NAMED)
    proto.unfinished.extend(child.part_name for child in [*started, *waiting][:NAMED])
    if proto.cancelled_count:
        ended = _among(state, names, index.done)
        cancelled = (child for child in ended if child.stage.state is RunState.CANCELLED)
        proto.cancelled.extend(child.part_name for child in islice(cancelled, NAMED))


def is_undone(state: State, run: Run) -> bool:
    """Whether a run is a part that has failed or was cancelled, and whose work is still owed."""
    child = run.origin.child
    if child is None or run.state not in (RunState.FAILED, RunState.CANCELLED):
        return False
    parent = state.runs.get(child.parent)
    if parent is None:
        entry = entry_of_run(state, run.job, child.parent)
        return entry is not None and run.part_name in entry.part_names
    family = parent.stage.family
    if family is not None and children.is_done(family, run.part_index):
        return False
    if parent.end_index:
        return undone.has_run(state, parent.name)
    return not written_off.has_run(state, parent)


def _among(state: State, names: Iterable[str], wanted: Names) -> Iterator[Run]:
    return map(state.runs.__getitem__, filter(wanted.__contains__, names))


def _attempt_order(child: Run) -> tuple[bool, int]:
    """Sorts the longest running attempt first, and children that wait for a retry last."""
    lease = child.stage.lease
    if lease is None:
        return True, 0
    return False, lease.grant_time_ms
