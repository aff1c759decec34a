"""Decides from outcomes alone whether a job is blocked, as a dead man's switch does.

There are two signals, and neither hides the other. A job is *stopped* if it has due work, and no
run or part has succeeded and no run has been dead-lettered for too long. A run or part is *slow* if
it has itself taken too long, whatever the job's other runs do.

Do not look for a cause here, such as a limit, a slot or a worker: explanations.py does that. The
result depends only on the replicated state and the time, so every leader gets the same.
"""

import functools
from collections import Counter
from collections.abc import Iterator
from itertools import chain, islice
from typing import NamedTuple

from tocsin_node.core import allowances
from tocsin_node.core.allowances import Owed
from tocsin_node.core.model import AttemptOutcome, Job, Run
from tocsin_node.core.store.baselines import (
    assigned_ms,
    baseline_of,
    continues_superseded,
    due_since_ms,
    last_failure_ms,
    last_success_ms,
    progress_ms,
    retries_alone,
    working_since_ms,
)
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked import due_work
from tocsin_node.leader.blocked.due_work import DueWork
from tocsin_node.leader.blocked.kinds import RUNS_MAX
from tocsin_node.leader.blocked.progress import Progress
from tocsin_node.leader.blocked.stopwatch import Stopwatch
from tocsin_node.leader.paused_restore import in_safe_mode


class Expiry(NamedTuple):
    """A clock that has passed its allowance."""

    since_ms: int
    allowance_ms: int
    run: Run | None  # the slow run or part, or else the oldest run of the stopped work
    owed: Owed | None = None  # set if dropped work started the clock
    is_stop: bool = False
    is_apart: bool = False  # the job also has a slow run, which is not the cause of this stop


class Clocks:
    """Reads the clocks of jobs at one instant."""

    def __init__(self, state: State, now_ms: int) -> None:
        self._state = state
        self._watch = Stopwatch(state, now_ms)
        self._is_on = not in_safe_mode(state)

    @property
    def next_ms(self) -> int | None:
        """The earliest time at which a result may change without a log entry."""
        return self._watch.next_ms

    def of(self, job: Job) -> JobClocks | None:
        """Returns None if none of the job's clocks can have expired."""
        state = self._state
        watch = self._watch
        if not self._is_on:
            return None
        work = due_work.of(state, job, watch)
        if (since_ms := work.since_ms) is None:
            return None
        if not watch.has_passed(since_ms + allowances.FLOOR_MS):
            return None
        return JobClocks(state, job, work, watch)


class JobClocks:
    """The two signals of one job. Do not keep it across a change of the state."""

    def __init__(self, state: State, job: Job, work: DueWork, watch: Stopwatch) -> None:
        self._state = state
        self._job = job
        self._watch = watch
        self._baseline = baseline_of(state, job.name)
        self._progress_ms = max(map(progress_ms, work.runs), default=0)
        self._outcome_ms = max(self._baseline.outcome_time_ms, self._progress_ms)
        self.work = work
        self.allowance = allowances.of(self._baseline, job.template)

    def expiries(self) -> list[Expiry]:
        """The first slow run or part, and then the stop, as far as there are any."""
        return [*islice(self.slow(), 1), *filter(None, [self.stopped()])]

    def stopped(self) -> Expiry | None:
        runs = (run for run in self.work.runs if not self.is_left_behind(run))
        oldest = next(runs, None)
        allowance = self.allowance
        if oldest and self._baseline.recent and retries_alone(oldest):
            # One delivery that keeps failing gets the time that its job's retries usually take.
            if expiry := self._without_outcome(oldest, allowance.due_ms):
                return expiry
            oldest = next(runs, None)
        if oldest and assigned_ms(oldest) is None and self._lacks_history():
            first_ms = allowances.FIRST_FACTOR * allowances.FLOOR_MS
            return self._without_outcome(oldest, max(allowance.gap_ms, first_ms))
        if expiry := self._without_outcome(oldest, allowance.gap_ms):
            return expiry
        if allowance.idle_ms < allowance.gap_ms:
            ran_ms = max(self._running_times(), default=0)
            return self._without_outcome(oldest, allowance.idle_ms, not_before_ms=ran_ms)
        return None

    def slow(self) -> Iterator[Expiry]:
        return filter(None, map(self._if_slow, chain(self.work.parts, self.work.runs)))

    def is_left_behind(self, run: Run) -> bool:
        """Whether the job has had an outcome since this run got stuck, so that it shows no stop."""
        if not (self._baseline.recent or self._progress_ms):
            return False
        if (start_ms := assigned_ms(run)) is not None:
            return max(start_ms, progress_ms(run)) < self._outcome_ms
        return due_since_ms(run) < self._outcome_ms and self._if_slow(run) is not None

    def is_own_problem(self, run: Run) -> bool:
        """Whether a slow run would be reported even if the job's other runs succeeded."""
        only_retries = last_failure_ms(run) and not self._if_working_too_long(run)
        return self.is_left_behind(run) and (not only_retries or run.name in self._waited_for)

    def _lacks_history(self) -> bool:
        """Whether the job's nightly waits may have been evicted before there were any clocks."""
        state = self._state
        job = self._job
        if job.create_time_ms >= (start_ms := state.clocks_start_time_ms):
            return False
        own = state.run_indexes[job.name]
        kept_count = job.template.keep_runs
        if len(own.done) + len(own.failed) < (kept_count or state.limits.runs_per_job):
            return False
        first = state.runs.get(next(iter(own.done), ""))
        if first is None or first.create_time_ms < start_ms - allowances.LEARNING_MS:
            return False
        return not self._watch.has_passed(start_ms + allowances.LEARNING_MS)

    def _without_outcome(
        self, oldest: Run | None, allowance_ms: int, *, not_before_ms: int = 0
    ) -> Expiry | None:
        starts: list[tuple[Run | None, int]] = [(oldest, due_since_ms(oldest))] if oldest else []
        if (without_run_ms := self.work.without_run_ms) is not None:
            starts.append((None, without_run_ms))
        for run, due_ms in sorted(starts, key=lambda start: start[1]):
            since_ms = max(due_ms, self._outcome_ms)
            if self._has_lasted(run, max(since_ms, not_before_ms), allowance_ms):
                owed = self.work.owed
                is_owed = owed is not None and owed.since_ms <= due_ms
                owed = owed if is_owed else None
                return Expiry(since_ms, allowance_ms, oldest, owed, is_stop=True)
        return None

    def _if_slow(self, run: Run) -> Expiry | None:
        if not self._watch.has_passed(due_since_ms(run) + self.allowance.work_ms):
            return None
        if expiry := self._if_working_too_long(run):
            return expiry
        return None if self._is_excused(run) else self._if_unfinished_too_long(run)

    def _if_working_too_long(self, run: Run) -> Expiry | None:
        """Judges a run or part without its backoffs."""
        if run.is_parent:
            return None
        is_snoozed_or_released = run.stage.snoozes is not None or run.release_count > 0
        if not is_snoozed_or_released and not self._watch.has_passed(run.ready_time_ms):
            return None  # It is in a backoff. A job may have thousands of those.
        start_ms = working_since_ms(run)
        allowance_ms = self.allowance.work_ms
        if start_ms and self._has_lasted(run, start_ms + self._rate_wait_ms(run), allowance_ms):
            return Expiry(start_ms, allowance_ms, run)
        return None

    def _if_unfinished_too_long(self, run: Run) -> Expiry | None:
        """Judges a run with all its waits. A part's success restarts these clocks of its parent."""
        allowance = self.allowance
        due_ms = due_since_ms(run)
        moved_ms = progress_ms(run)
        start_ms = assigned_ms(run)
        run_ms = allowance.run_ms + self._rate_wait_ms(run)
        if start_ms and self._has_lasted(run, max(start_ms, moved_ms), run_ms):
            return Expiry(start_ms, allowance.run_ms, run)
        if run.origin.child is not None:
            return None
        if continues_superseded(run):
            since_ms = due_ms
        elif self._job.template.rate and not run.awaits_needs:
            return None  # Other keys and priorities overtake a backlog; over_rate.py judges it.
        else:
            passes = self._baseline.passes
            since_ms = next((by_ms for later_ms, by_ms in passes if later_ms > due_ms), 0)
        if since_ms and self._has_lasted(run, max(since_ms, moved_ms), allowance.due_ms):
            return Expiry(due_ms, allowance.due_ms, run)
        return None

    def _rate_wait_ms(self, run: Run) -> int:
        """A run's latest wait to start, if its job has a rate. A snooze puts it last in line."""
        if not self._job.template.rate or run.is_parent:
            return 0
        end_ms = run.lease.grant_time_ms if run.lease else self._watch.now_ms
        return max(0, end_ms - run.ready_time_ms)

    def _is_excused(self, run: Run) -> bool:
        """Whether a run is only retrying, while others succeed and none waits behind it."""
        if (family := run.stage.family) is not None:
            is_last = family.created == family.count
            return is_last and 0 < family.unfinished == self._excused_part_counts[run.name]
        if not last_failure_ms(run) or self._success_ms <= (assigned_ms(run) or 0):
            return False
        job = self._job
        # Between two scheduled times, the lack of a success shows nothing.
        has_next = not job.paused and job.due_time_ms is not None
        is_resting = has_next and job.name not in self._state.streaks
        if not is_resting and self._has_lasted(run, self._success_ms, self.allowance.run_ms):
            return False
        return run.name not in self._waited_for

    @functools.cached_property
    def _success_ms(self) -> int:
        return max(last_success_ms(self._state, self._job.name), self._progress_ms)

    @functools.cached_property
    def _excused_part_counts(self) -> Counter[str]:
        excused = filter(self._is_excused, self.work.parts)
        return Counter(part.origin.child.parent for part in excused if part.origin.child)

    @functools.cached_property
    def _waited_for(self) -> set[str]:
        retrying = list(filter(last_failure_ms, chain(self.work.parts, self.work.runs)))
        progress = Progress(self._state, self._watch.now_ms)
        names = progress.waited_for(self._job, retrying)
        if progress.next_ms is not None:
            self._watch.has_passed(progress.next_ms)
        return names

    def _running_times(self) -> Iterator[int]:
        """Yields when each of the job's latest runs and children last had a running attempt."""
        own = self._state.run_indexes.get(self._job.name)
        for index in filter(None, (own, own and own.children)):
            ended = chain(islice(reversed(index.done), 1), islice(reversed(index.failed), 1))
            for name in chain(islice(reversed(index.active), RUNS_MAX), ended):
                yield self._running_time_ms(self._state.runs[name])

    def _running_time_ms(self, run: Run) -> int:
        due_ms = due_since_ms(run)
        now_ms = self._watch.now_ms
        spans = [
            (each.start_time_ms, each.end_time_ms)
            for each in run.attempts
            if each.outcome is not AttemptOutcome.RELEASED and each.start_time_ms >= due_ms
        ]
        if run.lease and not is_handed_back(run, now_ms):
            spans.append((run.lease.grant_time_ms, now_ms))
        if len(spans) < 2:
            return max((end_ms for _, end_ms in spans), default=0)
        # If the wait between two attempts has blocked the job, the second does not unblock it.
        (_, earlier_end_ms), (start_ms, end_ms) = spans[-2:]
        return earlier_end_ms if start_ms - earlier_end_ms > self.allowance.idle_ms else end_ms

    def _has_lasted(self, run: Run | None, since_ms: int, length_ms: int) -> bool:
        return self._watch.has_lasted(self._job, run, since_ms, length_ms)


def is_handed_back(run: Run, now_ms: int) -> bool:
    """Whether a run's last attempt was released, and no newer one has shown that it started."""
    if not (run.release_count and run.attempts):
        return False
    is_kept = run.lease is not None and now_ms > run.lease.grant_time_ms + run.lease.duration_ms
    return run.attempts[-1].outcome is AttemptOutcome.RELEASED and not is_kept
