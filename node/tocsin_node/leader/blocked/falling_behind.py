"""Finds a job that needs every time, and whose runs succeed more slowly than its times come due.

No clock shows this, because the job keeps succeeding.
"""

from collections.abc import Iterable, Iterator
from itertools import islice, pairwise

from tocsin.diagnostics import Advice
from tocsin_node.core import allowances
from tocsin_node.core.model import Job, Run, RunState
from tocsin_node.core.rules.policies import backlog
from tocsin_node.core.store.baselines import is_shut
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked.kinds import BLOCKED, Stall

RUNS_READ = 20  # the newest finished runs
SUCCESSES_MIN = 3  # among those, to show a trend
# A few slow runs also delay the next times of a job that keeps up, but not this many in a row.
BUSY_TIMES_MIN = 12
FIX = Advice(
    "if one run can cover several times, set latest_only: true; otherwise make its runs faster, or "
    "set overlap: allow and add workers"
)


def of(state: State, job: Job) -> Stall | None:
    """It depends only on the replicated state, so it changes only with a log entry."""
    own = state.run_indexes.get(job.name)
    if own is None or not (own.scheduled or job.has_backlog) or not backlog.keeps_times(state, job):
        return None
    # A job with needs can be late because of its upstream job, which is then reported itself.
    is_awaiting = any(state.runs[name].awaits_needs for name in islice(own.scheduled, 1))
    if job.paused or is_awaiting or is_shut(state, job.name, job.template.queue):
        return None
    newest = map(state.runs.__getitem__, islice(reversed(own.done), RUNS_READ))
    delays = [_delay_ms(run) for run in _without_rest(filter(_is_scheduled_success, newest))]
    if len(delays) < SUCCESSES_MIN:
        return None
    if len(delays) + len(own.scheduled) < BUSY_TIMES_MIN:
        return None
    if delays[0] <= max(allowances.FLOOR_MS, job.template.finish_within_ms):
        return None
    # Leave out the largest rise: after one outage or hang, a job that catches up is not behind.
    rises = sorted(later - earlier for later, earlier in pairwise(delays))
    if sum(rises[:-1]) <= 0:
        return None
    message = f"job {job.name} falls further behind its schedule with each run"
    return Stall(BLOCKED, job.name, message, fix=FIX, fixes_subject=True)


def _without_rest(newest_first: Iterable[Run]) -> Iterator[Run]:
    """The runs since the job last had nothing due."""
    later: Run | None = None
    for run in newest_first:
        if later is not None and (run.end_time_ms or 0) <= later.due_time_ms:
            return
        yield run
        later = run


def _is_scheduled_success(run: Run) -> bool:
    return run.state is RunState.SUCCEEDED and run.nominal_time_ms is not None and not run.is_rerun


def _delay_ms(run: Run) -> int:
    return (run.end_time_ms or 0) - run.due_time_ms
