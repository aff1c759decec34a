"""Builds the overview from a scan of jobs and their retained runs."""

from bisect import insort
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from tocsin.v1.overview_pb2 import GetOverviewResponse
from tocsin_node.core.model import Job, Run, RunState, namespace_of
from tocsin_node.core.rules.policies import exclusion
from tocsin_node.core.store.state import State
from tocsin_node.service._convert import put_time
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.overview import _runs

HOUR_MS = 3_600_000
HOURS = 24
EXAMPLES = 5
NAMES_MAX = 1_000


@dataclass(slots=True)
class _Hour:
    ended: Counter[RunState] = field(default_factory=Counter)
    started: int = 0
    total_lateness_ms: int = 0
    max_lateness_ms: int = 0


@dataclass(slots=True)
class _LateJob:
    run: Run  # the one that has waited longest
    run_count: int = 0


class Summary:
    def __init__(self, state: State, caller: Caller, now_ms: int) -> None:
        self._state, self._caller, self._now_ms = state, caller, now_ms
        self._response = GetOverviewResponse()
        current = now_ms // HOUR_MS
        self._hours = {hour: _Hour() for hour in range(current - HOURS + 1, current + 1)}
        self._namespaces = Counter[str]()
        self._queue_jobs = Counter[str]()
        self._queue_waiting = Counter[str]()
        self._queue_deferred = Counter[str]()
        self._late: list[Run] = []
        self._late_jobs: dict[str, _LateJob] = {}

    def scan(self, jobs: Iterable[Job]) -> Iterator[None]:
        """Adds the jobs and their runs to the summary.

        It yields after each job and run so that the caller can pause. The state may change
        meanwhile.
        """
        for job in jobs:
            self._add_job(job)
            for name in tuple(self._state.runs_by_job.get(job.name, ())):
                run = self._state.runs.get(name)
                if run is not None and not self._caller.is_hidden(self._state, run):
                    self._add_run(run)
                yield
            yield

    def response(self) -> GetOverviewResponse:
        response = self._response
        put_time(response.scan_time, self._now_ms)
        response.job_count = self._namespaces.total()
        response.waiting_count = self._queue_waiting.total()
        response.deferred_count = self._queue_deferred.total()
        response.queue_deferred.update(dict(self._queue_deferred.most_common(NAMES_MAX)))
        response.namespace_jobs.update(dict(self._namespaces.most_common(NAMES_MAX)))
        response.queue_jobs.update(dict(self._queue_jobs.most_common(NAMES_MAX)))
        response.queue_waiting.update(dict(self._queue_waiting.most_common(NAMES_MAX)))
        response.late_runs.extend(_runs.run_summary(run, self._now_ms) for run in self._late)
        response.late_jobs.extend(map(self._late_job, self._latest_jobs()))
        for number, hour in self._hours.items():
            proto = response.hours.add(
                succeeded_count=hour.ended[RunState.SUCCEEDED],
                failed_count=hour.ended[RunState.FAILED],
                cancelled_count=hour.ended[RunState.CANCELLED],
                started_count=hour.started,
            )
            put_time(proto.start_time, number * HOUR_MS)
            proto.mean_lateness.FromMilliseconds(hour.total_lateness_ms // max(1, hour.started))
            proto.max_lateness.FromMilliseconds(hour.max_lateness_ms)
        return response

    def _add_job(self, job: Job) -> None:
        self._namespaces[namespace_of(job.name)] += 1
        if job.paused:
            self._response.paused_count += 1
        elif not job.finished:
            self._queue_jobs[job.template.queue] += 1

    def _add_run(self, run: Run) -> None:
        stage = run.stage
        if stage.end_time_ms is not None:
            if hour := self._hours.get(stage.end_time_ms // HOUR_MS):
                hour.ended[stage.state] += 1
            if stage.state is RunState.FAILED:
                self._response.dead_letter_count += 1
        elif stage.state is RunState.LEASED:
            self._response.running_count += 1
        elif not run.awaits_delay(self._now_ms):
            self._queue_waiting[run.template.queue] += 1
            if run.is_for_later(self._now_ms):
                self._queue_deferred[run.template.queue] += 1
        if (late_ms := _runs.lateness_ms(run, self._now_ms)) is None:
            return
        if _runs.awaits_start(run):
            if _runs.is_late(run, late_ms):
                self._add_late(run)
        elif hour := self._hours.get((run.due_time_ms + late_ms) // HOUR_MS):
            hour.started += 1
            hour.total_lateness_ms += late_ms
            hour.max_lateness_ms = max(hour.max_lateness_ms, late_ms)

    def _add_late(self, run: Run) -> None:
        self._response.late_count += 1
        insort(self._late, run, key=lambda late: late.due_time_ms)
        del self._late[EXAMPLES:]
        if run.job not in self._late_jobs:
            # Jobs are scanned one after the other, so the counts of the others are final.
            self._late_jobs = {each.run.job: each for each in self._latest_jobs()}
            self._late_jobs[run.job] = _LateJob(run)
        late = self._late_jobs[run.job]
        late.run_count += 1
        if run.due_time_ms < late.run.due_time_ms:
            late.run = run

    def _latest_jobs(self) -> list[_LateJob]:
        return sorted(self._late_jobs.values(), key=lambda late: late.run.due_time_ms)[:EXAMPLES]

    def _late_job(self, late: _LateJob) -> GetOverviewResponse.LateJob:
        return GetOverviewResponse.LateJob(
            run=_runs.run_summary(late.run, self._now_ms),
            run_count=late.run_count,
            held_up_by=self._held_up_by(late.run.name),
        )

    def _held_up_by(self, name: str) -> str:
        state = self._state
        run = state.runs.get(name)
        if run is None or not _runs.awaits_start(run):  # It has moved on during the scan.
            return ""
        other = exclusion.excluded_by(state, run)
        if other is None or self._caller.is_hidden(state, state.runs[other]):
            return ""
        return other
