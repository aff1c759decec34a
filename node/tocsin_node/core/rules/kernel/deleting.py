"""Removes a deleted job and its history from the state.

Invariants:
    - Nothing is removed while one of the job's runs is unfinished.
    - The job goes last, so every stored run has its job.
    - From schema 5, one call removes a bounded number of runs, so that no log entry takes long.
"""

from itertools import islice

from tocsin_node.core import schemas
from tocsin_node.core.store.jobs import drop_job
from tocsin_node.core.store.runs import drop_run
from tocsin_node.core.store.state import State

# The most runs of a deleted job that one command removes. The leader proposes further commands
# until none is left.
HISTORY_STEP = 2_000


def drop_if_gone(state: State, name: str) -> None:
    """Removes a deleted job whose runs have all ended. A long history takes several calls."""
    job = state.jobs.get(name)
    if job is None or not job.deleted or not state.is_idle(job):
        return
    child_runs = _child_runs_step(state, name)
    for run in child_runs:
        drop_run(state, run)
    if len(child_runs) == HISTORY_STEP:
        return
    for run in history_step(state, name):
        drop_run(state, run)
    if not state.runs_by_job.get(name, ()):
        drop_job(state, name)


def _child_runs_step(state: State, job: str) -> list[str]:
    job_runs = state.run_indexes.get(job)
    if job_runs is None or job_runs.children is None:
        return []
    return list(islice(job_runs.children.runs, HISTORY_STEP))


def history_step(state: State, job: str) -> list[str]:
    """Returns the next runs to remove from a deleted job's history, oldest first.

    There are at most `HISTORY_STEP` of them. Before schema 5, all the job's runs are returned.
    """
    count_max = HISTORY_STEP if state.schema >= schemas.DELETES_IN_STEPS else None
    return list(islice(state.runs_by_job.get(job, ()), count_max))
