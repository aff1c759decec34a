"""Finds the work of a job that is due, and that no pause or offboarding excuses."""

from itertools import islice
from typing import NamedTuple

from tocsin_node.core.allowances import Owed
from tocsin_node.core.model import Job, Run
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.events import outcomes
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.policies import order
from tocsin_node.core.store.baselines import due_since_ms, is_shut
from tocsin_node.core.store.run_index import RunIndex
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked.kinds import RUNS_MAX
from tocsin_node.leader.blocked.stopwatch import Stopwatch

OLDEST_READ = 100  # how many runs are read from the start of each index of waiting runs


class DueWork(NamedTuple):
    runs: list[Run]  # unfinished, oldest first
    parts: list[Run]  # those that have started, oldest first
    owed: Owed | None
    unfired_ms: int | None  # since when a scheduled time is due, but has not fired

    @property
    def without_run_ms(self) -> int | None:
        """Since when work is due that was dropped, or has not even fired."""
        owed_ms = self.owed.since_ms if self.owed else None
        return min(filter(None, (owed_ms, self.unfired_ms)), default=None)

    @property
    def since_ms(self) -> int | None:
        """Since when any of it is due; None if there is none."""
        times = *map(due_since_ms, self.runs[:1] + self.parts[:1]), self.without_run_ms
        return min(filter(None, times), default=None)


def of(state: State, job: Job, watch: Stopwatch) -> DueWork:
    runs = []
    parts = []
    if (own := state.run_indexes.get(job.name)) is not None and (own.active or own.pending):
        runs = _due(state, _oldest_names(own), watch)
        if state.lines.places:
            runs = _one_for_each_line(state, runs)
        if own.children is not None:
            parts = _due(state, list(islice(own.children.active, RUNS_MAX)), watch)
    if _awaits_resume(state, job):
        return DueWork(runs, parts, None, None)
    unfired_ms = None
    if not job.paused and job.due_time_ms is not None and job.due_time_ms <= watch.now_ms:
        unfired_ms = max(job.due_time_ms, job.update_time_ms)
    return DueWork(runs, parts, outcomes.owed_by(state, job.name), unfired_ms)


def _oldest_names(own: RunIndex) -> list[str]:
    if len(own.active) + len(own.pending) <= OLDEST_READ:
        return [*own.active, *own.pending]
    names = list(islice(own.active, RUNS_MAX))
    # Each attempt moves a run to the end of `active`, but not of `runs`.
    names += filter(own.active.__contains__, islice(own.runs, RUNS_MAX))
    for source in own.pending, own.untriggered, own.among_timers:
        names += islice(source, OLDEST_READ)
    if own.deferred is not None and (first := own.deferred.after((0, ""))):
        names.append(first[1])
    return list(dict.fromkeys(names))


def _due(state: State, names: list[str], watch: Stopwatch) -> list[Run]:
    due = []
    for run in map(state.runs.__getitem__, names):
        if watch.has_passed(due_ms := due_since_ms(run)) and not _is_excused(state, run):
            due.append((due_ms, run.name))
    return [state.runs[name] for _, name in sorted(due)]


def _one_for_each_line(state: State, due: list[Run]) -> list[Run]:
    """Lets a line's first run stand for those behind it, under `in_order`.

    If that run is excused or belongs to another job, the job's oldest run in the line does so.
    """
    kept: dict[str, Run] = {}
    for run in due:
        name = order.waits_for(state, run)
        first = run if name is None else state.runs[name]
        stands_in = first.job == run.job and not _is_excused(state, first)
        kept.setdefault(first.name, first if stands_in else run)
    return sorted(kept.values(), key=lambda run: (due_since_ms(run), run.name))


def _is_excused(state: State, run: Run) -> bool:
    if order.holder(state, run) is not None:
        return True  # That run is on the list of undone work, and has a stall of its own.
    return offboarding.is_withheld(state, run) or outcomes.is_held_by_pause(state, run)


def _awaits_resume(state: State, job: Job) -> bool:
    """Whether a pause keeps back the job's next run, whose success would settle dropped work."""
    if is_shut(state, job.name, job.template.queue):
        return True
    if not job.paused:
        return False
    spec = job.template
    starts_itself = bool(spec.schedules or spec.fixed_delay_ms or spec.after)
    return starts_itself or holds.is_holding(state, job.name)
