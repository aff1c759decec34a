"""Tells which work is dismissed, so that nothing starts it, and records who dismissed it.

A scheduled time is dismissed if it is in a dismissed period (pipelines/unrepaired.py), has not
succeeded, and has no entry. Any other run is dismissed by its own mark, or by the time of its end.
A job keeps only its newest records, so dismissed work may have none.
"""

from tocsin_node.core import schemas
from tocsin_node.core.command import RequestKey
from tocsin_node.core.model import Disposal, Job, Run, RunState
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store import after_results
from tocsin_node.core.store.failed_runs import retried_ms
from tocsin_node.core.store.results import last_result
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import WriteOff

RECORDS_MAX = 50  # of one job
OLDER_PARTS_MAX = 1_000  # dismissed parts in a job's older records; a part counts once for each run


def has_run(state: State, run: Run) -> bool:
    """Whether a whole run is dismissed. It may be archived, or still have an attempt to stop."""
    if run.state is RunState.SUCCEEDED or run.origin.child is not None:
        return False
    if run.stage.disposal is Disposal.ABANDON:
        return True
    if not run.end_index:
        return run.stage.disposal is Disposal.DISMISS and run.cancel_requested
    job = state.job(run.job)
    if job is None or job.uid != run.uid:
        return False
    if (period := run.origin.period) is None:
        return _has_run_without_time(state, run)
    return has_result(state, job.name, period.nominal_time_ms, after_results.upstream_job(run))


def _has_run_without_time(state: State, run: Run) -> bool:
    disposal = run.stage.disposal
    if disposal is Disposal.DISMISS:
        # A later request for the run's key gives it the same mark.
        return not run.origin.is_obsolete(False) or record_of(state, run) is not None
    was_listed = disposal is Disposal.KEEP or run.state is RunState.FAILED
    return was_listed and (run.end_time_ms or 0) < state.runs_dismissed_until_ms(run.job)


def has_result(state: State, job: str, time_ms: int, upstream_job: str = "") -> bool:
    """Whether a time that has failed or was cancelled is dismissed."""
    if not unrepaired.is_dismissed(state, job, time_ms):
        return False
    return undone.entry_at(state, job, time_ms, upstream_job) is None


def has_time(state: State, job: Job, time_ms: int) -> bool:
    """Whether one of a job's own times is dismissed, given that it has no unfinished run."""
    if not has_result(state, job.name, time_ms):
        return False
    result = last_result(state, job, time_ms)
    if result is None:  # The skipped times of a latest-only job were never owed.
        return not undone.is_latest_only(state, job)
    return result in (RunState.FAILED, RunState.CANCELLED)


# -- records


def record(
    state: State,
    job: str,
    request: RequestKey,
    note: str,
    *,
    runs: tuple[str, ...] = (),
    part: str = "",
    from_ms: int = 0,
    to_ms: int = 0,
) -> None:
    """Stores who has dismissed some runs, or else a period."""
    if state.schema < schemas.FINAL_DISMISSALS:
        return
    new = WriteOff(state.time_ms, _author(state, request), note, runs, part, from_ms, to_ms)
    records = *state.write_offs.get(job, ()), new
    kept = records[-RECORDS_MAX:]
    if state.schema >= schemas.REMEMBERS_DISMISSED_PARTS:
        kept = *_of_parts(records[:-RECORDS_MAX]), *kept
    state.write_offs[job] = kept


def _of_parts(older: tuple[WriteOff, ...]) -> list[WriteOff]:
    """The newest records of parts. They stay longer, because new runs leave those parts out."""
    kept = []
    count = 0
    for each in reversed(older):
        if not each.part:
            continue
        count += len(each.runs)
        if count > OLDER_PARTS_MAX:
            break
        kept.append(each)
    return kept[::-1]


def _author(state: State, request: RequestKey) -> str:
    if request.actor is None:
        return ""
    session = state.access.sign_ins.active(request.actor.token_id, state.time_ms)
    return (session and session.display_name) or request.actor.principal


def record_of(state: State, run: Run) -> WriteOff | None:
    """The record for a run that is dismissed; None if it is no longer kept."""
    is_stopped = run.cancel_requested and run.stage.disposal in (Disposal.DISMISS, Disposal.ABANDON)
    since_ms = run.end_time_ms or 0
    if is_stopped:  # Its dismissal came before its end.
        since_ms = min(retried_ms(run), since_ms or state.time_ms)
    records = [each for each in state.write_offs.get(run.job, ()) if each.time_ms >= since_ms]
    for each in reversed(records):
        if run.name in each.runs and not each.part:
            return each
    period = run.origin.period
    for each in (each for each in records if not each.runs):
        if period is None and not each.from_ms and (is_stopped or since_ms <= each.to_ms):
            return each
        if period is not None and each.from_ms <= period.nominal_time_ms <= each.to_ms:
            return each
    return None


def records_of_parts(state: State, job: str, run: str) -> list[WriteOff]:
    return [each for each in state.write_offs.get(job, ()) if each.part and run in each.runs]
