"""Explains why a job's clock has expired. The job is blocked whether or not a cause is found.

An explanation names only runs of the job's own team. Its `Stall.cause` may refer to another team's
job, but is never shown.
"""

import functools
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain, islice

from tocsin.diagnostics import Advice
from tocsin_node.core import allowances
from tocsin_node.core.allowances import Loss, Owed
from tocsin_node.core.model import Job, Overlap, Run, RunState, ScopeKind, namespace_of, utc_text
from tocsin_node.core.rules.events import audience
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.hooks import stops
from tocsin_node.core.rules.policies import exclusion, order
from tocsin_node.core.rules.resources import limits
from tocsin_node.core.store.baselines import assigned_ms, continues_superseded, due_since_ms
from tocsin_node.core.store.counters import key_of
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked import kinds
from tocsin_node.leader.blocked.clocks import Expiry, is_handed_back
from tocsin_node.leader.blocked.kinds import BLOCKED, EXAMPLES, RUNS_MAX, Stall
from tocsin_node.leader.blocked.stuck import StuckRuns
from tocsin_node.leader.dispatch import explain
from tocsin_node.leader.dispatch.sessions import Serving, Session
from tocsin_node.planning import advice, outdated
from tocsin_node.planning.needs import Gap, Judge, Why

LEASES_READ = 5_000  # the holders of a limit or slot are sought among this many leases
SHORT_WAIT_MS = 60_000
STEPS_MAX = 32  # how many waiting runs are followed from one job
_WORKER = "worker"
_LET_IT_FINISH = Advice("let it finish; if this is normal, set or raise finish_within")
_LOSSES = {
    Loss.OVERLAP: "was skipped for overlap",
    Loss.DEADLINE: "missed its start deadline",
    Loss.REPLACED: "was replaced before it finished",
}


class Explanations:
    """It caches results across jobs, so create one for each response or scan."""

    def __init__(self, state: State, now_ms: int, serving: Serving, stuck: StuckRuns) -> None:
        self._state, self._now_ms, self._serving = state, now_ms, serving
        self._stuck = stuck
        self._slot_holders: dict[tuple[str, str], list[Run] | None] = {}

    def of(self, job: Job, expiry: Expiry) -> Stall:
        run, stall = expiry.run, None
        if run is not None and not (expiry.owed and run.state is RunState.LEASED):
            stall = self._of_run(run, STEPS_MAX)
        elif run is None and expiry.owed and expiry.owed.loss is Loss.DEADLINE:
            stall = self._of_slots(job.name, job.template.queue, job.template.handler)
        if stall is None and expiry.owed:
            stall = _of_owed(self._state, job.name, expiry.owed)
        if stall is None:
            stall = unknown(job.name) if run else _not_fired(job.name)
        own = self._state.run_indexes.get(job.name)
        return replace(
            stall,
            run_count=own.queued(self._now_ms) + len(own.active) if own and run else 0,
            runs=(run.name,) if run and self._is_visible(job.name, run) else (),
            since_ms=expiry.since_ms,
        )

    def sparing_moving_work(self, stall: Stall) -> Stall:
        """Withdraws the advice to stop a run whose handler still reports progress."""
        run = self._state.runs.get(stall.blocked_by)
        if run is None or not self._stuck.is_moving(run):
            return stall
        message = f"{stall.message}; its progress is still rising"
        return replace(stall, message=message, fix=_LET_IT_FINISH, blocked_by="")

    def _of_run(self, run: Run, steps: int) -> Stall | None:
        """Follows what a run waits for, to the run or resource at the root."""
        state = self._state
        if not steps:
            return None
        if run.is_parent and run.state is RunState.LEASED:
            child = self._stuck.part_of(run) or self._oldest_child(run)
            return self._of_run(child, steps - 1) if child else None
        if is_handed_back(run, self._now_ms) and (run.lease or run.ready_time_ms > self._now_ms):
            return _handed_back(run)
        if run.lease or (run.state is RunState.RETRY_WAIT and run.ready_time_ms > self._now_ms):
            return self._unfinished(run)
        if run.awaits_needs:
            return self._of_needs(run, steps)
        stop = stops.first(state, run)
        is_held = order.holder(state, run) is not None
        if stop is stops.BEHIND and not is_held and (earliest := order.waits_for(state, run)):
            return self._of_run(state.runs[earliest], steps - 1)
        if stop is not None:
            return Stall(BLOCKED, run.job, stop.message(state, run), cause=kinds.own_cause(run.job))
        if other := exclusion.excluded_by(state, run):
            return self._of_overlap(run, state.runs[other], steps)
        if self._has_just_backed_off(run):
            return self._unfinished(run)
        spec = run.template
        stall = self._of_limit(run) or self._of_slots(run.job, spec.queue, spec.handler)
        if stall is None and assigned_ms(run):
            return _handed_back(run) if is_handed_back(run, self._now_ms) else self._unfinished(run)
        if stall is None and continues_superseded(run) and self._is_visible(run.job, run):
            message = f"run {run.name} has not started; {_superseded(run)}"
            stall = Stall(BLOCKED, run.job, message, cause=kinds.own_cause(run.job))
            return replace(
                stall, fix=Advice(advice.SUPERSEDED), blocked_by=run.name, fixes_subject=True
            )
        return stall

    def _of_overlap(self, run: Run, other: Run, steps: int) -> Stall | None:
        """Follows the active run that `run` waits for, unless another would just take its place."""
        is_overtaken = outdated.is_overtaken(self._state, run, other)
        if not is_overtaken or self._stuck.is_stuck(other) or not self._is_visible(run.job, run):
            return self._of_run(other, steps - 1)
        message = f"run {run.name} {advice.OVERTAKEN}"
        stall = Stall(BLOCKED, run.job, message, cause=kinds.own_cause(run.job))
        return replace(stall, fix=advice.for_overtaken(self._state, run), fixes_subject=True)

    def _has_just_backed_off(self, run: Run) -> bool:
        """A short wait for a slot between its retries is not what holds up a key's line."""
        if run.template.overlap is not Overlap.IN_ORDER or run.state is not RunState.RETRY_WAIT:
            return False
        return self._now_ms < run.ready_time_ms + SHORT_WAIT_MS

    def _oldest_child(self, parent: Run) -> Run | None:
        own = self._state.run_indexes[parent.job].children
        names = chain(islice(own.active, RUNS_MAX), islice(own.pending, RUNS_MAX)) if own else ()
        for run in map(self._state.runs.__getitem__, names):
            if run.origin.child and run.origin.child.parent == parent.name:
                return run
        return None

    def _unfinished(self, run: Run) -> Stall:
        cause = kinds.own_cause(run.job)
        if not self._is_visible(run.job, run):
            message = f"a run of {run.job} from before its offboarding has not finished"
            return Stall(
                BLOCKED, run.job, message, fix=Advice("ask an admin to cancel it"), cause=cause
            )
        if run.origin.child and not (self._stuck.is_stuck(run) or self._stuck.is_moving(run)):
            return _of_parent(self._state.runs.get(run.origin.child.parent, run))
        if run.stage.snoozes:
            what = "is still snoozing"
        elif run.lease is None or run.attempt_count > 1:
            what = "is still retrying"
        else:
            what = "is still running"
        start = utc_text(assigned_ms(run) or run.due_time_ms)
        message = f"run {run.name} started at {start} and {what} {kinds.IF_NORMAL}"
        if continues_superseded(run):
            message += f"; {_superseded(run)}"
        return self._blaming(Stall(BLOCKED, run.job, message, cause=cause), [run.name])

    def _of_needs(self, run: Run, steps: int) -> Stall | None:
        judge = Judge(self._state)
        gaps = chain.from_iterable(answer.gaps for answer in judge.of_run(run))
        if (gap := min(gaps, key=Gap.order, default=None)) is None:
            return None
        upstream = judge.run_of(gap, run.origin.rerun) if gap.why is Why.UNFINISHED else None
        root = None
        if upstream is not None and upstream.end_time_ms is None:
            root = self._of_run(upstream, steps - 1) or unknown(upstream.job)
        cause = root.cause if root else kinds.own_cause(gap.job)
        if_normal = "set its finish_within if this wait is normal"
        if namespace_of(gap.job) != namespace_of(run.job):
            message = f"runs of {namespace_of(run.job)} wait for a job of another namespace"
            fix = Advice(f"ask the team whose job {run.job} needs, or {if_normal}")
            return Stall(BLOCKED, run.job, message, fix=fix, cause=cause)
        message = f"runs wait for their needs: {judge.describe(gap)}"
        fix = Advice(
            f"schedule {run.job} after {gap.job}, or {if_normal}" if gap.why is Why.NOT_DUE else ""
        )
        return root or Stall(BLOCKED, gap.job, message, fix=fix, cause=cause)

    def _of_limit(self, run: Run) -> Stall | None:
        scopes = limits.applicable(self._state, self._state.index_for(run), run)
        if (refusal := limits.refused_by(run, scopes, self._now_ms)) is None:
            return None
        kind, _, name = refusal.detail["limit"].partition("/")
        message = limits.explain(self._state, run, now_ms=self._now_ms)
        fix = Advice("raise the limit, or set finish_within if this wait is normal")
        stall = Stall(BLOCKED, run.job, message, fix=fix, cause=f"limit {kind} {name}")
        if kind == ScopeKind.JOB:
            name = run.job  # The limit of its children has another name.
        is_full = any(0 < most <= counter.leased for counter, most in scopes)
        return self._with_holders(stall, self._holders.get((kind, name), []) if is_full else [])

    def _of_slots(self, job: str, queue: str, handler: str) -> Stall | None:
        if (sessions := self._serving(queue, handler)) is None:
            return None
        cause = f"slots {queue}"
        if message := explain.unserved(queue, handler, (), sessions):
            fix = kinds.NO_WORKER.advice(queue)
            return Stall(BLOCKED, job, message, fix=fix, cause=f"{cause} {handler}")
        if (queue, handler) not in self._slot_holders:
            self._slot_holders[queue, handler] = self._holders_of_slots(sessions)
        if (holders := self._slot_holders[queue, handler]) is None:
            return None
        message = f"no worker on queue {queue!r} has a free slot"
        fix = Advice(
            f"add workers or slots on queue {queue}, or set finish_within if this wait is normal"
        )
        return self._with_holders(Stall(BLOCKED, job, message, fix=fix, cause=cause), holders)

    def _holders_of_slots(self, sessions: Sequence[Session]) -> list[Run] | None:
        """The oldest runs on these workers; None if a slot is free."""
        if any(session.free() > 0 for session in sessions):
            return None
        held = (self._holders.get((_WORKER, each.instance_id), []) for each in sessions)
        return sorted(chain.from_iterable(held), key=_by_grant)[:RUNS_MAX]

    def _with_holders(self, stall: Stall, holders: list[Run]) -> Stall:
        """Adds the runs that have long held what is awaited. The oldest is then the cause."""
        stall = replace(stall, fixes_subject=True)
        if not holders:
            return stall
        stall = replace(stall, cause=kinds.own_cause(holders[0].job))
        visible = (run.name for run in holders[:RUNS_MAX] if self._is_visible(stall.subject, run))
        if not (names := list(islice(visible, EXAMPLES))):
            return replace(stall, message=f"{stall.message}, because of another team's runs")
        message = f"{stall.message}, because of {', '.join(names)}"
        blamed = [name for name in names if self._may_blame(self._state.runs[name])]
        stall = replace(stall, message=message)
        return self._blaming(stall, blamed) if blamed else stall

    def _blaming(self, stall: Stall, names: list[str]) -> Stall:
        """Names the run at the root. A repair stops only a run that is stuck by its own clocks."""
        stuck = [
            run for run in map(self._state.runs.__getitem__, names) if self._stuck.is_stuck(run)
        ]
        fix = advice.for_stuck(self._state, *stuck) if stuck else advice.for_slow(names[0])
        root = stuck[0].name if stuck else names[0]
        return replace(stall, fix=fix, blocked_by=root, fixes_subject=True)

    def _may_blame(self, run: Run) -> bool:
        return self._stuck.is_stuck(run) if run.origin.child else not self._stuck.is_moving(run)

    @functools.cached_property
    def _holders(self) -> dict[tuple[str, str], list[Run]]:
        """By scope and by worker, the runs that were leased long ago, oldest first."""
        runs = map(self._state.runs.__getitem__, islice(self._state.leases, LEASES_READ))
        found: dict[tuple[str, str], list[Run]] = defaultdict(list)
        for run in sorted(runs, key=_by_grant):
            if run.lease and run.lease.grant_time_ms <= self._now_ms - allowances.FLOOR_MS // 2:
                found[_WORKER, run.lease.instance_id].append(run)
                found[ScopeKind.QUEUE, run.template.queue].append(run)
                found[ScopeKind.NAMESPACE, namespace_of(run.job)].append(run)
                found[ScopeKind.JOB, run.job].append(run)
                if run.template.concurrency_key:
                    found[ScopeKind.KEY, key_of(run)].append(run)
        return found

    def _is_visible(self, job: str, run: Run) -> bool:
        is_own = namespace_of(job) == namespace_of(run.job)
        return is_own and not audience.is_private(self._state, run)


def _by_grant(run: Run) -> tuple[int, str]:
    return run.last_token, run.name


def _of_parent(parent: Run) -> Stall:
    """The stall of a parent none of whose parts has itself run too long."""
    start = utc_text(assigned_ms(parent) or parent.due_time_ms)
    family = parent.stage.family
    how_far = f" ({children.progress(parent, family)})" if family else ""
    message = f"run {parent.name} started at {start} and has not finished{how_far}"
    cause = kinds.own_cause(parent.job)
    return Stall(BLOCKED, parent.job, message, fix=_LET_IT_FINISH, fixes_subject=True, cause=cause)


def _superseded(run: Run) -> str:
    since = utc_text(due_since_ms(run))
    return f"since {since}, its key's earlier runs were superseded before they finished"


def _handed_back(run: Run) -> Stall:
    queue = run.template.queue
    return Stall(
        BLOCKED,
        run.job,
        f"workers on queue {queue!r} keep handing runs back without starting them",
        fix=Advice(
            f"read the logs of the workers on queue {queue}; a handler may block their event loop"
        ),
        fixes_subject=True,
        cause=f"slots {queue}",
    )


def _of_owed(state: State, job: str, owed: Owed) -> Stall:
    return Stall(
        BLOCKED,
        job,
        f"work of {job} {_LOSSES[owed.loss]}, and no run has succeeded since",
        fix=advice.for_dropped_work(state, job),
        fixes_subject=True,
        cause=kinds.own_cause(job),
    )


def _not_fired(job: str) -> Stall:
    namespace = namespace_of(job)
    message = f"scheduled times in namespace {namespace} are due, but have not fired"
    return Stall(BLOCKED, job, message, cause=f"unfired {namespace}")


def unknown(job: str) -> Stall:
    """The stall of all jobs of a namespace that have no explanation of their own."""
    namespace = namespace_of(job)
    message = f"due work in namespace {namespace} is not getting done"
    return Stall(BLOCKED, job, message, cause=f"{BLOCKED.name} {namespace}")
