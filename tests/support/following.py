"""Stands in for leader/updates.py in tests of the state machine."""

from tocsin_node.core import command as c
from tocsin_node.core.rules.by_request import following
from tocsin_node.core.store.lines import rank_of
from tocsin_node.planning import outdated


def next_step(state, name, size=100):
    """The command that makes up to `size` waiting runs of an edited job follow the edit."""
    job, update = state.jobs[name], state.updates[name]
    own = (run for run in state.runs.values() if run.job == name)
    stale = sorted((run for run in own if following.is_due_to_follow(state, run)), key=rank_of)
    waiting = [run for run in stale if run.lease is None]
    reached_ms = waiting[size].due_time_ms if len(waiting) > size else None
    batch = [run for run in stale if run.lease is not None] + waiting[:size]
    names = tuple(run.name for run in batch)
    excluded = tuple(run.name for run in batch if outdated.is_newly_excluded(state, run, job))
    return c.FollowEdit(name, job.version, update.version, names, excluded, reached_ms, not stale)
