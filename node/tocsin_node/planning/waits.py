"""Finds the waiting that does not count toward `needs_timeout`.

A run's timeout is stopped while one of its inputs is not due yet, or is being run again. The leader
logs each stop in the run. A run that needs a stopped run stops too, so a stop passes down a chain.
"""

from collections.abc import Iterator
from typing import NamedTuple

from tocsin_node.core.model import SCHEDULED_CAUSES, Job, Run, WideKind
from tocsin_node.core.rerun import RerunJob
from tocsin_node.core.rules.pipelines import backfill, reruns
from tocsin_node.core.store.state import State
from tocsin_node.planning import planner, windows
from tocsin_node.planning.needs import Answer, Gap, Question, Why


class Delay(NamedTuple):
    """Why the unmet times of a need may not be late."""

    due_ms: int = 0  # when the last of them is due
    is_queued: bool = False  # one is being run again, or its own timeout is stopped


def stops_timeouts(run: Run) -> bool:
    """Whether an unfinished run stops the timeouts of the runs that need it."""
    return bool(run.stage.timeout_stop_time_ms) if run.awaits_needs else run.is_rerun


def backfilled_jobs(state: State, change: int) -> list[str]:
    """The jobs for which an active bulk operation creates runs."""
    if change in state.reruns:
        return [part.job for part in state.reruns[change].jobs]
    operation = state.wide_active[change]
    return (
        [backfill.Order.read(operation.subject).job] if operation.kind is WideKind.BACKFILL else []
    )


class Delays:
    """Finds delays in one state, and caches them until its log index changes."""

    def __init__(self, state: State) -> None:
        self._state, self._index = state, state.index
        self._work: dict[str, _Work] = {}
        self._delays: dict[Question, Delay] = {}

    def of(self, answer: Answer) -> Delay:
        state = self._state
        if self._index != state.index:
            self._index, self._work, self._delays = state.index, {}, {}
        if (job := state.job(answer.times.job)) is None:
            return Delay()
        if answer.question not in self._delays:
            if job.name not in self._work:
                self._work[job.name] = _Work(state, job)
            self._delays[answer.question] = self._work[job.name].delay(answer)
        return self._delays[answer.question]


class _Work:
    """The unfinished runs of one upstream job, and those that backfills have yet to create."""

    def __init__(self, state: State, job: Job) -> None:
        self._state, self._job = state, job
        self._single: dict[int | None, list[Run]] = {}  # by nominal time
        self._covering: list[Run] = []
        for name in (*state.untriggered.get(job.name, ()), *state.active.get(job.name, ())):
            run = state.runs[name]
            if run.origin.cause not in SCHEDULED_CAUSES:
                continue
            if run.origin.covers_count > 1:
                self._covering.append(run)
            else:
                self._single.setdefault(run.origin.nominal_time_ms, []).append(run)
        self._listed: list[RerunJob] = []
        self._orders: list[tuple[int, backfill.Order]] = []  # each with the time it has reached
        for change in state.wide_active.values():
            if job.name not in backfilled_jobs(state, change.id):
                continue
            self._listed += (p for p in reruns.remaining(state, change.id) if p.job == job.name)
            rerun, order = state.reruns.get(change.id), backfill.Order.read(change.subject)
            if order.job == job.name and not (rerun and rerun.is_repair):
                self._orders.append((backfill.after_ms(change), order))

    def delay(self, answer: Answer) -> Delay:
        times = answer.times
        runs = [run for gap in answer.gaps for run in self._runs(gap)]
        due_ms = max((run.due_time_ms for run in runs if not run.is_rerun), default=0)
        is_queued = (
            any(map(stops_timeouts, runs))
            or any(part.queued(times.after_ms, times.until_ms) for part in self._listed)
            or any(map(self._will_backfill, answer.gaps))
        )
        return Delay(max(due_ms, self._unfired_due_ms(times.until_ms)), is_queued)

    def _runs(self, gap: Gap) -> Iterator[Run]:
        yield from self._single.get(gap.time_ms, ())
        for run in self._covering:
            if (run.covers_from_ms or 0) <= gap.time_ms <= (run.covers_to_ms or 0):
                yield run

    def _will_backfill(self, gap: Gap) -> bool:
        return any(
            (order.again or gap.why in (Why.SKIPPED, Why.UNFINISHED))
            and max(after_ms + 1, gap.time_ms) <= min(order.to_ms, gap.last_ms or gap.time_ms)
            for after_ms, order in self._orders
        )

    def _unfired_due_ms(self, until_ms: int) -> int:
        """When the job's last time up to `until_ms` is due; 0 if it has fired."""
        job = self._job
        if job.next_time_ms is None or job.next_time_ms > until_ms:
            return 0
        last_ms = windows.timetable(job).latest_at_or_before(until_ms, job.next_time_ms)
        if last_ms is None:
            return job.due_time_ms or 0
        plan = planner.plan_job(job, last_ms - 1, self._state.calendars_of(job.template))
        # If a calendar skips the last time, this is asked again when the next one has fired.
        return (plan.due_time_ms if plan.next_time_ms == last_ms else job.due_time_ms) or 0
