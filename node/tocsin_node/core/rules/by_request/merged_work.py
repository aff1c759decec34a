"""Gives a run an idempotency key of its own if its timer key makes it stand for other work too.

A run with a derived key may be a repeat, whose handler finds that the effect has happened and does
nothing. So it must not take the place of a trigger that has another key: that work would be lost.
"""

from msgspec.structs import replace

from tocsin_node.core.command import TriggerJob
from tocsin_node.core.model import KeyState, Run, RunState, changed
from tocsin_node.core.rules.by_request import keyed
from tocsin_node.core.store.runs import put_rescheduled
from tocsin_node.core.store.state import State


def supersedes_other_work(state: State, command: TriggerJob) -> bool:
    """Whether a trigger's run replaces or supersedes an undone run with another idempotency key."""
    run = keyed.newest(state, command.name, command.key) if command.key else None
    if run is None or run.origin.work_id == command.work_id:
        return False
    return run.state is not RunState.SUCCEEDED and run.origin.key_state is not KeyState.CANCELLED


def kept_for(state: State, run: Run, command: TriggerJob) -> Run:
    """Returns a run that a trigger keeps in place of its own. A started run keeps its key."""
    if run.origin.work_id in ("", command.work_id) or not run.is_unassigned:
        return run
    run = changed(replace(run, origin=replace(run.origin, work_id="")), revision=state.index)
    put_rescheduled(state, run)
    return run
