"""Decides which problems a job has, and which are urgent. Nothing else does.

A scan reads the indexes of unfinished and failed work, so healthy jobs cost nothing.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain

from tocsin.diagnostics import Advice
from tocsin_node.admission.fields import duration_text
from tocsin_node.core.model import Job, JobSpec, namespace_of
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.events import overdue
from tocsin_node.core.rules.pauses import silence
from tocsin_node.core.rules.undone_work import undone as undone_rules
from tocsin_node.core.store.baselines import due_since_ms
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked import kinds
from tocsin_node.leader.blocked.diagnosis import Diagnosis
from tocsin_node.leader.blocked.kinds import Stall
from tocsin_node.leader.blocked.suspects import Seen, suspects, suspects_among
from tocsin_node.leader.dispatch.sessions import Serving
from tocsin_node.planning import undone
from tocsin_node.service._problem import Kind, Problem, of_stall
from tocsin_node.service.access.caller import ANONYMOUS, Caller, Role
from tocsin_node.service.job_scope import JobScope
from tocsin_node.service.problems import deliveries, undone_advice

REMINDER_MS = 3_600_000
RECENT_MS = 60_000
RECENT_RUNS_MAX = 10  # a job with more unfinished runs is always diagnosed
RECENT_PER_STEP = 20  # skipping such a job costs less than a step

# These are urgent only once a run waits. Until then, a worker may just have scaled to zero.
_EARLY_KINDS = (
    kinds.NO_WORKER,
    kinds.NO_SENDER,
    kinds.QUEUE_PAUSED,
    kinds.NAMESPACE_PAUSED,
    kinds.NOT_GRANTED,
)

_Check = Callable[[Job], Iterable[Problem]]


class ProblemScan:
    """The problems at one instant. It caches results, so create one for each response.

    Its iterators yield None between steps, so that the caller can pause. The state may change then.

    Args:
        sees: Whether a problem may name a job. Default: if the caller may view it.
    """

    def __init__(
        self,
        state: State,
        now_ms: int,
        serving: Serving,
        caller: Caller = ANONYMOUS,
        sees: Callable[[str], bool] | None = None,
    ) -> None:
        self._caller = caller
        self._state = state
        self._now_ms = now_ms
        self._is_admin = caller.has(Role.ADMIN)
        self.diagnosis = Diagnosis(
            state, now_ms, serving, sees or caller.sees, is_admin=self._is_admin
        )

    # -- one job

    def of(self, job: Job) -> Iterator[Problem | None]:
        """All of a job's problems, with their advice."""
        found = [*self._undone(job), *self.blocked(job), *self._overdue(job)]
        for problem in found:
            yield from self.completed(problem)

    def has_urgent(self, job: Job, kind: Kind) -> bool:
        checks: dict[Kind, _Check] = {
            Kind.UNDONE: self._undone,
            Kind.BLOCKED: self.blocked,
            Kind.OVERDUE: self._overdue,
        }
        return any(problem.is_urgent for problem in checks[kind](job))

    def completed(self, problem: Problem) -> Iterator[Problem | None]:
        """Adds the cause and advice of undone work, which scans leave out because of their cost."""
        return undone_advice.completed(self._state, problem, self._caller)

    # -- many jobs

    def within(self, scope: JobScope) -> Iterator[Problem | None]:
        """The problems of a scope's jobs. Undone work comes last.

        It omits an idle job whose only problem is a pause or a missing worker, which is not urgent.
        """
        state = self._state
        if scope.is_narrow:
            troubled = suspects_among(state, self._now_ms, scope.batches())
        else:
            troubled = chain(suspects(state, self._now_ms, scope.batches()), self._with_deadline())
        alerted = scope.among(state.alerts.raised, state.alerts.unplannable)
        names = chain(troubled, alerted, scope.subscriptions())
        yield from self._examine(names, scope.covers, self.blocked, self._overdue)
        owing = chain.from_iterable(
            map(self._owing, [""] if scope.namespaces is None else scope.namespaces)
        )
        yield from self._examine(owing, scope.covers, self._undone)

    def candidates(self, wanted: Collection[Kind], *, most: int) -> list[str] | None:
        """The few jobs that may have all these kinds of problem; None if it takes a full scan."""
        state = self._state
        is_few = len(state.undone) + len(state.failed) + len(state.retention.results) <= most
        return list(set(self._owing(""))) if Kind.UNDONE in wanted and is_few else None

    def steps(self, batches: Iterable[list[str]]) -> Iterator[Problem | None]:
        """For paging: the first urgent problem of each job and kind, apart from undone work.

        Args:
            batches: As for `suspects`.
        """
        state = self._state
        names = chain(
            self._without_recent(suspects(state, self._now_ms, batches)),
            self._with_deadline(),
            [*state.alerts.raised, *state.alerts.unplannable],
            chain.from_iterable([*each] for each in [*state.subscriptions.values()]),
        )
        checks = _first_urgent(self.blocked), _first_urgent(self._overdue)
        return self._examine(names, self._is_here, *checks)

    def undone(self) -> Iterator[Problem | None]:
        """Like `steps`, for undone work."""
        return self._examine(self._owing(""), self._is_here, _first_urgent(self._undone))

    def _examine(
        self, names: Iterable[str | None], is_wanted: Callable[[str], bool], *checks: _Check
    ) -> Iterator[Problem | None]:
        done = Seen()
        for name in names:
            job = self._state.job(name) if name and is_wanted(name) and done.add(name) else None
            if job is not None:
                yield from [problem for check in checks for problem in check(job)]
            yield None
        yield from done.free()

    def _is_here(self, name: str) -> bool:
        return self._state.sharding.owns(namespace_of(name))

    def _owing(self, namespace: str) -> list[str]:
        state = self._state
        return undone.names(state, namespace) + undone.names_with_failures(state, namespace)

    def _without_recent(self, names: Iterable[str | None]) -> Iterator[str | None]:
        for number, name in enumerate(names):
            if name is None or not self._has_only_recent_work(name):
                yield name
            elif number % RECENT_PER_STEP == 0:
                yield None

    def _has_only_recent_work(self, name: str) -> bool:
        """Whether a page can wait. A diagnosis would slow a herd of jobs that just came due."""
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

    def _with_deadline(self) -> Iterator[str | None]:
        """The jobs of the running runs that have `finish_within`."""
        state = self._state
        for run in map(state.runs.get, [*state.leases, *state.families.started]):
            yield run.job if run is not None and run.template.finish_within_ms else None

    # -- undone

    def _undone(self, job: Job) -> Iterator[Problem]:
        counts = undone.counts(self._state, job)
        if count := counts.loud or counts.quiet:
            yield Problem(
                job,
                Kind.UNDONE,
                undone_advice.UNEXAMINED,
                job.name,
                undone_advice.message(job.name, count, is_quiet=not counts.loud),
                is_urgent=counts.loud > 0 and not self._is_silenced(job),
                undone_count=count,
                news_ms=self._news_ms(job, counts.last_ms),
            )
        elif self._is_admin:
            yield from self._of_earlier_team(job)

    def _news_ms(self, job: Job, last_ms: int) -> int:
        """The time whose rise notifies a team again.

        A latest-only job's failure replaces its last one and adds no work, so it is news only once
        an hour. Otherwise a broken job that runs every minute would page all the time.
        """
        entries = undone_rules.entries(self._state, job.name)
        is_replaceable = any(each.latest_only and each.time_ms == last_ms for each in entries)
        return last_ms - last_ms % REMINDER_MS if is_replaceable else last_ms

    def _of_earlier_team(self, job: Job) -> Iterator[Problem]:
        """Shows admins a failure that nobody owes, because the namespace has changed hands."""
        state = self._state
        last = undone.failure_since_success(state, job.name)
        if last is None or not offboarding.precedes_handover(
            state, job.name, last.end_time_ms or 0
        ):
            return
        if (last.end_time_ms or 0) >= state.runs_dismissed_until_ms(job.name):
            yield Problem(
                job,
                Kind.UNDONE,
                "earlier_team",
                job.name,
                f"run {last.name} failed before its namespace passed to another team",
                Advice("the new team does not owe that work; do it by hand if it is still needed"),
                is_urgent=False,
                since_ms=last.end_time_ms,
            )

    # -- blocked

    def blocked(self, job: Job, proposed: JobSpec | None = None) -> list[Problem]:
        """What blocks a job, or what would block it after an edit to `proposed`."""
        state = self._state
        stalls = self.diagnosis.of(job, proposed)
        if job.template.notify is not None and proposed in (None, job.spec):
            stalls = deliveries.stalls(state, self.diagnosis, job, stalls)
        if (failure := state.alerts.unplannable.get(job.name)) is not None:
            stalls.append(
                Stall(kinds.PLANNING, job.name, failure.message, since_ms=failure.time_ms)
            )
        return [of_stall(job, stall, is_urgent=self._is_urgent(job, stall)) for stall in stalls]

    def _is_urgent(self, job: Job, stall: Stall) -> bool:
        if stall.kind in _EARLY_KINDS and not stall.run_count:
            return False
        if deliveries.may_recover(self._state, job, stall):
            return False
        root = self._state.job(stall.subject) if stall.kind.about_job else None
        return not (self._is_silenced(job) or self._is_silenced(root))

    def _is_silenced(self, job: Job | None) -> bool:
        return job is not None and silence.covers(self._state, job, self._now_ms)

    # -- overdue

    def _overdue(self, job: Job) -> Iterator[Problem]:
        state, name = self._state, job.name
        late = overdue.oldest_late(state, job)
        if late is None and name not in state.alerts.raised:
            return
        is_urgent = not silence.excuses_delay(state, job, self._now_ms)
        see_runs = Advice("see why with", f"tocsin run list {name}")
        problem = Problem(job, Kind.OVERDUE, "", name, advice=see_runs, is_urgent=is_urgent)
        if late is not None:
            yield problem._replace(
                cause="finish_within",
                message=overdue.event_of(state, job, late).error_message,
                advice=Advice("see why with", f"tocsin run get {late.name}"),
                run=late.name,
            )
        if name in state.alerts.raised:
            within = duration_text(job.template.must_succeed_within_ms)
            message = f"no run of {name} has succeeded within {within}"
            yield problem._replace(
                cause="must_succeed_within",
                message=f"{message}; the job is paused" if job.paused else message,
                since_ms=job.watch.alert_time_ms if job.watch else None,
            )


def _first_urgent(check: _Check) -> _Check:
    return lambda job: [problem for problem in check(job) if problem.is_urgent][:1]
