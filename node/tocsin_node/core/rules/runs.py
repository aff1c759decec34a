"""A run's life: grants, completes, releases, expires and cancels runs.

machine.py has a diagram of these transitions. Grants and successes are applied in batches; a single
command is a batch of one. Scheduled runs are created in occurrences.py. lease.py handles leases and
attempts, and run_ends.py lists what the features do when a run ends.
"""

from __future__ import annotations

from msgspec.structs import replace

from tocsin_node.core import schemas, shares
from tocsin_node.core.allowances import Loss
from tocsin_node.core.batch import Grants, Successes
from tocsin_node.core.command import (
    Complete,
    Expire,
    Grant,
    Lapse,
    LeaseUsed,
    Release,
    SaveCheckpoint,
)
from tocsin_node.core.model import (
    CONCURRENT,
    AttemptOutcome,
    Lease,
    Outcome,
    Run,
    RunProgress,
    RunState,
    changed,
)
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules import checks, stops
from tocsin_node.core.rules import lease as leases
from tocsin_node.core.rules.by_request import turns
from tocsin_node.core.rules.events import notifications, outcomes, overdue
from tocsin_node.core.rules.fan_out import children, listings
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.resources import capacity, limits
from tocsin_node.core.rules.run_ends import after_end
from tocsin_node.core.store.history import rewrite_ranges
from tocsin_node.core.store.runs import LEAVE, enter_done, enter_leased, leave_leased, put_run
from tocsin_node.core.store.state import State

_SUCCEEDED = AttemptOutcome.SUCCEEDED  # reading a global is faster than reading an enum member
CHECKPOINT_BYTES_MAX = 16 * 1024
DEADLINE = "deadline"  # the ledger's reason for a missed start deadline
STUCK = "stuck"  # the error kind of an expired attempt whose worker could not stop its handler
LAPSED = "start deadline passed"
REPLACED = "a newer run of its job is due"  # why `cancel_running` cancels a run

_Stages = tuple[RunProgress, RunProgress]  # new and old; keeping the old prevents reuse of its id


def grant(state: State, command: Grant) -> Result:
    return grant_all(state, Grants(command.worker_id, command.instance_id, [command.run]))[0]


def grant_all(state: State, group: Grants) -> list[Result]:
    """Grants runs in order. Each grant counts toward the limits checked for the next."""
    index, now_ms, runs, changed_runs = state.index, state.time_ms, state.runs, state.changed_runs
    results: list[Result] = []
    first_attempts: dict[tuple[int, int], RunProgress] = {}
    before, duration_ms = None, 0
    possible_stops = stops.possible(state)
    for name in group.runs:
        run = runs.get(name)
        if run is None:
            results.append(checks.no_run(name))
            continue
        own, spec = state.waiting.get(run.name) or state.run_indexes[run.job], run.template
        refusal = leases.not_ready(state, own, run, now_ms, possible_stops)
        scopes = limits.applicable(state, own, run) if refusal is None else ()
        if scopes:
            refusal = limits.refused_by(run, scopes, now_ms)
        # All grants in one log entry get the same fencing token. Two attempts of one run, or two
        # runs that may not overlap, need different tokens, and so different entries.
        if spec.fan_out is not None:
            refusal = refusal or children.grant_refusal(state, run)
        elif own.granted_index == index and (
            run.stage.last_token == index or spec.overlap not in CONCURRENT
        ):
            message = f"job {run.job} had a grant in the same entry"
            refusal = refusal or Rejected(Reason.BLOCKED, message)
        if scopes and refusal is None:
            refusal = limits.spend(state, scopes)
        if refusal is not None:
            results.append(refusal)
            continue
        if own.active and (state.pauses or state.access.offboarded) and run.origin.child is None:
            holds.make_way(state, own, run)
            turns.make_way(state, own, run)
        if spec.start_deadline_ms is not None and state.schema < schemas.UNCOUNTED_RELEASES:
            close_ranges(state, run)
        # Reuse the previous run's new stage. A call for every run would make grants 6% slower.
        if run.stage is not before or spec.lease_duration_ms != duration_ms:
            before, duration_ms = run.stage, spec.lease_duration_ms
            leave, after = LEAVE[before.state], _leased(state, group, run, first_attempts)
        leased = runs[run.name] = changed_runs[run.name] = replace(run, stage=after)
        leave(state, own, run)
        enter_leased(state, own, leased)
        results.append(Applied(leased))
    return results


def _leased(
    state: State, group: Grants, run: Run, first_attempts: dict[tuple[int, int], RunProgress]
) -> RunProgress:
    """Returns a run's `stage` (its `RunProgress`) as it is after a grant.

    Runs that have not changed since their creation can share one such object. `first_attempts`
    caches those shared objects.
    """
    before, duration_ms = run.stage, run.template.lease_duration_ms
    is_new = before.revision == run.origin.create_index and not (
        before.last_token or before.hand_retry_count or before.refused_count
    )
    # For a run that has not changed since its creation, the new stage depends only on these two
    # values.
    key = before.ready_time_ms, duration_ms
    after = first_attempts.get(key) if is_new else None
    if after is None:
        lease = Lease(
            token=state.index,
            attempt=before.attempt_count + 1,
            worker_id=group.worker_id,
            instance_id=group.instance_id,
            grant_time_ms=state.time_ms,
            duration_ms=duration_ms,
        )
        after = leases.granted(before, lease, index=state.index)
        if is_new:
            first_attempts[key] = after
    return after


def complete(state: State, command: Complete) -> Result:
    if command.outcome is _SUCCEEDED:
        report = Successes([command.run], [command.token], [command.result])
        return succeed_all(state, report, command.details, command.parts)[0]
    run = state.runs.get(command.run)
    if run is None:
        return checks.no_run(command.run)
    if not checks.has_token(run.lease, command.token):
        # A repeated snooze may have been recorded as a failure, before the schema changed.
        snoozed = (AttemptOutcome.SNOOZED,) if command.snooze_ms else ()
        return _answer_without_lease(state, run, command.token, command.outcome, *snoozed)
    if command.snooze_ms and state.schema >= schemas.SNOOZES:
        delay_ms, message = command.snooze_ms, command.snooze_message
        run = leases.snooze(state, run, delay_ms=delay_ms, message=message, details=command.details)
        settle(state, run)
        return Applied(run)
    ended = leases.end_attempt(
        run,
        command.outcome,
        now_ms=state.time_ms,
        index=state.index,
        error_kind=command.error_kind,
        error_message=command.error_message,
        details=command.details,
    )
    ended = leases.after_failure(
        state,
        ended,
        index=state.index,
        retryable=command.retryable,
        retry_after_ms=command.retry_after_ms,
    )
    settle(state, ended)
    return Applied(ended)


def succeed_all(
    state: State, group: Successes, details: bytes = b"", parts: str | None = None
) -> list[Result]:
    """Records successful attempts in order, and returns a result for each."""
    results: list[Result] = []
    runs, changed_runs = state.runs, state.changed_runs
    shared: dict[int, _Stages] = {}
    outputs = group.results or [b""] * len(group.runs)
    for name, token, output in zip(group.runs, group.tokens, outputs, strict=True):
        run = runs.get(name)
        if run is None:
            results.append(checks.no_run(name))
            continue
        before = run.stage
        # Under schema 9, a retried parent could reset a running child without ending its lease.
        if not checks.has_token(before.lease, token) or name not in state.leases:
            results.append(_answer_without_lease(state, run, token, _SUCCEEDED))
            continue
        if run.origin.child is None:
            own = state.run_indexes[run.job]
        elif failure := listings.failure(state, run, parts):
            results.append(complete(state, failure))
            continue
        else:
            own = state.index_for(run)
        after, _ = shared.get(id(before)) or _succeeded(state, before, details, shared)
        ended = runs[run.name] = changed_runs[run.name] = replace(run, stage=after, result=output)
        if details or before.attempts or before.checkpoint:
            state.usage.change_run(own.namespace, run, ended)
        elif output:
            state.usage.add_output(own.namespace, run.name, state.index, len(output))
        if run.template.start_deadline_ms is not None:
            close_ranges(state, ended)
        leave_leased(state, own, run)
        enter_done(state, own, ended)
        state.ended.append(ended)
        if run.origin.child is None:
            after_end(state, ended, own)
        else:
            _child_ended(state, ended, parts)
        results.append(Applied(ended))
    return results


def _succeeded(
    state: State, before: RunProgress, details: bytes, shared: dict[int, _Stages]
) -> _Stages:
    """Computes a run's `stage` after its success, and caches it for runs with the same old one."""
    after = leases.succeeded(before, now_ms=state.time_ms, index=state.index, details=details)
    return shared.setdefault(id(before), (after, before))


def _answer_without_lease(state: State, run: Run, token: int, *outcomes: AttemptOutcome) -> Result:
    """Handles a worker's report whose token is not that of the run's current lease.

    A repeat of a report that was already recorded succeeds. Any other is rejected, and added to the
    run's refused reports.
    """
    for attempt in reversed(run.attempts):
        if attempt.token != token:
            continue
        if attempt.outcome in outcomes or listings.was_refused(run, attempt):
            return Applied(run, repeated=True)
    put_run(state, leases.refuse(run, token=token, now_ms=state.time_ms, index=state.index))
    return checks.fenced(run)


def release(state: State, command: Release) -> Result:
    run = state.runs.get(command.run)
    if run is None:
        return checks.no_run(command.run)
    if not checks.has_token(run.lease, command.token):
        return checks.fenced(run)
    end = leases.withdraw if command.withdrawn else leases.release
    run = end(state, run, index=state.index, reason=command.reason)
    settle(state, run)
    return Applied(run)


def expire(state: State, command: Expire) -> Result:
    run = state.runs.get(command.run)
    if run is None:
        return checks.no_run(command.run)
    if not checks.has_token(run.lease, command.token):
        return checks.fenced(run)
    why = command.stuck_message
    kind = STUCK if why else ""
    if run.lease.draining and not run.cancel_requested:
        kind, why = leases.DRAINING, why or "the worker was lost while it drained"
    return Applied(end_lease(state, run, why, kind=kind, details=command.details))


def end_lease(
    state: State, run: Run, why: str = "", *, kind: str = "", details: bytes = b""
) -> Run:
    """Ends a lease without a report from its worker, and returns the updated run.

    The attempt is recorded as expired. It counts toward `max_attempts`, unless `kind` makes it one
    of the job's uncounted drains.
    """
    ended = leases.end_attempt(
        run,
        AttemptOutcome.LEASE_EXPIRED,
        now_ms=state.time_ms,
        index=state.index,
        error_kind=kind,
        error_message=why,
        details=details,
    )
    ended = leases.after_failure(state, ended, index=state.index, retryable=True)
    settle(state, ended)
    return ended


def lapse(state: State, command: Lapse) -> Result:
    run = state.runs.get(command.run)
    if run is None:
        return checks.no_run(command.run)
    if leases.deadline_ms(state, run) is None:
        return Rejected(Reason.NOT_READY, f"no start deadline applies to run {run.name}")
    if not leases.past_deadline(state, run, now_ms=state.time_ms):
        return Rejected(Reason.NOT_DUE, f"the start deadline of run {run.name} has not passed")
    if run.covers_from_ms is not None and run.covers_to_ms is not None:
        rewrite_ranges(
            state,
            run.job,
            run.name,
            run.covers_from_ms,
            run.covers_to_ms,
            change=lambda kept: replace(
                kept, outcome=Outcome.SKIPPED, run="", reason=DEADLINE, index=state.index
            ),
        )
    overdue.lapsed(state, run, DEADLINE)
    outcomes.run_dropped(state, run, Loss.DEADLINE)
    run = leases.finish(
        run, RunState.CANCELLED, now_ms=state.time_ms, index=state.index, reason=LAPSED
    )
    settle(state, run)
    return Applied(run)


def close_ranges(state: State, run: Run) -> None:
    """Removes a run's name from the ledger range that records its nominal time.

    A run with a start deadline is named in that range so that `lapse` can change the outcome from
    RUN to SKIPPED. The name also keeps the range from being merged with its neighbours. Call this
    when the run can no longer miss its start deadline. A grant does not prove that, because the
    run may be released.
    """
    if run.template.start_deadline_ms is None or (nominal_ms := run.nominal_time_ms) is None:
        return
    if state.schema >= schemas.UNCOUNTED_RELEASES:
        ledger = state.run_indexes[run.job].ledger
        found = ledger.range_at(nominal_ms) if ledger else None
        is_named = found is not None and found.run == run.name
    else:
        is_named = run.awaits_needs or leases.deadline_ms(state, run) is not None
    if is_named:
        rewrite_ranges(
            state,
            run.job,
            run.name,
            nominal_ms,
            nominal_ms,
            change=lambda kept: replace(kept, run="") if kept.outcome is Outcome.RUN else kept,
        )


def lease_used(state: State, command: LeaseUsed) -> Result:
    """Records how long a lease has gone without a heartbeat. This never ends the lease."""
    run = state.runs.get(command.run)
    if run is None:
        return checks.no_run(command.run)
    if not checks.has_token(run.lease, command.token):
        return checks.fenced(run)
    used_ms = min(max(command.used_ms, 0), run.lease.duration_ms)
    lease = replace(run.lease, used_ms=used_ms, draining=command.draining)
    run = changed(run, lease=lease, revision=state.index)
    put_run(state, run)
    return Applied(run)


def save_checkpoint(state: State, command: SaveCheckpoint) -> Result:
    run = state.runs.get(command.run)
    if run is None:
        return checks.no_run(command.run)
    if not checks.has_token(run.lease, command.token):
        return checks.fenced(run)
    if len(command.data) > CHECKPOINT_BYTES_MAX:
        return Rejected(
            Reason.QUOTA_EXCEEDED, f"the checkpoint exceeds {CHECKPOINT_BYTES_MAX} bytes"
        )
    added_bytes = len(command.data) - len(run.checkpoint)
    if refused := capacity.refusal(state, shares.CHECKPOINTS, run.name, added_bytes):
        return refused
    run = changed(run, checkpoint=command.data, revision=state.index)
    put_run(state, run)
    return Applied(run)


def cancel(state: State, run: Run, reason: str) -> None:
    """Cancels a run. A leased run ends when its lease does, and any other ends at once."""
    if run.cancel_requested:
        return
    if reason == REPLACED:
        outcomes.run_dropped(state, run, Loss.REPLACED)
    close_ranges(state, run)
    run = changed(run, cancel_requested=True, reason=reason, revision=state.index)
    if run.state is RunState.LEASED and run.stage.family is not None:
        # This is a started parent, whose children are cancelled afterwards, in batches (see
        # fan_out/). Reset `swept`, the index of the next child to cancel, because
        # `stop_on_failure` may have advanced it past children that were still running.
        run = children.with_family(state, run, replace(run.stage.family, swept=0))
    elif run.lease is None:
        run = leases.finish(
            run, RunState.CANCELLED, now_ms=state.time_ms, index=state.index, reason=reason
        )
    settle(state, run)


def settle(state: State, run: Run) -> None:
    """Stores a changed run, and applies what follows from the end of the run or its attempt."""
    put_run(state, run)
    has_started = run.attempt_count or run.stage.snoozes
    if has_started and state.schema >= schemas.UNCOUNTED_RELEASES:
        close_ranges(state, run)
    if checks.ended(run):
        state.ended.append(run)
        if run.origin.child is None:
            after_end(state, run, state.run_indexes[run.job])
        else:
            _child_ended(state, run)
    elif run.origin.child and not run.lease and (why := children.why_unwanted(state, run)):
        cancel(state, run, why)
    elif state.subscriptions:
        notifications.attempt_ended(state, run)


def _child_ended(state: State, run: Run, parts: str | None = None) -> None:
    for parent in children.counted(state, run, parts):
        settle(state, parent)
