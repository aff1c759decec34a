"""Finds the jobs that need attention, from the indexes of unfinished and failed work.

A problem's kind identifies its alert, so it must be the same on every leader. Its cause may change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from tocsin_node.core.model import Job, namespace_of
from tocsin_node.core.rules.events import failed_runs, overdue
from tocsin_node.core.rules.pauses import silence
from tocsin_node.core.rules.undone_work import undone as undone_rules
from tocsin_node.core.store.baselines import due_since_ms
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked import kinds
from tocsin_node.leader.blocked.diagnosis import Diagnosis
from tocsin_node.leader.blocked.suspects import Seen, suspects
from tocsin_node.leader.dispatch.sessions import Serving
from tocsin_node.planning import undone
from tocsin_node.service.access.caller import ANONYMOUS, Caller
from tocsin_node.service.overview._runs import failure_since_success

REMINDER_MS = 3_600_000
RECENT_MS = 60_000
RECENT_RUNS_MAX = 10  # a job with more unfinished runs is always diagnosed
RECENT_PER_STEP = 20  # skipping such a job costs less than a step

# These count only once a run waits. Until then, a worker may just have scaled to zero.
_EARLY_KINDS = kinds.NO_WORKER, kinds.QUEUE_PAUSED, kinds.NAMESPACE_PAUSED, kinds.NOT_GRANTED


class Problem(NamedTuple):
    job: Job
    kind: str
    cause: str
    # For undone work: how much there is, and when the newest of it entered the list or failed.
    undone_count: int = 0
    undone_time_ms: int = 0


class ProblemScan:
    """One pass. Each method that is named after a kind returns its cause, or "" for none."""

    def __init__(
        self, state: State, now_ms: int, serving: Serving, caller: Caller = ANONYMOUS
    ) -> None:
        self._caller = caller
        self._state = state
        self._now_ms = now_ms
        self._diagnosis = Diagnosis(state, now_ms, serving, lambda job: True)

    def steps(self, batches: Iterable[list[str]]) -> Iterator[Problem | None]:
        """Yields None between steps, so that the caller can pause. The state may change then.

        Args:
            batches: As for `suspects`.
        """
        state = self._state
        yield from self._examine(
            chain(self._suspects(batches), self._running_with_deadline()),
            blocked=self._blocked,
            overdue=self._overdue,
        )
        yield from self._examine([*state.failed, *state.dropped_runs], failing=self._failing)
        alerts = state.alerts
        yield from self._examine([*alerts.raised, *alerts.unplannable], alert=self._alert)

    def undone(self) -> Iterator[Problem | None]:
        """Like `steps`, for the kind `undone`."""
        state = self._state
        for name in undone.names(state):
            job = state.job(name)
            if job is not None and self._is_reportable(job):
                counts = undone.counts(state, job)
                if counts.loud:
                    time_ms = self._news_time_ms(job, counts.last_ms)
                    yield Problem(job, "undone", "undone", counts.loud, time_ms)
            yield None

    def _news_time_ms(self, job: Job, last_ms: int) -> int:
        """The time whose rise notifies a team again.

        A latest-only job's failure replaces its last one and adds no work, so it is news only once
        an hour. Otherwise a broken job that runs every minute would page all the time.
        """
        entries = undone_rules.entries(self._state, job.name)
        is_replaceable = any(each.latest_only and each.time_ms == last_ms for each in entries)
        return last_ms - last_ms % REMINDER_MS if is_replaceable else last_ms

    def failing_or_late(self, names: Iterable[str | None]) -> Iterator[Problem | None]:
        """Like `steps`, for the named jobs and every kind but `blocked`."""
        return self._examine(names, failing=self._failing, overdue=self._overdue, alert=self._alert)

    def _suspects(self, batches: Iterable[list[str]]) -> Iterator[str | None]:
        for number, name in enumerate(suspects(self._state, self._now_ms, batches)):
            if name is None or not self._has_only_recent_work(name):
                yield name
            elif number % RECENT_PER_STEP == 0:
                yield None

    def _has_only_recent_work(self, name: str) -> bool:
        """Whether the diagnosis can wait. It would slow a herd of jobs that have just come due."""
        state = self._state
        job, own = state.jobs.get(name), state.run_indexes.get(name)
        if job is None or own is None or job.paused or own.outdated or name in state.owed:
            return False
        spec = job.template
        if spec.needs or spec.after or spec.finish_within_ms:
            return False
        if len(own.active) + len(own.pending) > RECENT_RUNS_MAX:
            return False
        from_ms = self._now_ms - RECENT_MS
        if job.due_time_ms is not None and job.due_time_ms <= from_ms:
            return False
        return all(due_since_ms(state.runs[run]) > from_ms for run in (*own.active, *own.pending))

    def _running_with_deadline(self) -> Iterator[str | None]:
        state = self._state
        for run in map(state.runs.get, [*state.leases, *state.families.started]):
            yield run.job if run is not None and run.template.finish_within_ms else None

    def _examine(
        self, names: Iterable[str | None], **checks: Callable[[Job], str]
    ) -> Iterator[Problem | None]:
        done = Seen()
        for name in names:
            job = self._state.job(name) if name and done.add(name) else None
            if job is not None and self._is_reportable(job):
                problems = [Problem(job, kind, check(job)) for kind, check in checks.items()]
                yield from (problem for problem in problems if problem.cause)
            yield None
        yield from done.free()

    def _is_reportable(self, job: Job) -> bool:
        is_here = self._state.sharding.owns(namespace_of(job.name))
        return is_here and not self._is_silenced(job)

    def _is_silenced(self, job: Job | None) -> bool:
        return job is not None and silence.covers(self._state, job, self._now_ms)

    def _blocked(self, job: Job) -> str:
        for stall in self._diagnosis.of(job):
            is_early = stall.kind in _EARLY_KINDS and not stall.run_count
            root = self._state.job(stall.subject) if stall.kind.about_job else None
            if not (is_early or self._is_silenced(root)):
                return stall.kind.name
        return ""

    def _overdue(self, job: Job) -> str:
        is_late = overdue.oldest_late(self._state, job) is not None
        return "finish_within" if is_late and not self._may_catch_up(job) else ""

    def _failing(self, job: Job) -> str:
        state = self._state
        last = failure_since_success(state, job.name, self._caller)
        if last is not None and (last.end_time_ms or 0) >= failed_runs.from_ms(state, job.name):
            return "dead_letter"
        if failed_runs.count(state, job.name):
            return "failed_runs"
        return "dropped_runs" if job.name in state.dropped_runs else ""

    def _alert(self, job: Job) -> str:
        alerts = self._state.alerts
        if job.name in alerts.unplannable:
            return "planning"
        is_late = job.name in alerts.raised
        return "must_succeed_within" if is_late and not self._may_catch_up(job) else ""

    def _may_catch_up(self, job: Job) -> bool:
        return silence.excuses_delay(self._state, job, self._now_ms)
