"""Defines a late run for the dashboard's summaries."""

from itertools import islice

from tocsin.v1 import overview_pb2
from tocsin_node.core.model import SECOND_MS, AttemptOutcome, Cause, Run, RunState
from tocsin_node.core.store.state import State
from tocsin_node.service import _convert

RECENT_RUNS = 10


def start_ms(run: Run) -> int | None:
    """When the first attempt began; None if it has not, or is no longer recorded."""
    stage = run.stage
    for attempt in stage.attempts:
        if attempt.outcome is not AttemptOutcome.RELEASED:
            return attempt.start_time_ms if attempt.number == 1 else None
    return stage.lease.grant_time_ms if stage.lease else None


def awaits_start(run: Run) -> bool:
    if run.stage.state is RunState.RETRY_WAIT:
        return run.is_unassigned
    return run.stage.state is RunState.PENDING and not run.stage.attempt_count


def lateness_ms(run: Run, now_ms: int) -> int | None:
    if run.origin.cause is Cause.BACKFILL or run.stage.hand_retry_count:
        return None  # A backfill or manual retry is requested after the due time, so is not late.
    if run.template.needs:
        return None  # A run with `needs` waits for other jobs by design, so it is not late.
    until_ms = now_ms if awaits_start(run) else start_ms(run)
    return None if until_ms is None else max(0, until_ms - run.origin.due_time_ms)


def is_late(run: Run, late_ms: int) -> bool:
    return run.cause is Cause.MISFIRE or late_ms > max(SECOND_MS, run.template.misfire_grace_ms)


def recent_runs(state: State, job: str) -> list[Run]:
    """A job's newest runs, oldest first. Waiting timers would crowd out those that have run."""
    own = state.run_indexes.get(job)
    if own is None:
        return []
    if own.deferred is None:
        return [state.runs[name] for name in islice(reversed(own.runs), RECENT_RUNS)][::-1]
    indexes = own.done, own.failed, own.active, own.untriggered
    runs = [state.runs[name] for each in indexes for name in islice(reversed(each), RECENT_RUNS)]
    runs.sort(key=lambda run: (not run.end_index, run.end_index, run.due_time_ms))
    return runs[-RECENT_RUNS:]


def run_summary(run: Run, now_ms: int) -> overview_pb2.RunSummary:
    summary = overview_pb2.RunSummary(
        name=run.name, state=_convert.RUN_STATE[run.state], queue=run.template.queue
    )
    summary.partial = bool(run.origin.only)
    _convert.put_time(summary.due_time, run.due_time_ms)
    if (late_ms := lateness_ms(run, now_ms)) is not None:
        summary.lateness.FromMilliseconds(late_ms)
        summary.late = is_late(run, late_ms)
    return summary
