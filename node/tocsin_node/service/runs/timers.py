"""Lists timers by due time, by merging the indexes of their jobs."""

import math
from collections.abc import Iterator
from heapq import heappop, heappush

from tocsin_node.admission import Parent
from tocsin_node.core.model import Run, RunState
from tocsin_node.core.store.state import State
from tocsin_node.service._filters import RunFilter, instant_ms
from tocsin_node.service._pages import Position

JOBS_AT_ONCE = 1_024


def position(run: Run) -> Position:
    return run.due_time_ms, run.name


def soonest_first(
    state: State, after: Position | None, parent: Parent, wanted: RunFilter
) -> Iterator[str]:
    """Yields the names of timers that may be wanted, by due time and then name.

    It yields "" where the caller can pause. It seeks each timer afresh, so the state may change
    during a pause.
    """
    after, last_ms = after or (0, ""), math.inf
    for term in wanted.terms:
        if term.key == "due" and (bound_ms := instant_ms(term.value)) is not None:
            if term.operator.startswith(">"):
                after = max(after, (bound_ms, ""))
            else:
                last_ms = min(last_ms, bound_ms)
    only = parent.job or wanted.job
    heads: list[tuple[Position, str]] = []  # the next timer of each job

    def seek(job: str, start: Position) -> None:
        own = state.run_indexes.get(job)
        if own is None or own.deferred is None or not parent.holds(job):
            return
        if wanted.key:
            keyed = (state.runs[name] for name in state.keyed.names(job, wanted.key))
            places = map(position, filter(_is_timer, keyed))
            found = min((each for each in places if each > start), default=None)
        else:
            found = own.deferred.after(start)
        if found is not None and found[0] <= last_ms:
            heappush(heads, (found, job))

    for at, job in enumerate([only] if only else list(state.run_indexes)):
        seek(job, after)
        if at % JOBS_AT_ONCE == 0:
            yield ""
    while heads:
        place, job = heappop(heads)
        run = state.runs.get(place[1])
        yield run.name if run and _is_timer(run) and position(run) == place else ""
        seek(job, place)


def _is_timer(run: Run) -> bool:
    return run.state is RunState.PENDING and run.origin.is_deferred
