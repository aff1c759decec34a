"""Measures runs, and finds a job's `Baseline`.

A job whose runs just succeed quickly stores no `Baseline`, because its retained runs or its last
result show the same. That is also how every job starts after an upgrade.
"""

from __future__ import annotations

from itertools import islice

from msgspec.structs import replace

from tocsin_node.core import allowances, schemas
from tocsin_node.core.allowances import Baseline, Took
from tocsin_node.core.model import AttemptOutcome, Run, RunState, ScopeKind, namespace_of
from tocsin_node.core.store.state import State

RUNS_READ = 200  # a `Baseline` starts from this many of the newest retained runs


def baseline_of(state: State, job: str, *, without: str = "") -> Baseline:
    """A job's baseline. `without` names a run that has just ended, and is left out."""
    if (stored := state.baselines.get(job)) is not None:
        return stored
    baseline, times = Baseline(), [0]
    for last in state.last_runs.get(job, ()):
        if last.state is not RunState.CANCELLED:
            times.append(last.end_time_ms)
        if last.state is RunState.SUCCEEDED:
            baseline = Baseline(recent=(allowances.QUICK,))
    if (own := state.run_indexes.get(job)) is not None:
        names = [*islice(reversed(own.done), RUNS_READ), *islice(reversed(own.failed), 1)]
        for run in map(state.runs.__getitem__, reversed(names)):
            if run.name != without and run.state is not RunState.CANCELLED:
                times.append(run.end_time_ms or 0)
                baseline = learn(state, baseline, run)
    return replace(
        baseline, outcome_time_ms=max(times), success_time_ms=last_success_ms(state, job)
    )


def last_success_ms(state: State, job: str) -> int:
    """When the whole job last succeeded; 0 if no success is on record.

    Any other end of a run stores the job's baseline, so this time outlives the run's eviction.
    """
    evicted = state.last_runs.get(job, ())
    times = [last.end_time_ms for last in evicted if last.state is RunState.SUCCEEDED]
    if (baseline := state.baselines.get(job)) is not None:
        times.append(baseline.success_time_ms)
    if (own := state.run_indexes.get(job)) is not None:
        for name in islice(reversed(own.done), RUNS_READ):
            run = state.runs[name]
            if run.state is RunState.SUCCEEDED and not run.origin.only:
                times.append(run.end_time_ms or 0)
                break
    return max(times, default=0)


def keep_baseline(state: State, job: str) -> None:
    """Stores a job's baseline, before a run that shows it is evicted."""
    if state.schema >= schemas.OUTCOME_CLOCKS and job not in state.tombstones:
        state.baselines[job] = baseline_of(state, job)


def learn(state: State, baseline: Baseline, run: Run, since_ms: int = 0) -> Baseline:
    """Adds a finished run's durations, if it is a success of the whole job.

    `since_ms` is the due time of any earlier input that the run has replaced.
    """
    if run.state is not RunState.SUCCEEDED or run.origin.only:
        return baseline
    end_ms, due_ms = run.end_time_ms or 0, due_since_ms(run)
    due_ms = min(due_ms, since_ms or due_ms)
    if allowances.FACTOR * (end_ms - due_ms) <= allowances.FLOOR_MS:
        is_same = baseline.recent == allowances.ALL_QUICK and not baseline.spells
        return baseline if is_same else allowances.with_success(baseline, allowances.QUICK, end_ms)
    start_ms = assigned_ms(run) or due_ms
    if (resumed_ms := resumed_time_ms(state, run.job, run.template.queue)) <= end_ms:
        # A pause does not delay an attempt that is already running.
        last_ms = run.attempts[-1].start_time_ms if run.attempts else end_ms
        due_ms = max(due_ms, min(resumed_ms, last_ms))
    periods = stopped_periods(state, run.job)
    took = Took(
        _time_outside(periods, due_ms, end_ms),
        _time_outside(periods, max(start_ms, due_ms), end_ms),
    )
    return allowances.with_success(baseline, took, end_ms)


def due_since_ms(run: Run) -> int:
    """Since when a run has been due. A backfill or a manual retry counts from its request."""
    stage = run.stage
    if stage.due_since_ms:
        return max(stage.due_since_ms, run.due_time_ms if stage.hand_retry_count else 0)
    if not stage.hand_retry_count:
        return max(run.origin.due_time_ms, run.origin.create_time_ms)
    # An older schema did not record the time of the retry.
    count = _ended_attempt_count(run)
    times = [each.start_time_ms for each in stage.attempts[-count:]] if count else []
    if stage.snoozes:
        times.append(stage.snoozes.first_time_ms)
    return min([stage.ready_time_ms, *times])


def continues_superseded(run: Run) -> bool:
    """Whether a run has taken over the clock of its key's earlier run, which never finished."""
    return bool(run.origin.key) and 0 < run.stage.due_since_ms < run.create_time_ms


def assigned_ms(run: Run) -> int | None:
    """When a run was first assigned since it became due; None if it has not been."""
    stage, due_ms = run.stage, due_since_ms(run)
    if stage.family is not None:
        return None if stage.state is RunState.PENDING else max(due_ms, stage.family.start_time_ms)
    attempts = [each for each in stage.attempts if each.start_time_ms >= due_ms]
    kept_count = sum(each.outcome is not AttemptOutcome.SNOOZED for each in attempts)
    if kept_count < _ended_attempt_count(run):
        return due_ms  # Its first attempts are no longer kept.
    times = [each.start_time_ms for each in attempts[:1]]
    if stage.snoozes:
        times.append(stage.snoozes.first_time_ms)
    if stage.lease:
        times.append(stage.lease.grant_time_ms)
    return min(times, default=None)


def _ended_attempt_count(run: Run) -> int:
    return run.attempt_count - bool(run.lease) + run.release_count


def is_paused(state: State, job: str, queue: str) -> bool:
    """Whether a job, its namespace or a queue is paused."""
    scopes = (ScopeKind.QUEUE, queue), (ScopeKind.NAMESPACE, namespace_of(job))
    gates = filter(None, map(state.gates.get, scopes))
    return state.jobs[job].paused or any(gate.paused for gate in gates)


def resumed_time_ms(state: State, job: str, queue: str) -> int:
    """When a job, its namespace or a queue was last resumed; 0 if none is on record."""
    records = (
        state.pause_times.get(job),
        state.gates.get((ScopeKind.QUEUE, queue)),
        state.gates.get((ScopeKind.NAMESPACE, namespace_of(job))),
    )
    return max((each.resume_time_ms for each in records if each), default=0)


def stopped_periods(state: State, job: str) -> list[tuple[int, int]]:
    """The past outages and shard moves that stopped a job, in order and without overlaps."""
    periods, end_ms = [], 0
    halts = state.transfers.halts.get(namespace_of(job), ())
    for from_ms, until_ms in sorted((*state.outages, *halts)):
        if until_ms > end_ms:
            periods.append((max(from_ms, end_ms), until_ms))
            end_ms = until_ms
    return periods


def _time_outside(periods: list[tuple[int, int]], from_ms: int, to_ms: int) -> int:
    lost_ms = sum(max(0, min(last, to_ms) - max(first, from_ms)) for first, last in periods)
    return to_ms - from_ms - lost_ms
