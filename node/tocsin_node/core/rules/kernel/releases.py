"""Computes a run's new record when a worker hands it back without having started its handler.

Invariants:
    - No function here changes the state.
    - The grant counted an attempt, and a release refunds it, so no run fails without having
      started. `_release_before_schema_11` is the exception.
    - A run that keeps being released backs off, so that it cannot take every turn of its job.
"""

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import AttemptOutcome, Releases, RetryPolicy, Run, RunState, changed
from tocsin_node.core.rules.kernel import lease
from tocsin_node.core.rules.kernel.retry import backoff_ms
from tocsin_node.core.store.state import State

# How many times workers may hand a run back unstarted. After that, it backs off each time.
RELEASES_MAX = 3
RELEASE_BACKOFF = RetryPolicy(
    initial_backoff_ms=1_000, multiplier_permille=2_000, max_backoff_ms=30_000
)


def release(state: State, run: Run, reason: str) -> Run:
    """Undoes a grant whose handler never started. The attempt is recorded, but not counted.

    After `RELEASES_MAX` releases, the run backs off like a retry, and so keeps its turn among the
    runs of its job.
    """
    if state.schema < schemas.UNCOUNTED_RELEASES:
        return _release_before_schema_11(state, run, reason)
    run = _note_release(changed(run, release_count=run.release_count + 1))
    run = lease.end_attempt(state, run, AttemptOutcome.RELEASED, error_message=reason)
    if lease.is_unwanted(run):
        run = changed(run, attempt_count=run.attempt_count - 1)
        return lease.after_failure(state, run, retryable=False)
    run = _ready_again(state, run, reason)
    if not run.is_often_released:
        return run
    wait_ms = backoff_ms(RELEASE_BACKOFF, attempt=run.release_count - RELEASES_MAX, run=run.name)
    return changed(run, state=RunState.RETRY_WAIT, ready_time_ms=state.time_ms + wait_ms)


def _release_before_schema_11(state: State, run: Run, reason: str) -> Run:
    """Each release beyond `RELEASES_MAX` used an attempt."""
    run = lease.end_attempt(state, run, AttemptOutcome.RELEASED, error_message=reason)
    if run.release_count >= RELEASES_MAX or lease.is_unwanted(run):
        return lease.after_failure(state, run, retryable=True)
    return _ready_again(state, changed(run, release_count=run.release_count + 1), reason)


def withdraw(state: State, run: Run, reason: str) -> Run:
    """Undoes a grant that found no slot: it was prefetched, or another shard's run took the slot.

    That is no fault of the run or the worker, so the attempt is not counted or recorded, and does
    not count toward `RELEASES_MAX`. A run that was unassigned before the grant is so again. A run
    that is being cancelled ends instead.
    """
    if lease.is_unwanted(run):
        return release(state, run, reason)
    if state.schema >= schemas.UNCOUNTED_RELEASES:
        run = _note_release(run)
    if state.schema >= schemas.WITHDRAWN_RUNS_ARE_UNASSIGNED and not run.attempts:
        assert run.stage.releases is not None, f"the release of {run.name} was not noted"
        run = changed(run, releases=replace(run.stage.releases, unassigned_token=run.last_token))
    return _ready_again(state, changed(run, lease=None, revision=state.index), reason)


def _note_release(run: Run) -> Run:
    """Updates the `Releases` of a leased run that is being handed back."""
    releases = run.stage.releases or Releases(first_ready_time_ms=run.ready_time_ms)
    if run.release_count > RELEASES_MAX:
        unassigned_token = run.last_token if _has_never_started(run) else 0
        releases = replace(releases, backs_off=True, unassigned_token=unassigned_token)
    return changed(run, releases=releases)


def _has_never_started(run: Run) -> bool:
    # A higher number shows that an earlier attempt counted, even if its record is gone.
    return all(
        attempt.outcome is AttemptOutcome.RELEASED and attempt.number == 1
        for attempt in run.attempts
    )


def _ready_again(state: State, run: Run, reason: str) -> Run:
    """Refunds the attempt, and lets the run be granted again at once."""
    used_attempts = run.attempt_count - 1
    has_started = used_attempts or run.stage.snoozes
    return changed(
        run,
        state=RunState.RETRY_WAIT if has_started else RunState.PENDING,
        attempt_count=used_attempts,
        ready_time_ms=state.time_ms,
        reason=reason,
    )


def without_backoff(run: Run, *, ready_time_ms: int) -> Run:
    """Sets the ready time of a run that has never started, and ends any backoff from releases.

    The rules in by_request/ call this when a request gives such a run a new time or definition.
    """
    if run.stage.releases is None:  # It is already pending.
        return changed(run, ready_time_ms=ready_time_ms)
    releases = replace(run.stage.releases, backs_off=False)
    return changed(
        run, state=RunState.PENDING, ready_time_ms=ready_time_ms, reason="", releases=releases
    )
