"""Removes a deleted job and its history, once all its runs have ended."""

from __future__ import annotations

import itertools

from tocsin_node.core import schemas
from tocsin_node.core.model import Job
from tocsin_node.core.store.jobs import drop_job
from tocsin_node.core.store.removed import Removed
from tocsin_node.core.store.runs import drop_run
from tocsin_node.core.store.state import State

# The most runs of a deleted job that one command removes. The leader proposes further commands
# until none is left.
HISTORY_STEP = 2_000


def note_schedule(state: State, job: Job) -> None:
    """Records where a deleted job's times stop, so that a job of its name can report the gap."""
    if state.schema < schemas.DELETED_SCHEDULES:
        return
    state.deleted_schedules.drop(job.name)
    if job.next_time_ms is not None or job.template.after:
        record = Removed(job.name, job.uid, state.time_ms, job.next_time_ms or 0)
        state.deleted_schedules.add(record)


def history_step(state: State, job: str) -> list[str]:
    """Returns the next runs to remove from a deleted job's history, oldest first.

    There are at most `HISTORY_STEP` of them. Before schema 5, all the job's runs are returned.
    """
    most = HISTORY_STEP if state.schema >= schemas.DELETES_IN_STEPS else None
    return list(itertools.islice(state.runs_by_job.get(job, ()), most))


def drop_if_gone(state: State, name: str) -> None:
    """Removes a deleted job whose runs have all ended. A long history takes several calls."""
    job = state.jobs.get(name)
    if job is None or not job.deleted:
        return
    if state.is_idle(job):
        own = state.run_indexes.get(name)
        first = (
            list(itertools.islice(own.children.runs, HISTORY_STEP)) if own and own.children else []
        )
        for run in first:
            drop_run(state, run)
        if len(first) == HISTORY_STEP:
            return
        for run in history_step(state, name):
            drop_run(state, run)
        if not state.runs_by_job.get(name, ()):
            drop_job(state, name)
