"""Records each nominal time of a job as run, coalesced, skipped or missed.

The leader works out which times are due, and sends them as `Decision` records. These rules apply
the overlap policy, `max_runs` and the start deadline, using the state as it is when the log entry
is applied. Each time is written to the job's ledger once.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import takewhile

import msgspec
from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.allowances import Loss
from tocsin_node.core.batch import Fires
from tocsin_node.core.command import Decision, Fire, Plan, SettleJob
from tocsin_node.core.model import (
    Cause,
    Job,
    Misfire,
    Origin,
    Outcome,
    Overlap,
    Run,
    RunProgress,
    changed,
    first_stage,
    utc_name,
)
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules import checks, covering, runs
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.definitions import bulk
from tocsin_node.core.rules.events import outcomes, overdue
from tocsin_node.core.rules.recovery import restores
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.rules.sharding import halts
from tocsin_node.core.store.history import LedgerCache, record_range, record_run
from tocsin_node.core.store.jobs import put_job
from tocsin_node.core.store.ledger import EXCLUDED
from tocsin_node.core.store.run_index import RunIndex, added
from tocsin_node.core.store.runs import enter_pending, in_creation_order, put_run
from tocsin_node.core.store.state import State

_DONE = Applied()
# Aliases for speed: reading a global is faster than reading an enum member.
_ALLOW, _RUN, _SKIPPED, _COALESCED = Overlap.ALLOW, Outcome.RUN, Outcome.SKIPPED, Outcome.COALESCED
_MISFIRE, _SCHEDULE = Cause.MISFIRE, Cause.SCHEDULE
_BEHIND_REASONS = {Outcome.MISSED: "misfire", Outcome.SKIPPED: "pause"}
USED_UP = "max_runs"  # the ledger's reason for times after the last allowed run
# Under `queue_all`, once a job has this many waiting runs, the newest covers further occurrences.
QUEUE_ALL_MAX = 100


class _Prepared(msgspec.Struct, gc=False):
    """Values computed once from a `Decision`, and reused for every job that it applies to."""

    # The original decision, if it lists times before its occurrence that must be recorded as MISSED
    # or SKIPPED; otherwise None.
    passed: Decision | None
    decision: Decision  # the decision without its MISSED or SKIPPED earlier times
    suffix: str = ""  # appended to the job's name to form the run's name
    # The new run's origin and initial progress; None if the decision has no occurrence.
    begins: tuple[Origin, RunProgress] | None = None
    behind: bool = False  # True if the new run also covers earlier times
    ledgers: LedgerCache = msgspec.field(default_factory=dict)


def fire(state: State, command: Fire) -> Result:
    columns = [command.name], [command.uid], [command.version]
    return fire_all(state, Fires(command.mark_time_ms, command.decisions, command.plan, *columns))[
        0
    ]


def fire_all(state: State, group: Fires) -> list[Result]:
    """Fires several jobs that have the same due times, in order, and returns a result for each."""
    plan, now_ms, jobs = group.plan, state.time_ms, state.jobs
    # Reject a command that decides any future time. Checking due times is not enough, because
    # skipped times have none, so check the job's new mark as well.
    early = plan.mark_time_ms > now_ms
    prepared: list[_Prepared] = []
    for decision in group.decisions:
        early = early or decision.due_time_ms > now_ms
        prepared.append(_prepare(state, decision))
    results: list[Result] = []
    moved: list[Job] = []
    is_near_ceiling = capacity.is_near_ceiling(state)
    upstream_jobs = state.dependants if state.schema >= schemas.CEILING_FOR_EACH_JOB else ()
    seen = zip(group.names, group.uids, group.versions, group.marks(), strict=True)
    for name, uid, version, mark_ms in seen:
        job = jobs.get(name)
        if name in upstream_jobs:
            is_near_ceiling = capacity.is_near_ceiling(state)
        if job is None or job.deleted:
            results.append(checks.no_job(name))
        elif job.paused:
            results.append(Rejected(Reason.STALE_PLAN, f"job {name} is paused"))
        elif (
            mark_ms != job.mark_time_ms
            or uid != job.uid
            or version != job.version
            or (state.wide_active and bulk.holding(state, job) is not None)
        ):
            results.append(checks.stale(job))
        elif early:
            results.append(Rejected(Reason.NOT_DUE, f"an occurrence of {name} is not due yet"))
        elif is_near_ceiling and (refused := capacity.upstream_refusal(state, name)):
            results.append(refused)
        else:
            run_count = job.run_count
            for each in prepared:
                run_count += _decide(state, job, each, run_count)
            if job.watch is not None:
                job = _with_current_alert(state, job)
            job = planned(job, plan, run_count=run_count)
            jobs[job.name] = state.changed_jobs[job.name] = job
            moved.append(job)
            results.append(_DONE)
    state.due.add_all(moved)
    return results


def settle_job(state: State, command: SettleJob) -> Result:
    job = state.job(command.name)
    if job is None:
        return checks.no_job(command.name)
    if job.paused or (command.uid, command.version, command.mark_time_ms) != (
        job.uid,
        job.version,
        job.mark_time_ms,
    ):
        return checks.stale(job)
    if state.wide_active and bulk.holding(state, job) is not None:
        return checks.stale(job)
    newest_ms = max(
        (max(each.occurrence_ms or 0, each.behind_to_ms) for each in command.decisions), default=0
    )
    if max(newest_ms, command.plan.mark_time_ms) > state.time_ms:
        return Rejected(Reason.NOT_DUE, f"an occurrence of {job.name} is in the future")
    job = decide_all(state, job, command.decisions)
    put_job(state, planned(job, command.plan, run_count=job.run_count))
    return _DONE


def decide_all(state: State, job: Job, decisions: tuple[Decision, ...]) -> Job:
    """Applies decisions, and returns the job with only its `run_count` and alert updated."""
    run_count = decide_each(state, job, decisions)
    return replace(_with_current_alert(state, job), run_count=run_count)


def _with_current_alert(state: State, job: Job) -> Job:
    """Keeps the success of a parent that `cancel_running` ended after its children succeeded."""
    watch = state.jobs[job.name].watch
    is_changed = watch is not job.watch and state.schema >= schemas.SUCCESS_WHILE_FIRING
    return replace(job, watch=watch) if is_changed else job


def decide_each(state: State, job: Job, decisions: tuple[Decision, ...]) -> int:
    """Applies decisions, and returns the job's new `run_count`."""
    run_count = job.run_count
    for decision in decisions:
        run_count += _decide(state, job, _prepare(state, decision), run_count)
    return run_count


def _prepare(state: State, decision: Decision) -> _Prepared:
    passed = None
    if (decision.behind_count or decision.stretches) and decision.behind_outcome in _BEHIND_REASONS:
        passed, decision = decision, replace(decision, behind_count=0, stretches=())
    time_ms = decision.occurrence_ms
    if time_ms is None:
        return _Prepared(passed, decision)
    begins = beginning(state, decision, time_ms)
    behind = bool(decision.behind_count or decision.stretches)
    return _Prepared(passed, decision, f"/{utc_name(time_ms)}", begins, behind)


def _decide(state: State, job: Job, prepared: _Prepared, run_count: int) -> int:
    """Records the outcome of each nominal time in a decision, and creates its run, if any.

    Args:
        run_count: the occurrences that count toward `max_runs` so far.

    Returns:
        How much to add to `run_count`: the number of times that get a run or are covered by one.
    """
    if (passed := prepared.passed) is not None:
        reason = passed.behind_reason or _BEHIND_REASONS[passed.behind_outcome]
        _record_behind(state, job, passed, passed.behind_outcome, reason=reason)
    decision, spec = prepared.decision, job.template
    occurrence_ms = decision.occurrence_ms
    if occurrence_ms is None or prepared.begins is None:
        return 0
    if spec.max_runs and spec.max_runs <= run_count:
        _record_behind(state, job, decision, Outcome.SKIPPED, reason=USED_UP)
        _record(state, job, occurrence_ms, Outcome.SKIPPED, reason=USED_UP)
        return 0
    if spec.start_deadline_ms is not None and _starts_too_late(state, job, decision, state.time_ms):
        _record_behind(state, job, decision, Outcome.SKIPPED, reason=runs.DEADLINE)
        _record(state, job, occurrence_ms, Outcome.SKIPPED, reason=runs.DEADLINE)
        outcomes.time_skipped(state, job, decision, Loss.DEADLINE)
        return 0
    own = state.index_of(job)
    unfinished = own.active or own.pending
    outcome, waiting = _overlap(state, job, own, decision) if unfinished else (_RUN, "")
    if outcome is _SKIPPED:
        _record_behind(state, job, decision, Outcome.SKIPPED, reason="overlap")
        _record(state, job, occurrence_ms, Outcome.SKIPPED, reason="overlap")
        outcomes.time_skipped(state, job, decision, Loss.OVERLAP)
        return 0
    if outcome is _COALESCED:
        _record_behind(state, job, decision, Outcome.COALESCED, run=waiting)
        _record(state, job, occurrence_ms, Outcome.COALESCED, run=waiting)
        run = state.runs[waiting]
        count = run.covers_count + covered_count(decision)
        origin = replace(run.origin, covers_to_ms=occurrence_ms, covers_count=count)
        put_run(state, changed(replace(run, origin=origin), revision=state.index))
    else:
        origin, stage = prepared.begins
        name = job.name + prepared.suffix
        run = Run(name, job.name, job.uid, job.version, origin, stage, spec)
        if prepared.behind:
            _record_behind(state, job, decision, Outcome.COALESCED, run=run.name)
        if spec.start_deadline_ms is None:
            record_run(state, job, own, occurrence_ms, prepared.ledgers)
        else:
            # If this run misses its start deadline, its time must change from RUN to SKIPPED in the
            # ledger. Storing the run's name keeps that time from being merged into a range with
            # others. `runs.close_ranges` removes the name after an attempt or a cancellation.
            _record(state, job, occurrence_ms, _RUN, run=run.name)
        # Store the run only if its name is new, so that no occurrence is queued twice.
        if state.runs.setdefault(name, run) is run:
            state.changed_runs[name] = run
            own.runs = added(own.runs, name) if own.runs else (name,)
            enter_pending(state, own, run)
            if spec.finish_within_ms:
                overdue.watch(state, run)
    return covered_count(decision) if prepared.behind else 1


def _starts_too_late(state: State, job: Job, decision: Decision, now_ms: int) -> bool:
    deadline_ms = None if job.template.needs else job.template.start_deadline_ms
    if deadline_ms is None:
        return False
    return now_ms > halts.after(state, job.name, decision.due_time_ms, deadline_ms)


def _overlap(state: State, job: Job, own: RunIndex, decision: Decision) -> tuple[Outcome, str]:
    """What the overlap policy does with a new occurrence of a job that has unfinished runs.

    Returns:
        RUN if it gets its own run, SKIPPED, or COALESCED with the name of the run that covers it.
    """
    # Restore the creation order of the waiting runs here, so that `covering.find` need not sort
    # them for every occurrence.
    if own.shuffled and schemas.STORED_ORDER <= state.schema < schemas.UNBROKEN_PERIODS:
        own.scheduled, own.shuffled = (
            dict.fromkeys(in_creation_order(state, own.scheduled)) or (),
            False,
        )
    policy, queued = job.template.overlap, own.queued(state.time_ms)
    if job.template.is_each_host:
        # For an `each_host` job, the parent runs always use `queue_all`. The job's own overlap
        # policy applies to their children on each host.
        policy = Overlap.QUEUE_ALL
    elif policy is Overlap.PER_KEY:
        policy, queued = Overlap.QUEUE_ALL, len(own.untriggered)
    reruns = own.pending_reruns if state.schema >= schemas.RERUNS_COVER_NOTHING else 0
    if policy is _ALLOW or (policy is Overlap.QUEUE_ALL and queued - reruns < QUEUE_ALL_MAX):
        if own.scheduled and (
            capacity.must_coalesce(state, own.namespace.scope[1])
            or (policy is _ALLOW and capacity.has_too_many_snoozes(state, own))
        ):
            waiting = covering.find(state, job, own, most=QUEUE_ALL_MAX)
            return (_COALESCED, waiting) if waiting else (_RUN, "")
        return _RUN, ""
    if policy is Overlap.SKIP:
        if not (own.active or queued) or _is_second_half(state, job, own, decision):
            return _RUN, ""
        if _has_only_withheld(state, job, own):
            return _RUN, ""
        if not halts.causes_overlap(
            state, job.name, decision.due_time_ms, map(state.runs.__getitem__, own.active)
        ):
            return _SKIPPED, ""
    if (waiting := covering.find(state, job, own)) is not None:
        return _COALESCED, waiting
    if policy is Overlap.CANCEL_RUNNING:
        for name in sorted(own.active):
            runs.cancel(state, state.runs[name], runs.REPLACED)
    return _RUN, ""


def _has_only_withheld(state: State, job: Job, own: RunIndex) -> bool:
    """Whether a job's only due work is an earlier team's, which may never start."""
    if not offboarding.withholds(state, job.name) or any(
        name in state.leases for name in own.active
    ):
        return False
    newest_first = map(state.runs.__getitem__, reversed(own.runs))
    newer = takewhile(lambda run: not offboarding.is_foreign(state, run), newest_first)
    return all(checks.ended(run) or run.is_for_later(state.time_ms) for run in newer)


def _is_second_half(state: State, job: Job, own: RunIndex, decision: Decision) -> bool:
    """Whether a late run overlaps only its own first half, from which a restore has split it."""
    if not decision.late or job.template.misfire is not Misfire.LATEST or len(own.scheduled) != 1:
        return False
    first = state.runs[next(iter(own.scheduled))]
    return first.create_index == state.index and restores.separates(
        state, first.covers_to_ms or 0, decision.occurrence_ms or 0
    )


def cancels_running(state: State, job: Job, decisions: Iterable[Decision], now_ms: int) -> bool:
    """Whether applying these decisions at `now_ms` would cancel the job's active runs."""
    spec, own = job.template, state.run_indexes.get(job.name)
    if spec.overlap is not Overlap.CANCEL_RUNNING or own is None or job.used_up:
        return False
    if spec.is_each_host:
        return False
    is_covered = covering.find(state, job, own) is not None
    for each in decisions:
        is_dropped = each.occurrence_ms is not None and _starts_too_late(state, job, each, now_ms)
        is_missed = each.behind_outcome is Outcome.MISSED and _covers_from_ms(each, 0)
        if (is_dropped or is_missed) and state.schema >= schemas.UNBROKEN_PERIODS:
            is_covered = False
        if each.occurrence_ms is not None and not (is_dropped or is_covered):
            return True
    return False


def beginning(state: State, decision: Decision, occurrence_ms: int) -> tuple[Origin, RunProgress]:
    """Returns the `origin` and `stage` of a new run for a decision.

    Runs that one log entry creates from equal decisions share these two objects.
    """
    known = state.beginnings.get(decision)
    if known is None:
        alone = not (decision.behind_count or decision.stretches)
        origin = Origin(
            _MISFIRE if decision.late else _SCHEDULE,
            nominal_time_ms=occurrence_ms,
            due_time_ms=decision.due_time_ms,
            create_time_ms=state.time_ms,
            create_index=state.index,
            covers_from_ms=occurrence_ms if alone else _covers_from_ms(decision, occurrence_ms),
            covers_to_ms=occurrence_ms,
            covers_count=1 if alone else covered_count(decision),
        )
        known = state.beginnings[decision] = origin, first_stage(origin)
    return known


def _record_behind(
    state: State, job: Job, decision: Decision, outcome: Outcome, *, run: str = "", reason: str = ""
) -> None:
    """Records in the ledger the times that precede a decision's occurrence.

    Times that a calendar excludes are recorded as SKIPPED, and all other times with `outcome`. If
    the job has `finish_within`, the oldest time that will not run is passed to `overdue.skipped`.
    """
    if job.template.finish_within_ms and reason:
        # Find the oldest time that will not run. With no earlier times, that is the decision's own
        # occurrence, unless the outcome is MISSED, which never applies to the occurrence.
        own_ms = 0 if outcome is Outcome.MISSED else decision.occurrence_ms or 0
        if first_ms := _covers_from_ms(decision, own_ms):
            overdue.skipped(state, job, first_ms, reason)
    if decision.behind_count:
        record_range(
            state,
            job,
            decision.behind_from_ms,
            decision.behind_to_ms,
            decision.behind_count,
            outcome=outcome,
            run=run,
            reason=reason,
        )
    for each in decision.stretches:
        record_range(
            state,
            job,
            each.from_ms,
            each.to_ms,
            each.count,
            outcome=Outcome.SKIPPED if each.excluded else outcome,
            run="" if each.excluded else run,
            reason=EXCLUDED if each.excluded else reason,
        )


def _covers_from_ms(decision: Decision, occurrence_ms: int) -> int:
    """The oldest nominal time that the decision's run covers."""
    if decision.behind_count:
        return decision.behind_from_ms
    covered = (each.from_ms for each in decision.stretches if not each.excluded)
    return next(covered, occurrence_ms)


def covered_count(decision: Decision) -> int:
    """How many nominal times the decision's run covers, including its own."""
    if not decision.stretches:
        return decision.behind_count + 1
    return sum(each.count for each in decision.stretches if not each.excluded) + 1


def _record(
    state: State, job: Job, time_ms: int, outcome: Outcome, *, run: str = "", reason: str = ""
) -> None:
    record_range(state, job, time_ms, time_ms, 1, outcome=outcome, run=run, reason=reason)


def planned(job: Job, plan: Plan, *, run_count: int) -> Job:
    """The job with the mark and next time of `plan`. It has no next time once `max_runs` is met."""
    finished = 0 < job.template.max_runs <= run_count
    mark_ms = plan.mark_time_ms
    return replace(
        job,
        mark_time_ms=mark_ms if mark_ms > job.mark_time_ms else job.mark_time_ms,
        next_time_ms=None if finished else plan.next_time_ms,
        due_time_ms=None if finished else plan.due_time_ms,
        run_count=run_count,
    )
