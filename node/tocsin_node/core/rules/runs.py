"""Grants, completes, releases, expires, cancels and retries runs.

machine.py has a diagram of these transitions. Grants and successes are applied in batches; a single
command is a batch of one. lease.py handles leases and attempts. Runs are created in occurrences.py,
jobs.py, backfill.py, dependants.py and elsewhere.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from msgspec.structs import replace

from tocsin_node.core import schemas, shares
from tocsin_node.core.batch import Grants, Successes
from tocsin_node.core.command import (
    NOTIFY_SCHEMA,
    CancelRuns,
    Complete,
    Expire,
    FailUnmet,
    Grant,
    Lapse,
    LeaseUsed,
    Release,
    RequestKey,
    RetryRuns,
    SaveCheckpoint,
    SweepRuns,
)
from tocsin_node.core.job_traits import same_execution
from tocsin_node.core.model import (
    AttemptOutcome,
    Cause,
    Extra,
    Family,
    KeyState,
    Lease,
    Origin,
    Outcome,
    Overlap,
    Request,
    Run,
    RunProgress,
    RunState,
    changed,
    namespace_of,
)
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules import checks
from tocsin_node.core.rules import lease as leases
from tocsin_node.core.rules.by_request import params
from tocsin_node.core.rules.by_request.sweep import Sweep
from tocsin_node.core.rules.events import alerts, notifications, overdue
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.pauses import auto_pause, holds
from tocsin_node.core.rules.pipelines import dependants, needs, reruns, unrepaired
from tocsin_node.core.rules.resources import capacity, limits
from tocsin_node.core.rules.sharding import anchors
from tocsin_node.core.store import after_results
from tocsin_node.core.store.history import rewrite_ranges
from tocsin_node.core.store.jobs import drop_job
from tocsin_node.core.store.results import first_run_ended, rerun_ended
from tocsin_node.core.store.run_index import RunIndex
from tocsin_node.core.store.runs import (
    LEAVE,
    drop_run,
    enter_done,
    enter_leased,
    enter_pending,
    leave_leased,
    put_run,
    release_version,
    retain,
)
from tocsin_node.core.store.state import State

_SUCCEEDED = AttemptOutcome.SUCCEEDED  # reading a global is faster than reading an enum member
_ALLOW = Overlap.ALLOW
_BACKFILL = Cause.BACKFILL
_FAILED = RunState.FAILED
_RETRIES_WHEN_DUE = NOTIFY_SCHEMA  # from this schema, a manual retry waits for the due time
_RETRIED_KEY_STATES = {KeyState.NEWEST: KeyState.RETRIED, KeyState.REPLACED: KeyState.SUPERSEDED}
CHECKPOINT_BYTES_MAX = 16 * 1024
# The most runs of a deleted job that one command removes. The leader proposes further commands
# until none is left.
HISTORY_STEP = 2_000
DEADLINE = "deadline"  # the ledger's reason for a missed start deadline
STUCK = "stuck"  # the error kind of an expired attempt whose worker could not stop its handler
LAPSED = "start deadline passed"


def grant(state: State, command: Grant) -> Result:
    return grant_all(state, Grants(command.worker_id, command.instance_id, [command.run]))[0]


def grant_all(state: State, group: Grants) -> list[Result]:
    """Grants runs in order. Each grant counts toward the limits checked for the next."""
    index, now_ms, runs, changed_runs = state.index, state.time_ms, state.runs, state.changed_runs
    results: list[Result] = []
    first_attempts: dict[tuple[int, int], RunProgress] = {}
    before, duration_ms = None, 0
    for name in group.runs:
        run = runs.get(name)
        if run is None:
            results.append(checks.no_run(name))
            continue
        own, spec = state.waiting.get(run.name) or state.run_indexes[run.job], run.template
        refusal = leases.not_ready(state, own, run, now_ms)
        scopes = limits.applicable(state, own, run) if refusal is None else ()
        if scopes:
            refusal = limits.refused_by(run, scopes, now_ms)
        # All grants in one log entry get the same fencing token. Two attempts of one run, or two
        # runs that may not overlap, need different tokens, and so different entries.
        if spec.fan_out is not None:
            refusal = refusal or children.grant_refusal(state, run)
        elif own.granted_index == index and (
            run.stage.last_token == index or spec.overlap is not _ALLOW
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
        if spec.start_deadline_ms is not None:
            _close_ranges(state, run)
        if run.stage is not before or spec.lease_duration_ms != duration_ms:
            before, duration_ms = run.stage, spec.lease_duration_ms
            leave, after = LEAVE[before.state], _leased(state, group, run, first_attempts)
        held = runs[run.name] = changed_runs[run.name] = replace(run, stage=after)
        leave(state, own, run)
        enter_leased(state, own, held)
        results.append(Applied(held))
    return results


def start_parent(state: State, run: Run, family: Family) -> Run:
    """Starts a parent run, which makes it LEASED although no worker holds it.

    `last_token` is set only to show that the run has started. It is not used for fencing.
    """
    own, index = state.run_indexes[run.job], state.index
    if own.active:
        holds.make_way(state, own, run)
    if state.schema >= schemas.PARENT_DETAILS:
        family = replace(family, start_time_ms=state.time_ms)
    run = changed(
        run, state=RunState.LEASED, family=family, last_token=index, reason="", revision=index
    )
    put_run(state, run)
    return run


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
        holder = group.worker_id, group.instance_id
        lease = Lease(state.index, before.attempt_count + 1, *holder, state.time_ms, duration_ms)
        after = leases.granted(before, lease, index=state.index)
        if is_new:
            first_attempts[key] = after
    return after


def complete(state: State, command: Complete) -> Result:
    if command.outcome is _SUCCEEDED:
        report = Successes([command.run], [command.token], [command.result])
        return succeed_all(state, report, command.details)[0]
    run = state.runs.get(command.run)
    if run is None:
        return checks.no_run(command.run)
    if run.lease is None or run.lease.token != command.token:
        return _answer_without_lease(state, run, command.token, command.outcome)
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


def succeed_all(state: State, group: Successes, details: bytes = b"") -> list[Result]:
    """Records successful attempts in order, and returns a result for each.

    Runs that shared one `stage` object before their success also share the updated object.
    """
    results: list[Result] = []
    runs, changed_runs, previous = state.runs, state.changed_runs, None
    # Maps `id(old stage)` to (new stage, old stage). Keeping a reference to the old stage stops
    # Python from reusing its id.
    shared: dict[int, tuple[RunProgress, RunProgress]] = {}
    outputs = group.results or [b""] * len(group.runs)
    for name, token, output in zip(group.runs, group.tokens, outputs, strict=True):
        run = runs.get(name)
        if run is None:
            results.append(checks.no_run(name))
            continue
        before = run.stage
        if before.lease is None or before.lease.token != token:
            results.append(_answer_without_lease(state, run, token, _SUCCEEDED))
            continue
        if before is not previous:
            known = shared.get(id(before))
            if known is None:
                after = leases.succeeded(
                    before, now_ms=state.time_ms, index=state.index, details=details
                )
                known = shared[id(before)] = after, before
            after, previous = known
            has_bytes = bool(details or before.attempts or before.checkpoint)
        ended = runs[run.name] = changed_runs[run.name] = replace(run, stage=after, result=output)
        own = state.run_indexes[run.job] if run.origin.child is None else state.index_for(run)
        if has_bytes:
            state.usage.change_run(own.namespace, run, ended)
        elif output:
            state.usage.add_output(own.namespace, run.name, state.index, len(output))
        leave_leased(state, own, run)
        enter_done(state, own, ended)
        _after_end(state, ended, own)
        results.append(Applied(ended))
    return results


def _answer_without_lease(state: State, run: Run, token: int, outcome: AttemptOutcome) -> Result:
    """Handles a worker's report whose token is not that of the run's current lease.

    A repeat of a report that was already recorded succeeds. Any other is rejected.
    """
    for attempt in reversed(run.attempts):
        if attempt.token == token and attempt.outcome is outcome:
            return Applied(run, repeated=True)
    put_run(state, leases.refuse(run, token=token, now_ms=state.time_ms, index=state.index))
    return checks.fenced(run)


def release(state: State, command: Release) -> Result:
    run = state.runs.get(command.run)
    if run is None:
        return checks.no_run(command.run)
    if run.lease is None or run.lease.token != command.token:
        return checks.fenced(run)
    end = leases.withdraw if command.withdrawn else leases.release
    run = end(state, run, index=state.index, reason=command.reason)
    settle(state, run)
    return Applied(run)


def expire(state: State, command: Expire) -> Result:
    run = state.runs.get(command.run)
    if run is None:
        return checks.no_run(command.run)
    if run.lease is None or run.lease.token != command.token:
        return checks.fenced(run)
    kind = STUCK if command.stuck_message else ""
    return Applied(end_lease(state, run, command.stuck_message, kind=kind, details=command.details))


def end_lease(
    state: State, run: Run, why: str = "", *, kind: str = "", details: bytes = b""
) -> Run:
    """Ends a lease without a report from its worker, and returns the updated run.

    The attempt is recorded as expired, and counts toward `max_attempts`.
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
    run = leases.finish(
        run, RunState.CANCELLED, now_ms=state.time_ms, index=state.index, reason=LAPSED
    )
    settle(state, run)
    return Applied(run)


def fail_unmet(state: State, command: FailUnmet) -> Result:
    run = needs.to_fail(state, command)
    if run is None:
        return Rejected(Reason.STALE_PLAN, f"run {command.run} was changed concurrently")
    _close_ranges(state, run)
    reason = f"{needs.UNMET}: {command.cause}"
    run = leases.finish(run, _FAILED, now_ms=state.time_ms, index=state.index, reason=reason)
    settle(state, run)
    return Applied(run)


def _close_ranges(state: State, run: Run) -> None:
    """Removes a run's name from the ledger range that records its nominal time.

    A run with a start deadline is named in that range so that `lapse` can change the outcome from
    RUN to SKIPPED. The name also keeps the range from being merged with its neighbours. Call this
    when the run can no longer miss its start deadline.
    """
    awaits = run.awaits_needs and run.template.start_deadline_ms is not None
    if (awaits or leases.deadline_ms(state, run) is not None) and run.nominal_time_ms is not None:
        rewrite_ranges(
            state,
            run.job,
            run.name,
            run.nominal_time_ms,
            run.nominal_time_ms,
            change=lambda kept: replace(kept, run="") if kept.outcome is Outcome.RUN else kept,
        )


def lease_used(state: State, command: LeaseUsed) -> Result:
    """Records how long a lease has gone without a heartbeat. This never ends the lease."""
    run = state.runs.get(command.run)
    if run is None:
        return checks.no_run(command.run)
    if run.lease is None or run.lease.token != command.token:
        return checks.fenced(run)
    used_ms = min(max(command.used_ms, 0), run.lease.duration_ms)
    run = changed(run, lease=replace(run.lease, used_ms=used_ms), revision=state.index)
    put_run(state, run)
    return Applied(run)


def save_checkpoint(state: State, command: SaveCheckpoint) -> Result:
    run = state.runs.get(command.run)
    if run is None:
        return checks.no_run(command.run)
    if run.lease is None or run.lease.token != command.token:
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


def cancel_runs(state: State, command: CancelRuns) -> Result:
    if (known := checks.known_request(state, command.request, {}, "")) is not None:
        return _same_refusals(state, command.request, known)
    refusals: list[Reason | None] = []
    for name in command.names:
        refused = cannot_cancel(state, name)
        refusals.append(refused)
        if refused is None and not (
            command.is_skip and holds.outlasts_skip(state, state.runs[name], state.time_ms)
        ):
            cancel(state, state.runs[name], command.reason or "cancelled by request")
    checks.remember(state, command.request, _refusals_text(refusals))
    return Applied(tuple(refusals))


def cannot_cancel(state: State, name: str) -> Reason | None:
    """Why a run cannot be cancelled; None if it can."""
    run = state.runs.get(name)
    if run is None:
        return Reason.RUN_NOT_FOUND
    return Reason.RUN_FINISHED if checks.ended(run) else None


def retry_runs(state: State, command: RetryRuns) -> Result:
    if (known := checks.known_request(state, command.request, {}, "")) is not None:
        return _same_refusals(state, command.request, known)
    refusals: list[Reason | None] = []
    for name in command.names:
        refused = cannot_retry(
            state,
            name,
            ignore_needs=command.ignore_needs,
            current_definition=command.current_definition,
        )
        refusals.append(refused)
        if refused is None:
            _retry(state, state.runs[name], command)
    checks.remember(state, command.request, _refusals_text(refusals))
    return Applied(tuple(refusals))


def _refusals_text(refusals: Sequence[Reason | None]) -> str:
    """Run-length encodes the outcome of a request for each of its runs.

    For example, `3+ 1RUN_NOT_FOUND` means that three runs were accepted and the fourth was not
    found.
    """
    marks = ["+" if reason is None else str(reason) for reason in refusals]
    return " ".join(f"{len(list(same))}{mark}" for mark, same in itertools.groupby(marks))


def _same_refusals(state: State, key: RequestKey, known: Result) -> Result:
    """For a repeated request to cancel or retry runs, returns the result that it first had."""
    if isinstance(known, Rejected):
        return known
    return Applied(read_refusals(state.requests[state.requests.id_of(key)].subject), repeated=True)


def read_refusals(text: str) -> tuple[Reason | None, ...]:
    """Parses the output of `_refusals_text`."""
    refusals: list[Reason | None] = []
    for part in text.split():
        mark = part.lstrip("0123456789")
        reason = None if mark == "+" else Reason(mark)
        refusals += [reason] * int(part[: len(part) - len(mark)])
    return tuple(refusals)


def sweep_runs(state: State, command: SweepRuns) -> Result:
    request_id = state.requests.id_of(command.request)
    known = state.requests.get(request_id)
    if known is None or known.digest != command.request.digest:
        if (refused := checks.known_request(state, command.request, {}, "")) is not None:
            return refused
        known = Request(command.request.digest, "", state.index, state.time_ms)
    swept = Sweep.read(known.subject)
    if swept.done:
        return Applied(swept, repeated=True)
    changed_count = 0
    for name in command.names:
        run = state.runs.get(name)
        if run is None or not concerns(state, run, retry=command.retry, index=known.index):
            continue
        if not command.retry:
            cancel(state, run, command.reason or "cancelled by request")
        elif run.origin.is_obsolete(command.include_cancelled_keys) or (
            command.current_definition and cannot_change_definition(state, run)
        ):
            continue
        elif _has_room(state, run):
            _retry(state, run, command)
        else:
            continue
        changed_count += 1
    swept = Sweep(
        swept.matched_count + len(command.names), swept.changed_count + changed_count, command.last
    )
    request = replace(known, subject=swept.words())
    if request_id in state.requests:
        # Update the record in place, so that it keeps its position in the eviction order.
        state.requests[request_id] = request
    else:
        state.requests.remember(request_id, request, state.limits, state.schema)
    return Applied(swept)


def concerns(state: State, run: Run, *, retry: bool, index: int) -> bool:
    """Whether a request that cancels or retries all runs matching a filter must still change `run`.

    `index` is the log index at which the request began. Runs created after that are left alone, and
    so are runs that ended after it, so that no run is retried twice.
    """
    if not retry:
        return not checks.ended(run) and not run.cancel_requested and run.create_index <= index
    return (
        checks.ended(run)
        and run.end_index < index
        and cannot_retry(state, run.name) in (None, Reason.QUOTA_EXCEEDED)
    )


def cannot_retry(
    state: State, name: str, *, ignore_needs: bool = False, current_definition: bool = False
) -> Reason | None:
    """Why a run cannot be retried by hand; None if it can."""
    run = state.runs.get(name)
    if run is None or state.job(run.job) is None:
        return Reason.RUN_NOT_FOUND
    if run.origin.child is not None:
        return Reason.RUN_IS_CHILD
    if run.stage.extra is Extra.AGED_INPUT and run.state is not RunState.SUCCEEDED:
        return Reason.RUN_ERASED
    if current_definition and (refused := cannot_change_definition(state, run)):
        return refused
    if not checks.ended(run):
        return None if ignore_needs and run.awaits_needs else Reason.RUN_NOT_ENDED
    if run.state is RunState.SUCCEEDED:
        return Reason.RUN_SUCCEEDED
    if run.nominal_time_ms is not None and (run.reason == LAPSED or run.stage.is_handled):
        return Reason.RUN_LAPSED
    queue = run.template.queue
    if not current_definition and anchors.use_refusal(state, namespace_of(name), queue):
        return Reason.SHARDS_TIED
    return None if _has_room(state, run) else Reason.QUOTA_EXCEEDED


def cannot_change_definition(state: State, run: Run) -> Reason | None:
    """Why a run cannot switch to its job's current definition; None if it can.

    If the run already has children, or was triggered for only some parts or hosts, the current
    definition must have the same parts, or select the same hosts.
    """
    spec = state.jobs[run.job].template
    is_split = run.origin.child is not None or (run.stage.family and run.stage.family.count)
    if (is_split or run.origin.only) and not children.may_take(state, run, spec):
        return Reason.PARTS_CHANGED
    if state.schema < schemas.CHECKED_PARAMS:
        return None
    filled = _with_params(state, run)
    if not params.fits(filled, spec):
        return Reason.PARAMS_CHANGED
    added_bytes = _with_args(state, filled).input_bytes - run.origin.input_bytes
    is_full = capacity.refusal(state, shares.PAYLOADS, run.name, added_bytes) is not None
    return Reason.QUOTA_EXCEEDED if is_full else None


def current_origin(state: State, run: Run) -> Origin:
    """Returns a run's `origin` with its input adapted to the job's current definition."""
    filled = _with_params(state, run)
    if run.origin.child is not None:
        return replace(run.origin, params=filled.origin.params)
    return _with_args(state, filled)


def _with_params(state: State, run: Run) -> Run:
    if state.schema < schemas.ARGS_FILL_PARAMS:
        return run
    if (child := run.origin.child) is not None and state.schema >= schemas.PARTS_KEEP_INPUT:
        parent = state.runs.get(child.parent, run).origin  # It holds the arguments of its children.
        origin = replace(run.origin, payload=parent.payload, default_args=parent.default_args)
        run = replace(run, origin=origin)
    return params.with_args_as_params(run, state.jobs[run.job].template)


def _with_args(state: State, run: Run) -> Origin:
    job = state.jobs[run.job]
    if (
        state.schema < schemas.CURRENT_DEFAULT_ARGS
        or run.payload is None
        or run.version == job.version
    ):
        return run.origin
    return params.with_current_args(run, state.spec_of(run), job.spec)


def _has_room(state: State, run: Run) -> bool:
    is_free = capacity.refusal(state, shares.PENDING_RUNS, run.name) is None
    return is_free or needs.may_be_awaited(state, run.job, run.covers_from_ms)


def _retry(state: State, run: Run, command: RetryRuns | SweepRuns) -> None:
    """Retries a run at a user's request.

    The run waits for its `needs` again, unless the command has `ignore_needs`.
    """
    if checks.ended(run):
        requeue(
            state, changed(run, released_to_ms=0), current_definition=command.current_definition
        )
    elif command.current_definition:
        restart(state, run)
    if command.ignore_needs and (run := state.runs[run.name]).awaits_needs:
        put_run(state, needs.released(state, run))


def requeue(state: State, run: Run, *, current_definition: bool) -> None:
    """Stores a run as PENDING, with all its attempts available."""
    if run.origin.key and checks.ended(run):
        key_state = _RETRIED_KEY_STATES.get(run.origin.key_state, run.origin.key_state)
        run = replace(run, origin=replace(run.origin, key_state=key_state))
    job, again = state.jobs[run.job], anew(state, run)
    if current_definition and run.version != job.version:
        if run.checkpoint and not same_execution(state.spec_of(run), job.spec):
            # The new handler or payload may not understand the old one's checkpoint.
            again = changed(again, checkpoint=b"")
        origin = current_origin(state, run)
        again = replace(again, version=job.version, template=job.template, origin=origin)
        release_version(state, run)
    put_run(state, again)


def restart(state: State, run: Run) -> None:
    """Retries a waiting run with its job's current definition, without ending it first."""
    _close_ranges(state, run)
    requeue(state, run, current_definition=True)
    # The run was PENDING and still is, so `put_run` did not update the indexes of pending runs.
    # Update them here, because the run's queue may have changed.
    if run.state is RunState.PENDING:
        own = state.index_for(run)
        LEAVE[run.state](state, own, run)
        enter_pending(state, own, state.runs[run.name])


def anew(state: State, run: Run) -> Run:
    """The run reset to PENDING with all its attempts available. Past attempts stay on record."""
    # Cancelling and retrying a run must not let it start before its due time.
    soonest_ms = run.due_time_ms if state.schema >= _RETRIES_WHEN_DUE else 0
    return changed(
        run,
        state=RunState.PENDING,
        ready_time_ms=max(state.time_ms, soonest_ms),
        attempt_count=0,
        release_count=0,
        drain_count=0,
        timeout_stop_time_ms=0,
        timeout_stopped_ms=0,
        cancel_requested=False,
        is_handled=False,
        reason="",
        end_time_ms=None,
        end_index=0,
        extra=Extra.NO,
        hand_retry_count=run.hand_retry_count + 1,
        family=children.for_retry(run.stage.family),
        revision=state.index,
    )


def cancel(state: State, run: Run, reason: str) -> None:
    """Cancels a run. A leased run ends when its lease does, and any other ends at once."""
    if run.cancel_requested:
        return
    _close_ranges(state, run)
    run = changed(run, cancel_requested=True, reason=reason, revision=state.index)
    if run.state is RunState.LEASED and run.stage.family is not None:
        # This is a started parent, whose children are cancelled afterwards, in batches (see
        # parents.py). Reset `swept`, the index of the next child to cancel, because
        # `stop_on_failure` may have advanced it past children that were still running.
        run = children.with_family(state, run, replace(run.stage.family, swept=0))
    elif run.lease is None:
        run = leases.finish(
            run, RunState.CANCELLED, now_ms=state.time_ms, index=state.index, reason=reason
        )
    settle(state, run)


def settle(state: State, run: Run) -> None:
    """Stores a changed run, and raises any events that the change causes.

    If the run has ended, this also creates the runs of dependent jobs and evicts the job's old
    runs.
    """
    put_run(state, run)
    if checks.ended(run):
        _after_end(state, run, state.run_indexes[run.job])
    elif (
        run.origin.child
        and not run.lease
        and children.is_stopped(state.runs[run.origin.child.parent])
    ):
        cancel(state, run, children.STOPPED)
    elif state.subscriptions:
        notifications.attempt_ended(state, run)


def _after_end(state: State, run: Run, own: RunIndex) -> None:
    state.ended.append(run)
    if run.origin.child is not None:
        for parent in children.counted(state, run):
            settle(state, parent)
        return
    # A partial run executes only some of the job's parts or hosts. Its failure counts as a failure
    # of the job, but its success does not count as a success of the job.
    counts = not run.origin.only or run.stage.state is _FAILED
    has_streak = counts and (state.streaks or run.stage.state is _FAILED)
    streak = _count_streak(state, run) if has_streak else 0
    if run.origin.inherited is not None:
        after_results.run_ended(state, run, run.origin.inherited)
    elif run.origin.cause is _BACKFILL or run.stage.hand_retry_count:
        rerun_ended(state, run)
        if state.reruns:
            reruns.run_ended(state, run)
    elif run.job in state.retention.results:
        first_run_ended(state, run)
    if run.stage.state is _FAILED and run.job in state.dismissed:
        unrepaired.run_failed(state, run)
    if state.dependants and not (
        run.origin.only or run.stage.is_handled or run.origin.key_state is KeyState.REPLACED
    ):
        dependants.start(state, run)
    if state.subscriptions and counts:
        notifications.run_ended(state, run, streak)
    if own.watched:
        if counts:
            alerts.set_back(state, run)
        overdue.run_ended(state, run)
        auto_pause.run_ended(state, run, streak)
    keep_runs, extras = run.template.keep_runs, state.extras
    is_over = len(own.done) + len(own.failed) > (keep_runs or state.limits.runs_per_job)
    if is_over or run.job in (extras.undone if keep_runs else extras.aged):
        retain(state, own)
    if state.tombstones and run.job in state.tombstones:
        drop_if_gone(state, run.job)


def _count_streak(state: State, run: Run) -> int:
    """Updates and returns the job's count of failed runs in a row, for a run that has ended.

    A success resets the count, and returns its value before the reset.
    """
    if run.state is RunState.SUCCEEDED:
        return state.streaks.pop(run.job, 0)
    if run.state is not _FAILED or state.schema < schemas.FAILURE_STREAKS:
        return 0
    streak = state.streaks[run.job] = state.streaks.get(run.job, 0) + 1
    return streak


def history_step(state: State, job: str) -> list[str]:
    """Returns the next runs to remove from a deleted job's history, oldest first.

    There are at most `HISTORY_STEP` of them. Before schema 5, all the job's runs are returned.
    """
    most = HISTORY_STEP if state.schema >= schemas.DELETES_IN_STEPS else None
    return list(itertools.islice(state.runs_by_job.get(job, ()), most))


def drop_if_gone(state: State, name: str) -> None:
    """Removes a deleted job whose runs have all ended. A long history takes several calls."""
    job = state.jobs.get(name)
    if job is None or not job.deleted:
        return
    if state.is_idle(job):
        own = state.run_indexes.get(name)
        first = (
            list(itertools.islice(own.children.runs, HISTORY_STEP)) if own and own.children else []
        )
        for run in first:
            drop_run(state, run)
        if len(first) == HISTORY_STEP:
            return
        for run in history_step(state, name):
            drop_run(state, run)
        if not state.runs_by_job.get(name, ()):
            drop_job(state, name)
