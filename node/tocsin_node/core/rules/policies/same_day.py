"""Treats the times of one day as the same work, if the day is all that tells a job's runs apart.

A job that refreshes today's totals every minute needs each day, but not each minute. Admission
gives it `merges_days`, and the leader tells with each of its times when that day begins. Then:

    - a waiting run covers the later times of its day
    - a success settles the earlier times of its day that are listed as undone

Neither applies in a pipeline, because the other jobs may need each time.
"""

from tocsin_node.core import dates
from tocsin_node.core.command import Decision
from tocsin_node.core.model import Job, Period, Run, RunState
from tocsin_node.core.model.periods import span
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry


def applies(state: State, job: Job) -> bool:
    return job.template.merges_days and not unrepaired.is_in_pipeline(state, job)


def may_cover(job: Job, run: Run, decision: Decision) -> bool:
    """Whether a waiting run is for the day of a new occurrence."""
    if dates.rule_of_run(run) != dates.rule_of(job.template):
        return False
    return run.origin.day_start_ms == decision.day_start_ms


def done_by(state: State, run: Run) -> Period | None:
    """The part of its day that an ended run makes up for, if any."""
    origin = run.origin
    if not origin.day_start_ms or run.state is not RunState.SUCCEEDED:
        return None
    if run.stage.ignores_period or not applies(state, state.jobs[run.job]):
        return None
    return span(origin.day_start_ms, origin.covers_to_ms or 0, 1)


def outdoes(state: State, run: Run, entry: Entry) -> bool:
    """Whether an ended run makes up for an entry, because it has done that day since."""
    if (done := done_by(state, run)) is None:
        return False
    if entry.period is None or entry.is_count or entry.day_rule != run.origin.day_rule:
        return False
    from_ms, to_ms = entry.bounds_ms
    return done.from_ms <= from_ms and to_ms <= done.to_ms
