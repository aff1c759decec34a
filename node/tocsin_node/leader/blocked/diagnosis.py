"""Finds why a job is blocked. Each cause is returned as a `Stall`.

The API uses this when a job is read or edited, and so do `tocsin doctor` and notifications.

A job whose work is not getting done is blocked in any case (clocks.py). To explain a new cause, add
it to explanations.py. Define a `Kind` only for a cause that should be reported at once, and yield
its `Stall` in `Diagnosis.verdict`. If it can affect a job without waiting runs, also return such
jobs from `suspects.suspects`.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from typing import NamedTuple

from tocsin.diagnostics import Advice
from tocsin_node.core.model import Job, JobSpec, PauseCause, Run, RunState, ScopeKind, namespace_of
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.by_request import edits
from tocsin_node.core.rules.definitions import chains
from tocsin_node.core.rules.hooks import stops
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store.access import missing_grant
from tocsin_node.core.store.run_index import RunIndex
from tocsin_node.core.store.state import State
from tocsin_node.core.store.updates import is_stale
from tocsin_node.leader.blocked import falling_behind, kinds, over_rate, stuck_keys
from tocsin_node.leader.blocked.clocks import Clocks, Expiry, JobClocks
from tocsin_node.leader.blocked.explanations import Explanations
from tocsin_node.leader.blocked.kinds import EXAMPLES, RUNS_MAX, Stall
from tocsin_node.leader.blocked.progress import Progress
from tocsin_node.leader.blocked.stuck import StuckRuns
from tocsin_node.leader.dispatch import explain, features
from tocsin_node.leader.dispatch.ready import Key as Route
from tocsin_node.leader.dispatch.sessions import Serving, Session
from tocsin_node.planning import advice, pause_causes
from tocsin_node.planning.blocked_jobs import Blocked, BlockedJobs
from tocsin_node.planning.causes import Causes

_UPSTREAM_KINDS = {
    kind.name: kind for kind in (kinds.NEEDS_UNMET, kinds.UPSTREAM_FAILED, kinds.UPSTREAM_DELETED)
}
_STOPS_WITH_KIND = stops.HELD, stops.UNGRANTED, stops.WITHHELD
# No clock runs for the runs that these stop, so they explain no expiry.
_OF_EXCUSED_RUNS = kinds.WITHHELD, kinds.HELD, kinds.AUTO_PAUSED, kinds.KEY_HELD


@dataclass(slots=True)
class _Waiting:
    count: int = 0
    names: list[str] = field(default_factory=list)
    since_ms: int | None = None


class Verdict(NamedTuple):
    """The causes that block a job whatever its clocks say, and what those say."""

    stalls: list[Stall]
    expiries: list[Expiry]

    def explaining(self, expiry: Expiry) -> list[Stall]:
        """The stalls that account for an expiry, which then needs none of its own."""
        return [stall for stall in self.stalls if _explains(stall, expiry)]


def _explains(stall: Stall, expiry: Expiry) -> bool:
    if stall.kind is kinds.HELD_UP:
        return not expiry.is_apart
    is_running = expiry.run is not None and expiry.run.lease is not None
    return stall.run_count > 0 and not is_running and stall.kind not in _OF_EXCUSED_RUNS


class Diagnosis:
    """Finds what blocks jobs. It caches results across jobs, so create one for each response.

    Args:
        sees: Returns whether the caller may view a job. Results name only jobs that it may view.
        is_admin: Whether advice can name an admin's command as the caller's own.
    """

    def __init__(
        self,
        state: State,
        now_ms: int,
        serving: Serving,
        sees: Callable[[str], bool],
        *,
        is_admin: bool = True,
    ) -> None:
        self._is_admin = is_admin
        self._state, self._now_ms, self._serving = state, now_ms, serving
        self._unserved: dict[Route, Stall | None] = {}
        self._upstream = BlockedJobs(Causes(state), sees)
        self._stops = [
            stop for stop in stops.STOPS if stop.needs_person and stop not in _STOPS_WITH_KIND
        ]
        self.stuck = StuckRuns(state, now_ms, serving)
        self._explanations = Explanations(state, now_ms, serving, self.stuck)
        self.clocks = Clocks(state, now_ms)
        self.progress = Progress(state, now_ms)

    @property
    def now_ms(self) -> int:
        return self._now_ms

    def of(self, job: Job, proposed: JobSpec | None = None) -> list[Stall]:
        """Returns what blocks a job, or what would block it after an edit to `proposed`."""
        verdict = self.verdict(job, proposed)
        by_cause: dict[str, Stall] = {}
        for expiry in verdict.expiries:
            if not verdict.explaining(expiry):
                stall = self.explain(job, expiry)
                by_cause.setdefault(stall.cause, stall)
        return [*verdict.stalls, *by_cause.values()]

    def verdict(self, job: Job, proposed: JobSpec | None = None) -> Verdict:
        spec = proposed or job.template
        held_up = self.progress.of(job)
        behind = over_rate.of(self._state, job, self._now_ms) or falling_behind.of(self._state, job)
        stalls = [
            *self._of_hold(job),
            *self._of_offboarding(job),
            *self._of_stops(job),
            *stuck_keys.held(self._state, job, self._now_ms),
            *self._of_runs(job, spec),
            *map(self._explanations.sparing_moving_work, filter(None, [held_up])),
            *filter(None, [behind]),
            *map(_upstream_stall, self._upstream.of(job, spec)),
        ]
        if holds.is_retired(self._state, job.name):
            stalls = [_of_retired(job, stall) for stall in stalls if stall.run_count]
        return Verdict(stalls, self._expiries(job, held_up))

    def _expiries(self, job: Job, held_up: Stall | None) -> list[Expiry]:
        if (clocks := self.clocks.of(job)) is None:
            return []
        return [
            expiry._replace(is_apart=True)
            if expiry.is_stop and self._is_apart(job, clocks, expiry, held_up)
            else expiry
            for expiry in clocks.expiries()
        ]

    def _is_apart(self, job: Job, clocks: JobClocks, stop: Expiry, held_up: Stall | None) -> bool:
        """Whether a stop is news to those who have heard of one of the job's slow runs."""
        runs = self._state.runs
        slow = chain(
            [runs[held_up.blocked_by]] if held_up else [],
            (each.run for each in clocks.slow() if each.run),
        )
        earlier = next(filter(clocks.is_own_problem, slow), None)
        if earlier is None:
            return False
        if earlier.origin.child and runs.get(earlier.origin.child.parent) is stop.run:
            return False
        root = runs.get(self._explanations.of(job, stop).blocked_by)
        return root is None or root.job != job.name or not clocks.is_left_behind(root)

    def explain(self, job: Job, expiry: Expiry) -> Stall:
        """The stall of a job whose clock has expired."""
        stall = self._explanations.of(job, expiry)
        root = self._state.runs.get(stall.blocked_by)
        if root is not None and root.job == job.name and self.progress.holds_up(job, root):
            stall = replace(stall, kind=kinds.HELD_UP)
        if expiry.is_apart and stall.cause == kinds.own_cause(job.name):
            stall = replace(stall, cause=kinds.stop_cause(job.name))
        return self._explanations.sparing_moving_work(stall)

    def expects_run(self, job: Job, spec: JobSpec) -> bool:
        """Whether a job will need a worker, even if nobody triggers it."""
        if job.paused or job.finished:
            return False
        return bool(spec.schedules or spec.fixed_delay_ms or spec.after or self.deferred(job)[0])

    def deferred(self, job: Job) -> tuple[int, int | None]:
        """Counts the runs that only wait for their trigger's time, and returns the first time."""
        own = self._state.run_indexes.get(job.name)
        if own is None or own.deferred is None:
            return 0, None
        return own.deferred.count_above(self._now_ms), own.deferred.first_from(self._now_ms + 1)

    def _of_hold(self, job: Job) -> Iterator[Stall]:
        """Yields a `Stall` if the job was paused automatically, or a pause holds back due runs."""
        if not (job.paused and holds.is_holding(self._state, job.name)):
            return
        held = islice(holds.held_runs(self._state, job.name), RUNS_MAX)
        runs = [run for run in held if run.due_time_ms <= self._now_ms]
        kind, message = kinds.HELD, holds.reason(self._state, job.name)
        if pause_causes.of_job(self._state, job) is PauseCause.FAILURES:
            kind, message = kinds.AUTO_PAUSED, f"job {job.name} was {job.pause_note}"
        elif holds.pause_of(self._state, job.name).is_automatic:
            kind, message = kinds.AUTO_PAUSED, f"job {job.name} is paused because its runs failed"
        if runs or kind is kinds.AUTO_PAUSED:
            yield Stall(
                kind,
                job.name,
                message,
                len(runs),
                tuple(run.name for run in runs[:EXAMPLES]),
                min((run.due_time_ms for run in runs), default=None),
            )

    def _of_offboarding(self, job: Job) -> Iterator[Stall]:
        """Yields a `Stall` if a job that is in use again has due runs of an earlier team."""
        state, own = self._state, self._state.run_indexes.get(job.name)
        if own is None or job.paused or not offboarding.withholds(state, job.name):
            return
        mark = state.access.offboarded[namespace_of(job.name)]
        # An offboarding first removes the team and pauses its jobs. Anything else may be a mistake.
        is_slip = bool(mark.team) or job.update_time_ms <= mark.time_ms
        waiting = map(state.runs.__getitem__, islice(chain(own.active, own.pending), RUNS_MAX))
        runs = [
            run
            for run in waiting
            if run.lease is None
            and (is_slip or run.due_time_ms <= self._now_ms)
            and offboarding.is_foreign(state, run)
        ]
        if runs:
            names = tuple(run.name for run in runs[:EXAMPLES])
            first_ms, message = min(run.due_time_ms for run in runs), offboarding.reason(job.name)
            since_ms = first_ms if first_ms <= self._now_ms else None
            yield Stall(kinds.WITHHELD, namespace_of(job.name), message, len(runs), names, since_ms)

    def _of_stops(self, job: Job) -> Iterator[Stall]:
        """Yields a `Stall` for each other row of `STOPS` that needs a person and stops due runs."""
        state, own = self._state, self._state.run_indexes.get(job.name)
        if own is None or not self._stops:
            return
        names = islice(chain(own.active, own.untriggered, own.pending), RUNS_MAX)
        waiting = [state.runs[name] for name in dict.fromkeys(names) if name in state.waiting]
        due = [run for run in waiting if run.due_time_ms <= self._now_ms]
        for stop in self._stops:
            if runs := [run for run in due if stop.applies(state, run)]:
                yield Stall(
                    kinds.BLOCKED,
                    job.name,
                    stop.message(state, runs[0]),
                    len(runs),
                    tuple(run.name for run in runs[:EXAMPLES]),
                    min(run.due_time_ms for run in runs),
                    fix=advice.for_held(state, runs[0]) if stop is stops.MISFIT else Advice(),
                )

    def _of_runs(self, job: Job, spec: JobSpec) -> Iterator[Stall]:
        current = spec.queue, spec.handler, ()
        routes = self._waiting(job, current)
        if all(route[:2] != current[:2] for route in routes) and not (job.paused or job.finished):
            # No run waits on the job's current queue and handler, so check what would block its
            # next run there.
            routes[current] = _Waiting()
        for route, waiting in routes.items():
            runs = count, names, since_ms = waiting.count, tuple(waiting.names), waiting.since_ms
            is_current = route[:2] == current[:2]
            if is_current and (stall := self._paused(ScopeKind.NAMESPACE, job.name)):
                yield replace(stall, run_count=count, runs=names, since_ms=since_ms)
            is_used = waiting.count > 0 or self.expects_run(job, spec)
            if (stall := self.obstacle(job.name, route, is_used=is_used)) is None:
                continue
            if is_current:
                yield replace(stall, run_count=count, runs=names, since_ms=since_ms, route=route)
            else:
                message = f"stranded by an edit: {stall.message}"
                yield Stall(kinds.STRANDED, route[0], message, *runs)

    def obstacle(self, job: str, route: Route, *, is_used: bool) -> Stall | None:
        queue = route[0]
        if self._state.access.lacks_grant(queue, job):
            return Stall(kinds.NOT_GRANTED, queue, missing_grant(queue, job))
        if paused := self._paused(ScopeKind.QUEUE, queue):
            return paused
        return self.missing_worker(route) if is_used else None

    def unserved(self, route: Route) -> str:
        """Explains why no worker will take runs with this queue, handler and required features.

        Returns "" if a worker may take them, or if this node does not know the workers.
        """
        stall = self.missing_worker(route)
        return stall.message if stall else ""

    def missing_worker(self, route: Route) -> Stall | None:
        if route not in self._unserved:
            sessions, stall = self._serving(*route[:2]), None
            if sessions is not None and (message := explain.unserved(*route, sessions)):
                fix = _fix_for_workers(route, sessions)
                stall = Stall(
                    kinds.NO_WORKER,
                    route[0],
                    message,
                    fix=fix,
                    route=route,
                    fixes_subject=bool(fix),
                )
            self._unserved[route] = stall
        return self._unserved[route]

    def _paused(self, kind: ScopeKind, name: str) -> Stall | None:
        gates = self._state.gates
        gate = gates.get((kind, namespace_of(name))) if gates else None
        if gate is None or not gate.paused:
            return None
        return kinds.of_gate(gate, is_admin=self._is_admin)

    def _waiting(self, job: Job, current: Route) -> dict[Route, _Waiting]:
        """Groups a job's waiting runs by route: their queue, handler and required worker features.

        A run that was triggered for a future time is left out, unless it still uses a queue or
        handler that an edit has since replaced.
        """
        own = self._state.run_indexes.get(job.name)
        if own is None:
            return {}
        uniform = not own.outdated and current[:2] == (job.template.queue, job.template.handler)
        routes = self._routes(own, current, uniform=uniform)
        if own.children is not None:
            routes |= self._routes(own.children, current, uniform=uniform)
        return routes

    def _routes(self, own: RunIndex, current: Route, *, uniform: bool) -> dict[Route, _Waiting]:
        state, routes = self._state, dict[Route, _Waiting]()
        if not (own.pending or len(own.active) > own.leased):
            return routes
        most = 4 * EXAMPLES if uniform else RUNS_MAX
        active = own.active if len(own.active) > own.leased else ()
        newest = islice(reversed(own.pending), len(own.pending) > most)
        for name in chain(islice(active, most), islice(own.pending, most), newest):
            run = state.runs[name]
            if edits.misfit_of(state, run):
                continue  # It waits for no worker.
            required = features.required_by(run, state.payload_of(run))
            route = run.template.queue, run.template.handler, required
            if route[:2] != current[:2] and _will_follow(state, run, current):
                route = current
            origin = run.origin
            is_later = run.is_for_later(self._now_ms) or run.awaits_delay(self._now_ms)
            if run.state is RunState.LEASED or (is_later and route[:2] == current[:2]):
                continue
            if (waiting := routes.get(route)) is None:
                waiting = routes[route] = _Waiting(since_ms=min(origin.due_time_ms, self._now_ms))
            waiting.count += 1
            if len(waiting.names) < EXAMPLES:
                waiting.names.append(name)
        count = own.queued(self._now_ms) + len(own.active) - own.leased
        count -= chains.is_resting(state, own.name, self._now_ms)
        if uniform and count and len(routes) <= 1:
            routes.setdefault(next(iter(routes), current), _Waiting()).count = count
        return routes


def _will_follow(state: State, run: Run, route: Route) -> bool:
    """Whether a stored or proposed edit is about to move a run to the job's new route."""
    if run is chains.unstarted(state, run.job):
        return True
    _, handler, _ = route
    stored = state.jobs[run.job].template
    is_proposed = route[:2] != (stored.queue, stored.handler)
    keeps_handler = bool(run.checkpoint) and run.template.handler != handler
    return (is_proposed or is_stale(state.updates, run)) and not keeps_handler


def _of_retired(job: Job, stall: Stall) -> Stall:
    """Advises neither a resume nor a worker for a job that its code no longer has."""
    if stall.kind not in (kinds.HELD, kinds.NO_WORKER) or stall.fix:
        return stall
    return replace(stall, fix=advice.for_removed_run(job.name))


def _upstream_stall(blocked: Blocked) -> Stall:
    kind = _UPSTREAM_KINDS[blocked.kind]
    return Stall(
        kind,
        blocked.subject,
        blocked.message or kind.summary,
        len(blocked.runs),
        blocked.runs[:EXAMPLES],
        blocked.since_ms,
        blocked.fix,
        blocked.failed_run,
        repair=blocked.repair,
        fixes_subject=blocked.fixes_subject,
    )


def _fix_for_workers(route: Route, sessions: Sequence[Session]) -> Advice:
    """The advice if workers offer a route's handler, and starting another would not help."""
    _, handler, required = route
    if explain.lack_listing(handler, required, sessions):
        return kinds.LISTING_FIX
    return kinds.STUCK_FIX if explain.are_stuck(required, sessions) else Advice()
