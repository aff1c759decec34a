"""Names the children that keep a parent from succeeding, apart from those that have failed."""

from collections.abc import Iterable, Iterator
from itertools import islice

from tocsin.v1 import run_pb2
from tocsin_node.core.model import Run, RunState
from tocsin_node.core.store.run_index import Names
from tocsin_node.core.store.state import State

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


def _among(state: State, names: Iterable[str], wanted: Names) -> Iterator[Run]:
    return map(state.runs.__getitem__, filter(wanted.__contains__, names))


def _attempt_order(child: Run) -> tuple[bool, int]:
    """Sorts the longest running attempt first, and children that wait for a retry last."""
    lease = child.stage.lease
    if lease is None:
        return True, 0
    return False, lease.grant_time_ms
