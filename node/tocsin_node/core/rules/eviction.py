"""Evicts finished runs and their outputs after each log entry, until the rest fit their limits.

From schema 6, eviction takes from the namespace that uses the most. Within that namespace, failed
runs and each job's newest run are evicted last. The work per log entry is bounded, and later
entries continue it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import Attempt, AttemptOutcome, RunProgress, RunState
from tocsin_node.core.store.runs import retire_run, shelve_runs
from tocsin_node.core.store.shelves import Shelves
from tocsin_node.core.store.state import State

# One log entry may drop this many outputs, plus one for each run that it changes.
OUTPUTS_DROPPED_MAX = 500
# `SPARED_MAX` and `SHELVED_MAX` bound the work per log entry, separately for finished runs and for
# outputs. To "spare" a run is to move it to the end of the eviction order. One entry may spare this
# many runs, plus three for each run that it changes.
SPARED_MAX = 1_000
# To "shelve" a run is to add it to its namespace's eviction candidates (store/shelves.py). One
# entry may shelve this many runs, plus eight for each run that it changes. Runs that ended in the
# same entry are always shelved together.
SHELVED_MAX = 4_000

_EVICTED_FIRST = frozenset({RunState.SUCCEEDED, RunState.CANCELLED})


def evict_runs(state: State) -> None:
    """Evicts finished runs that are older than the retention period or exceed the limit on them."""
    if state.transfers.is_installing:
        return
    finished, most = state.finished, state.limits.finished_runs
    oldest_ms = state.time_ms - state.limits.run_retention_ms
    if state.schema < schemas.FAIR_EVICTION:
        _evict_oldest(state, lambda end_ms: end_ms < oldest_ms or len(finished) > most)
        return
    _evict_oldest(state, lambda end_ms: end_ms < oldest_ms)
    if state.families.orphans:
        _evict_orphans(state)
    if len(finished) > most and state.run_drops_left > 0:
        for name in _victims(state, state.usage.finished, partial(shelve_runs, state)):
            retire_run(state, _in_job_order(state, name))
            if len(finished) <= most or state.run_drops_left <= 0:
                return


def _evict_orphans(state: State) -> None:
    """Evicts the child runs of parents that have been evicted.

    The parents are sorted so that all replicas evict the same runs. `orphans` itself can be in a
    different order on a node that has loaded a snapshot.
    """
    for parent in sorted(state.families.orphans):
        if state.run_drops_left <= 0:
            return
        for name in list(islice(state.families.children[parent], state.run_drops_left)):
            retire_run(state, name)


def _in_job_order(state: State, name: str) -> str:
    """Returns the run to evict: `name`, or an older run of the same job that must go first.

    A job's runs are evicted in the order in which they ended, except that a failed run may be kept
    longer than later runs that did not fail.
    """
    run = state.runs[name]
    own = state.index_for(run)
    if run.stage.state in _EVICTED_FIRST:
        return next(iter(own.done))
    firsts = [next(iter(names)) for names in (own.done, own.failed) if names]
    return min(firsts, key=lambda each: state.runs[each].end_index)


def _evict_oldest(state: State, goes: Callable[[int], bool]) -> None:
    """Evicts finished runs, oldest first, as long as `goes(end_time_ms)` is true."""
    # Most log entries evict nothing, so begin by fetching only the oldest run.
    count = 1
    while state.finished and state.run_drops_left > 0:
        for name in state.finished.oldest(count):
            if not goes(state.runs[name].end_time_ms or 0):
                return
            retire_run(state, name)
        count = state.run_drops_left


def has_excess_output(state: State) -> bool:
    """Whether outputs exceed their limit. False while a move installs a namespace in this shard."""
    is_over = 0 < state.byte_limits.outputs < state.usage.output_bytes
    return is_over and not state.transfers.is_installing


def evict_outputs(state: State) -> None:
    """Drops the results and error details of runs until the rest fit `limits.total_outputs`.

    The runs keep their `revision`, so clients that watch runs are not notified of this change.
    """
    if not has_excess_output(state):
        return
    usage, left = state.usage, OUTPUTS_DROPPED_MAX + len(state.changed_runs)
    if state.schema >= schemas.FAIR_EVICTION:
        names = _victims(state, usage.outputs, usage.shelve_outputs)
    else:
        names = (name for group, _ in iter(usage.oldest_outputs, None) for name in group)
    shared: dict[tuple[RunProgress, bool], RunProgress] = {}
    for name in names:
        before = state.runs[name]
        stage, had_result = key = before.stage, bool(before.result)
        if key not in shared:
            attempts = tuple(_without_output(each, had_result) for each in stage.attempts)
            shared[key] = replace(stage, attempts=attempts)
        run = state.runs[name] = replace(before, stage=shared[key], result=b"")
        usage.change_run(state.run_indexes[run.job].namespace, before, run)
        if name in state.changed_runs:
            state.changed_runs[name] = run
        left -= 1
        if not left or not has_excess_output(state):
            return


def _without_output(attempt: Attempt, had_result: bool) -> Attempt:
    gave_result = had_result and attempt.outcome is AttemptOutcome.SUCCEEDED
    if gave_result or attempt.error_message or attempt.details:
        return replace(attempt, error_message="", details=b"", output_dropped=True)
    return attempt


def _victims(state: State, shelves: Shelves, shelve: Callable[[int], int]) -> Iterator[str]:
    """Yields runs in eviction order. The caller evicts each before it asks for the next."""
    spares_left = SPARED_MAX + 3 * len(state.changed_runs)
    shelved_left = SHELVED_MAX + 8 * len(state.changed_runs)
    is_all_shelved = False
    state.usage.rank()
    while spares_left:
        shelf = shelves.largest()
        name = shelf.oldest()
        if name is None:
            if is_all_shelved:
                yield next(iter(shelf.spared))
            elif shelved_left <= 0:
                return
            else:
                count = shelve(state.index + 1)
                shelved_left -= count + 4  # the call to `shelve` itself costs as much as four runs
                is_all_shelved = not count
            continue
        run = state.runs[name]
        own = state.index_for(run)
        if run.stage.state in _EVICTED_FIRST and name != next(reversed(own.done)):
            yield name
        else:
            shelf.spare(name)
            spares_left -= 1
