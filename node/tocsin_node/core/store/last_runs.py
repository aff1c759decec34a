"""A job's last result, which outlives its run, and the count of its dead letters.

Nothing is stored while the last run itself is. When that run is evicted, `State.last_runs` gets a
small record of it. A job has at most two: one of a full run, and one of a failed partial run.
"""

import functools
from itertools import islice
from typing import NamedTuple

from tocsin_node.core.model import LastRun, Run, RunState
from tocsin_node.core.store.state import State

_FAILED = RunState.FAILED


class EvictedRun(NamedTuple):
    """The attributes of a job's last `Run` that are still known."""

    name: str
    job: str
    state: RunState
    end_time_ms: int
    end_index: int


def last_finished(state: State, name: str, *, full_only: bool = False) -> Run | EvictedRun | None:
    """Returns the job's run that ended last, or None.

    A partial run, which covers only some parts or hosts, is considered only if it failed. With
    `full_only`, partial runs are never considered.
    """
    last: Run | EvictedRun | None = last_stored(state, name, full_only=full_only)
    for each in state.last_runs.get(name, ()):
        if not (full_only and each.is_partial) and (last is None or _rank(each) > _rank(last)):
            last = EvictedRun(
                f"{name}/{each.id}", name, each.state, each.end_time_ms, each.end_index
            )
    return last


def last_stored(state: State, name: str, *, full_only: bool = False) -> Run | None:
    """Like `last_finished`, among the runs that are stored."""
    own = state.run_indexes.get(name)
    if own is None or not own.runs:
        return None
    newest, undone = [], islice(reversed(state.extras.undone.get(name, ())), 1)
    for names in reversed(own.failed), undone, reversed(own.done):
        for run in map(state.runs.__getitem__, names):
            if not run.origin.only or (run.stage.state is _FAILED and not full_only):
                newest.append(run)
                break
    return max(newest, key=_rank, default=None)


def _rank(run: Run | EvictedRun | LastRun) -> tuple[int, bool]:
    """Of the runs that one log entry ended, a failed one counts as the last."""
    return run.end_index, run.state is _FAILED


def note_eviction(state: State, run: Run) -> None:
    """Records an evicted run if it was its job's last, and drops the record that it outdates."""
    job, stage, is_partial = run.job, run.stage, bool(run.origin.only)
    if run.origin.child is not None or (is_partial and stage.state is not _FAILED):
        return
    kept = before = state.last_runs.get(job, ())
    id_, end_ms = run.name[len(job) + 1 :], stage.end_time_ms or 0
    if not (stage.state is _FAILED or job in state.failed or state.run_indexes[job].done):
        # The usual case where jobs outnumber the limit on finished runs: no failure is involved.
        if not before or before[0].end_index <= stage.end_index:
            last = LastRun(id_, stage.state, end_ms, stage.end_index, False)
            state.last_runs[job] = _shared((last,))
        return
    if before:
        newer = [each for each in before if _rank(each) > _rank(run)]
        if any(is_partial or not each.is_partial for each in newer):
            return
        kept = tuple(each for each in before if each in newer or is_partial > each.is_partial)
    stored = last_stored(state, job, full_only=not is_partial)
    if stored is None or _rank(stored) < _rank(run):
        kept += (LastRun(id_, stage.state, end_ms, stage.end_index, is_partial),)
    if kept or before:
        put_last_runs(state, (job, kept))


def put_last_runs(state: State, row: tuple[str, tuple[LastRun, ...]]) -> None:
    job, records = state.jobs[row[0]].name, row[1]  # reuses the name object, to save memory
    if records:
        state.last_runs[job] = _shared(records)
    else:
        del state.last_runs[job]
    if len(records) != 1 or records[0].state is _FAILED or job in state.failed:
        index_failed(state, job)


@functools.lru_cache(maxsize=1_000)
def _shared(records: tuple[LastRun, ...]) -> tuple[LastRun, ...]:
    """Returns one object for the equal records of jobs that ran together."""
    return records


def index_failed(state: State, job: str) -> None:
    """Updates a job's entry in `State.failed`."""
    own = state.run_indexes.get(job)
    names = own.failed if own else ()
    last = [each.state for each in state.last_runs.get(job, ())]
    if names or job in state.extras.undone or _FAILED in last:
        state.failed[job] = names
    else:
        state.failed.pop(job, None)


def dead_letter_count(state: State, job: str) -> int:
    return len(state.failed.get(job, ())) + len(state.extras.undone_of(job))
