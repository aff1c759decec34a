"""Stops the attempt of a stuck run, and retries the run once that attempt has ended.

The run does not end in between. It therefore keeps its checkpoint, starts no other job and raises
no event, and a new leader needs only the run's mark to continue. A cancellation overrides the mark.
"""

from tocsin_node.core.model import Run, changed
from tocsin_node.core.rules.by_request import params, requeueing
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.store.runs import put_quietly, put_run
from tocsin_node.core.store.state import State

STOPPING = "a repair is stopping this attempt, and then retries the run"


def begin(state: State, run: Run) -> None:
    if run.lease is None:
        retry(state, run)
    else:
        _restart_parent_clocks(state, run)
        put_run(state, changed(run, is_restarting=True, reason=STOPPING, revision=state.index))


def retry(state: State, run: Run) -> None:
    """Gives a waiting run all its attempts, and its job's current definition if that fits."""
    _restart_parent_clocks(state, run)
    if state.job(run.job) is None or params.cannot_change_definition(state, run):
        requeueing.requeue(state, run, current_definition=False)
    else:
        requeueing.restart(state, run)


def _restart_parent_clocks(state: State, run: Run) -> None:
    """Keeps a part's hang, and the wait for its attempt to stop, out of the job's allowance."""
    if run.origin.child is not None and (parent := children.awaiting(state, run)) is not None:
        put_quietly(state, changed(parent, due_since_ms=state.time_ms))
