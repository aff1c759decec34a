"""Decides when one run makes up for another. Only the same work settles a row.

Listed work                  Is settled by
Any                          A success of its own run, or of another run for its time
A latest-only job's time     A whole success for a later time, or for a later trigger that gave
                             no other input
A triggered run with a key   The cancellation of that key. Under `per_key`, also a newer run.
"""

from operator import attrgetter

from tocsin_node.core import schemas
from tocsin_node.core.model import Cause, Disposal, KeyState, Overlap, Run, RunState, changed
from tocsin_node.core.rules.by_request import params
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.runs import put_quietly
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry

_ON_THE_LIST = Disposal.LIST, Disposal.RETRY, Disposal.KEEP
_key = attrgetter("key")


# -- scheduled times


def outdoes(state: State, run: Run, entry: Entry) -> bool:
    """Whether an ended run makes up for the entry of a latest-only job."""
    if run.state is not RunState.SUCCEEDED or run.origin.only or _has_other_input(state, run):
        return False
    if entry.period is None:  # of a fixed delay
        return True
    period = run.origin.period
    return (run.due_time_ms if period is None else period.to_ms) >= entry.period.to_ms


def _has_other_input(state: State, run: Run) -> bool:
    if state.schema < schemas.SAME_WORK_SETTLES or not run.origin.is_triggered:
        return False
    if run.cause is Cause.TRIGGER:
        return params.has_own_input(run, state.spec_of(run))
    # A follower's input is the work of its upstream run, which may have been evicted.
    upstream = state.runs.get(run.upstream)
    return upstream is None or _has_other_input(state, upstream)


# -- keys


def is_settled_by_key(state: State, run: Run) -> bool:
    """Whether a later request for a run's key has made its work unnecessary."""
    if run.origin.key_state is KeyState.SUPERSEDED:
        return _newest_input_wins(state, run.job)
    return run.origin.is_obsolete(False)


def _newest_input_wins(state: State, job: str) -> bool:
    is_per_key = state.jobs[job].template.overlap is Overlap.PER_KEY
    return is_per_key or state.schema < schemas.SAME_WORK_SETTLES


def key_set_again(state: State, job: str, key: str) -> None:
    """Precedes the creation of a newer run for a key."""
    if _newest_input_wins(state, job):
        settle_key(state, job, key)
        return
    run = state.runs.get(state.keyed.newest(job, key))
    if run is not None and failed_runs.is_listed(state, run):
        # The mark that schema 12 gave a failed run would lapse once the run is superseded.
        put_quietly(state, changed(run, disposal=Disposal.KEEP))


def settle_key(state: State, job: str, key: str) -> None:
    """Takes all runs of a key off the list."""
    if key and job in state.undone and (own := state.undone.index(job).where(_key, key)):
        undone.put_changes(state, job, dict.fromkeys(own, ()))
    if state.schema < schemas.SAME_WORK_SETTLES:
        return  # `KeyState` alone took a run off the list.
    unfinished = sorted(state.keyed.unfinished.get((job, key), ()))
    for name in *state.failed_runs.superseded(job, key), *unfinished, state.keyed.newest(job, key):
        run = state.runs.get(name)
        if run is not None and run.stage.disposal in _ON_THE_LIST:
            put_quietly(state, changed(run, disposal=Disposal.DISMISS))
