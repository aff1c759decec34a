"""Decides from outcomes alone whether a job is blocked, as a dead man's switch does.

The first clock runs while the job has due work, and restarts with each success or dead letter. The
second runs for each unfinished run, from its first assignment or from when it was overtaken.

Do not read an overlap policy, a limit, a slot or a worker here: explanations.py does that. The
result depends only on the replicated state and the time, so every leader gets the same.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import NamedTuple

from tocsin_node.core import allowances, schemas
from tocsin_node.core.allowances import Allowance, Baseline, Owed
from tocsin_node.core.model import AttemptOutcome, Job, Run
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.events import outcomes
from tocsin_node.core.rules.sharding import halts
from tocsin_node.core.store.baselines import (
    assigned_ms,
    baseline_of,
    continues_superseded,
    due_since_ms,
    is_paused,
    resumed_time_ms,
    stopped_periods,
)
from tocsin_node.core.store.run_index import RunIndex
from tocsin_node.core.store.state import State
from tocsin_node.leader.paused_restore import in_safe_mode
from tocsin_node.leader.stalls.kinds import RUNS_MAX

OLDEST_READ = 100  # how many runs are read from the start of each index of waiting runs


class Expiry(NamedTuple):
    """A clock that has passed its allowance."""

    since_ms: int
    allowance_ms: int
    run: Run | None  # the run of the second clock, or else the job's oldest due run
    owed: Owed | None = None  # set if dropped work started the first clock


class Clocks:
    """Reads the clocks at one instant.

    Attributes:
        next_ms: The earliest time at which a result may change without a log entry.
    """

    def __init__(self, state: State, now_ms: int) -> None:
        self._state, self._now_ms = state, now_ms
        self._is_on = state.schema >= schemas.OUTCOME_CLOCKS and not in_safe_mode(state)
        self.next_ms: int | None = None

    def of(self, job: Job) -> Expiry | None:
        state = self._state
        if job.paused or not self._is_on:
            return None
        runs, owed = self._due_runs(job), outcomes.owed_by(state, job.name)
        times = [*map(due_since_ms, runs[:1]), *self._times_without_run(job, owed)]
        if not times or not self._has_passed(min(times) + allowances.FLOOR_MS):
            return None
        baseline = baseline_of(state, job.name)
        allowance = allowances.of(baseline, job.template)
        if expiry := self._second_clock(job, runs, baseline, allowance):
            return expiry
        return self._first_clock(job, runs, owed, baseline, allowance)

    def _due_runs(self, job: Job) -> list[Run]:
        """The job's unfinished runs that are due and not excused, oldest first."""
        state, own = self._state, self._state.run_indexes.get(job.name)
        if own is None or not (own.active or own.pending):
            return []
        due = []
        for name in self._oldest_names(own):
            run = state.runs[name]
            if self._has_passed(due_since_ms(run)) and not self._is_excused(run):
                due.append(run)
        return sorted(due, key=lambda run: (due_since_ms(run), run.name))

    def _oldest_names(self, own: RunIndex) -> list[str]:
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

    def _is_excused(self, run: Run) -> bool:
        state = self._state
        return offboarding.is_withheld(state, run) or is_paused(state, run.job, run.template.queue)

    def _times_without_run(self, job: Job, owed: Owed | None) -> list[int]:
        """Since when work is due that was dropped, or has not even fired."""
        times = [owed.since_ms] if owed else []
        if job.due_time_ms is not None and job.due_time_ms <= self._now_ms:
            times.append(max(job.due_time_ms, job.update_time_ms))
        return times if times and not is_paused(self._state, job.name, job.template.queue) else []

    def _second_clock(
        self, job: Job, runs: list[Run], baseline: Baseline, allowance: Allowance
    ) -> Expiry | None:
        for run in runs:
            due_ms = due_since_ms(run)
            if not self._has_passed(due_ms + allowance.run_ms):
                break
            start_ms = assigned_ms(run)
            if start_ms and self._has_lasted(job, run, start_ms, allowance.run_ms):
                return Expiry(start_ms, allowance.run_ms, run)
            if continues_superseded(run) and self._has_lasted(job, run, due_ms, allowance.due_ms):
                return Expiry(due_ms, allowance.due_ms, run)
            passed_ms = next((by_ms for later_ms, by_ms in baseline.passes if later_ms > due_ms), 0)
            if passed_ms and self._has_lasted(job, run, passed_ms, allowance.due_ms):
                return Expiry(due_ms, allowance.due_ms, run)
        return None

    def _first_clock(
        self, job: Job, runs: list[Run], owed: Owed | None, baseline: Baseline, allowance: Allowance
    ) -> Expiry | None:
        oldest = runs[0] if runs else None
        due_ms = min([*map(due_since_ms, runs[:1]), *self._times_without_run(job, owed)])
        if owed and owed.since_ms > due_ms:
            owed = None
        since_ms = max(due_ms, baseline.outcome_time_ms)
        if self._has_lasted(job, oldest, since_ms, allowance.due_ms):
            return Expiry(since_ms, allowance.due_ms, oldest, owed)
        if allowance.idle_ms < allowance.due_ms:
            idle_ms = max([since_ms, *self._running_times(job, allowance.idle_ms)])
            if self._has_lasted(job, oldest, idle_ms, allowance.idle_ms):
                return Expiry(since_ms, allowance.idle_ms, oldest, owed)
        return None

    def _running_times(self, job: Job, gap_ms: int) -> Iterator[int]:
        """Yields when each of the job's latest runs and children last had a running attempt."""
        own = self._state.run_indexes.get(job.name)
        for index in filter(None, (own, own and own.children)):
            ended = chain(islice(reversed(index.done), 1), islice(reversed(index.failed), 1))
            for name in chain(islice(reversed(index.active), RUNS_MAX), ended):
                yield self._running_time_ms(self._state.runs[name], gap_ms)

    def _running_time_ms(self, run: Run, gap_ms: int) -> int:
        due_ms = due_since_ms(run)
        spans = [
            (each.start_time_ms, each.end_time_ms)
            for each in run.attempts
            if each.outcome is not AttemptOutcome.RELEASED and each.start_time_ms >= due_ms
        ]
        if run.lease and not is_handed_back(run, self._now_ms):
            spans.append((run.lease.grant_time_ms, self._now_ms))
        if len(spans) < 2:
            return max((end_ms for _, end_ms in spans), default=0)
        # If the wait between two attempts has blocked the job, the second does not unblock it.
        (_, earlier_end_ms), (start_ms, end_ms) = spans[-2:]
        return earlier_end_ms if start_ms - earlier_end_ms > gap_ms else end_ms

    def _has_lasted(self, job: Job, run: Run | None, since_ms: int, length_ms: int) -> bool:
        """A resume restarts a clock. An outage or a shard move stops it."""
        state, queue = self._state, (run or job).template.queue
        since_ms = max(since_ms, resumed_time_ms(state, job.name, queue))
        end_ms = halts.extended(since_ms, length_ms, stopped_periods(state, job.name))
        move = state.moves.departure
        if move and state.moves.halts(job.name) and end_ms >= move.quiet_time_ms:
            return False
        return self._has_passed(end_ms)

    def _has_passed(self, time_ms: int) -> bool:
        if time_ms > self._now_ms:
            self.next_ms = min(time_ms, self.next_ms or time_ms)
        return time_ms <= self._now_ms


def is_handed_back(run: Run, now_ms: int) -> bool:
    """Whether a run's last attempt was released, and no newer one has shown that it started."""
    if not (run.release_count and run.attempts):
        return False
    is_kept = run.lease is not None and now_ms > run.lease.grant_time_ms + run.lease.duration_ms
    return run.attempts[-1].outcome is AttemptOutcome.RELEASED and not is_kept
