"""Creates, edits, deletes, pauses, resumes, replans and triggers jobs.

The leader computes a job's `Plan` (its new mark and next occurrence) before it proposes an edit.
The edit is rejected if the job's version or mark has changed since. fastpath/jobs.py has a faster
way to create a batch of new jobs.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from tocsin_node.core import schemas, shares
from tocsin_node.core.command import (
    ApplyJobs,
    CancelDeleted,
    CreateJob,
    DeleteJob,
    PauseJob,
    Plan,
    ReplanJob,
    ReplanZones,
    RequestKey,
    ResumeJob,
    TriggerJob,
    UpdateJob,
)
from tocsin_node.core.model import (
    Cause,
    Chain,
    Job,
    Origin,
    Overlap,
    PauseCause,
    Run,
    RunProgress,
    WideKind,
    first_stage,
    manual_run_name,
    new_run,
)
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules import checks, occurrences, runs
from tocsin_node.core.rules.by_request import keyed
from tocsin_node.core.rules.definitions import bulk, calendars, chains, deleting, zones
from tocsin_node.core.rules.events import alerts, job_details, notifications, overdue
from tocsin_node.core.rules.pauses import holds, silence
from tocsin_node.core.rules.pipelines import dependants
from tocsin_node.core.rules.recovery import provisional
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.store.history import begin_ledger, end_version
from tocsin_node.core.store.jobs import put_job
from tocsin_node.core.store.removed import Removed
from tocsin_node.core.store.runs import put_run, retire_run
from tocsin_node.core.store.state import Edit, State

CREATED, CHANGED, UNCHANGED = "+", "~", "="  # what an `ApplyJobs` batch did with a job
CREATED_PAUSED = "created paused"  # the pause note of a job with `start_paused`
DELETED = "its job was deleted"
# The most runs that the command which deletes a job cancels. The leader cancels any further runs
# with later commands.
DELETED_RUNS_MAX = 100


def create_job(state: State, command: CreateJob) -> Result:
    if (
        known := checks.known_request(state, command.request, state.jobs, command.name)
    ) is not None:
        return known
    if (refused := cannot_create(state, command)) is not None:
        return refused
    if command.name in state.changed_jobs:
        # This log entry has just deleted a job of this name. A job's uid is the log index of its
        # creation, so the new job could get the same uid as the deleted one.
        return Rejected(Reason.STALE_PLAN, f"job {command.name} was deleted in the same entry")
    plan = state.interner.plan(command.plan)
    job = Job(
        command.name,
        state.interner.template(command.spec),
        uid=state.index,
        version=state.index,
        create_time_ms=state.time_ms,
        update_time_ms=state.time_ms,
        anchor_time_ms=plan.mark_time_ms,
        version_mark_time_ms=plan.mark_time_ms,
        mark_time_ms=plan.mark_time_ms,
        next_time_ms=plan.next_time_ms,
        due_time_ms=plan.due_time_ms,
        payload=command.spec.payload,
        watch=alerts.begun(command.spec, now_ms=state.time_ms),
    )
    if (old := command.restored) is not None:
        job = replace(job, anchor_time_ms=old.anchor_time_ms, paused=True, pause_note=old.note)
        job = alerts.done_if_ended(state, occurrences.planned(job, plan, run_count=old.run_count))
        holds.set_pause(state, job.name, old.cause, hold=True, own=old.own_pause)
        if old.delay_start_ms:
            state.chains[job.name] = Chain(job.name, end_time_ms=old.delay_start_ms)
    elif command.spec.start_paused:
        job = replace(job, paused=True, pause_note=CREATED_PAUSED)
        holds.set_pause(state, job.name, PauseCause.CREATION, hold=True)
    _put_version(state, job)
    if command.decisions or command.restored:
        begin_ledger(state, job.name, _first_decided_ms(command) - 1)
        run_count = occurrences.decide_each(state, job, command.decisions)
        job = occurrences.planned(job, command.plan, run_count=run_count)
        put_job(state, job)
    checks.remember(state, command.request, command.name)
    return Applied(job)


def cannot_create(state: State, command: CreateJob) -> Rejected | None:
    old = state.jobs.get(command.name)
    if old is not None and not old.deleted:
        return Rejected(Reason.JOB_EXISTS, f"job {command.name} exists", {"job": command.name})
    if old is not None:
        why = (
            "its history is still being removed; retry in a few seconds"
            if state.is_idle(state.jobs[command.name])
            else "a worker still holds one of its runs; retry after the run stops or its lease "
            "expires"
        )
        return Rejected(Reason.JOB_HAS_ACTIVE_RUNS, f"job {command.name} was deleted, but {why}")
    if (refused := capacity.refusal(state, shares.JOBS, command.name)) is not None:
        return refused
    before = command.spec if command.restored else None  # Its upstream jobs may return after it.
    if (refused := dependants.refusal(state, command.name, command.spec, before)) is not None:
        return refused
    if (refused := notifications.refusal(state, command.name, command.spec)) is not None:
        return refused
    if (refused := calendars.refusal(state, command.spec)) is not None:
        return refused
    return zones.refusal(state, command.spec) or capacity.refusal(
        state, shares.PAYLOADS, command.name, len(command.spec.payload)
    )


def _first_decided_ms(command: CreateJob) -> int:
    """The oldest nominal time that a new job's ledger must describe."""
    decided = [decision.first_ms for decision in command.decisions]
    return min(
        (time for time in decided if time is not None), default=command.plan.mark_time_ms + 1
    )


def update_job(state: State, command: UpdateJob) -> Result:
    if (
        known := checks.known_request(state, command.request, state.jobs, command.name)
    ) is not None:
        return known
    job = state.job(command.name)
    if job is None:
        return checks.no_job(command.name)
    if (stale := _stale_plan(state, job, command)) is not None:
        return stale
    if (refused := dependants.refusal(state, job.name, command.spec, job.spec)) is not None:
        return refused
    if (refused := notifications.refusal(state, job.name, command.spec)) is not None:
        return refused
    if (refused := calendars.refusal(state, command.spec)) is not None:
        return refused
    if (refused := zones.refusal(state, command.spec)) is not None:
        return refused
    # A payload that grows counts toward the limit on payloads with its full size, not only its
    # growth, because the job's old version and its payload are still stored.
    added_bytes = 0 if command.spec.payload == job.payload else len(command.spec.payload)
    if state.schema >= schemas.FREE_PAYLOAD_EDITS and added_bytes <= len(job.payload):
        added_bytes = 0
    if (refused := capacity.refusal(state, shares.PAYLOADS, job.name, added_bytes)) is not None:
        return refused
    job = occurrences.decide_all(state, job, command.decisions)
    holds.note_skipped(state, job, command.decisions)
    job_details.job_edited(state, job, command.spec)
    switch = alerts.edited(job, command.spec, now_ms=state.time_ms)
    template, payload = state.interner.template(command.spec), command.spec.payload
    job = _begin_version(state, job, command.plan, template=template, payload=payload, watch=switch)
    checks.remember(state, command.request, command.name)
    return Applied(job)


def apply_jobs(state: State, command: ApplyJobs) -> Result:
    """Creates or updates each job of a batch independently, and returns a result for each.

    An item that is a string is an outcome that the leader has already decided, and is returned as
    it is. All the outcomes are stored under one request id, as the text that `outcomes` builds. A
    repeated request returns that text.
    """
    if (known := known_batch(state, command.request)) is not None:
        return known
    results = tuple(
        item if isinstance(item, str) else _apply_job(state, item) for item in command.items
    )
    # With shards, a queue can be briefly closed to namespaces that have no job in it (see
    # sharding/anchors.py). If an earlier item moved the namespace's last job out of such a queue, a
    # later item can get the temporary error NAMESPACE_MOVING. Do not store the request id then, or
    # the caller's retry would be ignored as a repeat.
    if not any(getattr(each, "reason", None) is Reason.NAMESPACE_MOVING for each in results):
        checks.remember(state, command.request, outcomes(results))
    return Applied(results)


def _apply_job(state: State, item: CreateJob | UpdateJob) -> Result:
    return create_job(state, item) if isinstance(item, CreateJob) else update_job(state, item)


def known_batch(state: State, key: RequestKey) -> Result | None:
    """Detects a repeated batch request, and returns its stored summary; None if it is new."""
    known = checks.known_request(state, key, {}, "")
    if known is None or isinstance(known, Rejected):
        return known
    return Applied(state.requests[state.requests.id_of(key)].subject, repeated=True)


def outcomes(results: Sequence[Result | str]) -> str:
    """Run-length encodes the outcomes of a batch, as in `3+ 1= 1JOB_EXISTS`.

    `+` is created, `~` changed and `=` unchanged. Anything else is the reason for a rejection.
    """
    marks = [outcome_mark(result) for result in results]
    return " ".join(f"{len(list(same))}{mark}" for mark, same in itertools.groupby(marks))


def outcome_mark(result: Result | str) -> str:
    if isinstance(result, str):
        return result
    if isinstance(result, Rejected):
        return str(result.reason)
    job = result.value
    assert isinstance(job, Job), f"applying a job gave {job!r}"
    return CREATED if job.uid == job.version else CHANGED


def delete_job(state: State, command: DeleteJob) -> Result:
    if (
        known := checks.known_request(state, command.request, state.jobs, command.name)
    ) is not None:
        return known
    if (refused := cannot_delete(state, command)) is not None:
        return refused
    job = state.jobs[command.name]
    _put_version(
        state, replace(job, deleted=True, version=state.index, update_time_ms=state.time_ms)
    )
    names = list(itertools.islice(_unfinished(state, job), DELETED_RUNS_MAX))
    if command.keep_archived_runs:
        state.removed.add(Removed(job.name, job.uid, state.time_ms))
    else:
        state.removed.drop(job.name)
    deleting.note_schedule(state, job)
    state.pauses.pop(job.name, None)
    state.deadlines.pop(job.name, None)
    for name in names:
        runs.cancel(state, state.runs[name], DELETED)
    deleting.drop_if_gone(state, job.name)
    checks.remember(state, command.request, command.name)
    return Applied()


def cannot_delete(state: State, command: DeleteJob) -> Rejected | None:
    job = state.job(command.name)
    if job is None:
        return checks.no_job(command.name)
    if command.version and command.version != job.version:
        return checks.etag_mismatch(job)
    if not command.cancel_active and (count := active_count(state, job.name, state.time_ms)):
        return Rejected(
            Reason.JOB_HAS_ACTIVE_RUNS,
            f"job {job.name} has {count} unfinished runs",
            {"count": str(count)},
        )
    return None


def active_count(state: State, job: str, now_ms: int) -> int:
    """Counts a job's unfinished runs, without the next run of a fixed delay until it is due."""
    count = len(state.pending.get(job, ())) + len(state.active.get(job, ()))
    return count - chains.is_resting(state, job, now_ms)


def _unfinished(state: State, job: Job) -> Iterator[str]:
    names = deleting.history_step(state, job.name)
    return (name for name in names if not checks.ended(state.runs[name]))


def pause_job(state: State, command: PauseJob) -> Result:
    if (
        known := checks.known_request(state, command.request, state.jobs, command.name)
    ) is not None:
        return known
    job = state.job(command.name)
    if job is None:
        return checks.no_job(command.name)
    if (stale := _stale_plan(state, job, command)) is not None:
        return stale
    job = occurrences.decide_all(state, job, command.decisions)
    # A new note acknowledges an automatic hold, which is then reported like any other.
    is_automatic = holds.pause_of(state, job.name).is_automatic and command.note == job.pause_note
    job = replace(job, paused=True, pause_note=command.note)
    if command.ends_restore and not command.hold:
        state.put_pause(replace(holds.pause_of(state, job.name), hold_index=0))
    holds.set_pause(
        state,
        job.name,
        command.cause,
        hold=command.hold,
        until_ms=command.until_ms,
        is_automatic=is_automatic,
    )
    silence.job_paused(state, job, silent_until_ms=command.until_ms if command.silent else 0)
    job = _begin_version(state, job, command.plan)
    checks.remember(state, command.request, command.name)
    return Applied(job)


def resume_job(state: State, command: ResumeJob) -> Result:
    if (
        known := checks.known_request(state, command.request, state.jobs, command.name)
    ) is not None:
        return known
    job = state.job(command.name)
    if job is None:
        return checks.no_job(command.name)
    if (stale := _stale_plan(state, job, command)) is not None:
        return stale
    pause = state.pauses.get(job.name)
    if command.until_ms and (pause is None or pause.until_ms != command.until_ms):
        return checks.stale(job)
    state.pauses.pop(job.name, None)
    silence.job_resumed(state, job)
    job = occurrences.decide_all(state, job, command.decisions)
    job = _begin_version(state, replace(job, paused=False, pause_note=""), command.plan)
    checks.remember(state, command.request, command.name)
    return Applied(job)


def replan_job(state: State, command: ReplanJob) -> Result:
    """Plans one job's schedule again, as a step of applying a calendar change (see bulk.py)."""
    job = state.job(command.name)
    if job is None:
        return checks.no_job(command.name)
    change = bulk.holding(state, job)
    if change is None or change.id != command.change or change.kind is WideKind.TZDATA:
        return _not_held(job)
    until_ms = bulk.settle_until_ms(change, job)
    named = (command.uid, command.version, command.mark_time_ms, command.calendars)
    if named != (job.uid, job.version, job.mark_time_ms, bulk.calendars_after(state, change, job)):
        return Rejected(
            Reason.STALE_PLAN, f"job {job.name} was changed concurrently", checks.etag(job)
        )
    mark_ms = command.plan.mark_time_ms
    if mark_ms > until_ms or (command.settled and mark_ms != until_ms):
        return Rejected(
            Reason.STALE_PLAN, f"job {job.name} must first be scheduled up to {until_ms} ms"
        )
    job = occurrences.decide_all(state, job, command.decisions)
    holds.note_skipped(state, job, command.decisions)
    if command.settled:
        template = state.interner.template(replace(job.template, calendars=command.calendars))
        job = _begin_version(state, job, command.plan, template=template)
        bulk.count(state, change.id)
    else:
        job = occurrences.planned(job, command.plan, run_count=job.run_count)
        put_job(state, job)
    return Applied(job)


def replan_zones(state: State, command: ReplanZones) -> Result:
    """Switches one job to updated time zone rules (see zones.py). No occurrence is fired."""
    job = state.job(command.name)
    if job is None:
        return checks.no_job(command.name)
    change = bulk.holding(state, job)
    if change is None or change.id != command.change or change.kind is not WideKind.TZDATA:
        return _not_held(job)
    named = (command.uid, command.version, command.mark_time_ms)
    if named != (job.uid, job.version, job.mark_time_ms):
        return checks.stale(job)
    template = job.template
    as_written = tuple(map(zones.bare, template.schedules))
    planned = replace(
        template,
        schedules=command.schedules,
        calendars=bulk.calendars_after(state, change, job),
    )
    if (
        tuple(map(zones.bare, command.schedules)) != as_written
        or command.plan.mark_time_ms != job.mark_time_ms
        or zones.refusal(state, planned) is not None
    ):
        return checks.stale(job)
    job = _begin_version(state, job, command.plan, template=state.interner.template(planned))
    bulk.count(state, change.id)
    return Applied(job)


def _not_held(job: Job) -> Rejected:
    return Rejected(Reason.STALE_PLAN, f"job {job.name} is not waiting for that update")


def trigger_job(state: State, command: TriggerJob) -> Result:
    if (
        known := checks.known_request(state, command.request, state.runs, command.name)
    ) is not None:
        return known
    if (refused := cannot_trigger(state, command)) is not None:
        return refused
    job = state.jobs[command.name]
    name = manual_run_name(job.name, command.request.id)
    if _holds_id(state, name):
        # The request id is forgotten, but its run exists. The service rejects the request if it is
        # not a repeat; see `created_by`.
        return Applied(state.runs[name], repeated=True)
    old = keyed.replaceable(state, command) if command.key else None
    origin, stage = _beginning(state, command)
    if old is not None and command.keep_existing:
        run = keyed.keep(state, old, is_for_now=not origin.is_deferred)
    elif old is not None and keyed.takes_input(state, old):
        run = keyed.replace_run(state, job, old, origin)
    else:
        if name in state.runs:
            retire_run(state, name, is_replaced=created_by(state.runs[name], command))
        if command.key:
            keyed.supersede(state, job.name, command.key)
        run = new_run(job, name, origin, stage)
        put_run(state, run)
        if old is not None:
            keyed.end_replaced(state, old.name)
    if command.key and job.template.overlap is Overlap.PER_KEY:
        keyed.end_earlier(state, job.name, command.key)
    if job.template.finish_within_ms and not (old is not None and command.keep_existing):
        overdue.watch(state, run)
    checks.remember(state, command.request, run.name)
    return Applied(run)


def _beginning(state: State, command: TriggerJob) -> tuple[Origin, RunProgress]:
    """The origin and first stage of a triggered run. Similar runs of one entry share them."""
    now_ms = state.time_ms
    begins = state.beginnings.get(command.payload)
    if begins is None:
        origin = Origin(Cause.TRIGGER, None, now_ms, now_ms, state.index, payload=command.payload)
        begins = state.beginnings[command.payload] = origin, first_stage(origin)
    is_timer = command.delay_ms or command.at_time_ms or command.key or command.is_restored
    is_derived = is_timer or command.version or command.default_args
    if not (is_derived or command.params or command.only or command.trace):
        return begins
    has_digest = is_derived and state.schema >= schemas.TRIGGER_DIGESTS
    origin = replace(
        begins[0],
        due_time_ms=max(now_ms, now_ms + command.delay_ms, command.at_time_ms),
        params=command.params,
        default_args=command.default_args,
        only=command.only,
        trace=command.trace,
        digest=command.request.digest if has_digest else b"",
        key=command.key,
        is_restored=command.is_restored,
        provisional_due_ms=provisional.due_ms(state, command.delay_ms),
    )
    return origin, first_stage(origin) if origin.due_time_ms > now_ms else begins[1]


def _holds_id(state: State, name: str) -> bool:
    """Whether a run keeps its request id from creating another. An extra run gives way instead."""
    run = state.runs.get(name)
    return run is not None and (not run.stage.extra or name in state.families.children)


def created_by(run: Run, command: TriggerJob) -> bool:
    """Whether a trigger is the same request as the one that created the run of its request id."""
    origin = run.origin
    if origin.digest:
        return origin.digest == command.request.digest
    due_ms = max(origin.create_time_ms + command.delay_ms, command.at_time_ms)
    if origin.is_for_now and due_ms == origin.create_time_ms and not origin.set_index:
        due_ms = origin.due_time_ms  # The end of provisional time has moved it.
    asked = command.payload, command.params, command.only, due_ms, command.key
    return asked == (origin.payload, origin.params, origin.only, origin.due_time_ms, origin.key)


def cannot_trigger(state: State, command: TriggerJob) -> Rejected | None:
    if state.job(command.name) is None:
        return checks.no_job(command.name)
    if state.schema >= schemas.FREE_REPEATED_TRIGGERS and _holds_id(
        state, manual_run_name(command.name, command.request.id)
    ):
        return None  # a repeated trigger creates no run, so no limit applies
    job = state.jobs[command.name]
    if (command.version or job.template.params) and command.version != job.version:
        return checks.stale(job)
    if command.is_restored and (used := keyed.cannot_restore(state, command)) is not None:
        return used
    size = len(command.payload or b"") + len(command.params)
    if command.only:
        size += sum(map(len, command.only))
    if command.key and (old := keyed.replaceable(state, command)) is not None:
        freed_bytes = old.origin.input_bytes if keyed.takes_input(state, old) else 0
        added_bytes = 0 if command.keep_existing else size - freed_bytes
        return capacity.refusal(state, shares.PAYLOADS, job.name, added_bytes)
    refused = capacity.refusal(state, shares.PENDING_RUNS, command.name)
    if refused is not None and keyed.frees_a_run(state, job, command.key):
        refused = None
    if refused is None and size:
        return capacity.refusal(state, shares.PAYLOADS, command.name, size)
    return refused


def cancel_deleted(state: State, command: CancelDeleted) -> Result:
    job = state.jobs.get(command.job)
    if job is None or not job.deleted or job.uid != command.uid:
        return checks.no_job(command.job)
    for name in command.names:
        run = state.runs.get(name)
        if run is not None and run.job == job.name and not checks.ended(run):
            runs.cancel(state, run, DELETED)
    if not command.names:
        deleting.drop_if_gone(state, job.name)
    return Applied()


def _stale_plan(
    state: State, job: Job, command: UpdateJob | PauseJob | ResumeJob
) -> Rejected | None:
    """Rejects an edit if the job changed since the leader read it, or awaits a bulk operation."""
    if state.wide_active and (change := bulk.holding(state, job)) is not None:
        message = f"job {job.name} is waiting for the update of {change.kind} {change.subject}"
        return Rejected(Reason.STALE_PLAN, message, checks.etag(job))
    named = (command.uid, command.version, command.mark_time_ms)
    if named == (job.uid, job.version, job.mark_time_ms):
        return None
    return checks.stale(job)


def _begin_version(state: State, job: Job, plan: Plan, **changes: Any) -> Job:
    """Stores a new version of a job, which applies to the times after `plan.mark_time_ms`."""
    job = replace(job, mark_time_ms=max(job.mark_time_ms, plan.mark_time_ms))
    end_version(state, job)
    job = replace(
        replace(job, **changes),
        version=state.index,
        version_mark_time_ms=job.mark_time_ms,
        update_time_ms=state.time_ms,
    )
    job = occurrences.planned(job, plan, run_count=job.run_count)
    job = alerts.replanned(job, now_ms=state.time_ms)
    _put_version(state, job)
    return job


def _put_version(state: State, job: Job) -> None:
    state.edits.append(Edit((job,), state.jobs.get(job.name)))
    put_job(state, job)
    if job.template.fixed_delay_ms or job.name in state.chains:
        chains.renew(state, job.name)
