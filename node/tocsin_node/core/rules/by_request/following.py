"""Gives the unfinished runs of an edited job its current definition.

The edit only stores an `Update` (edits.py). The job's runs from before it are then "stale", and
cannot start. The leader names them in batches, the earliest first, and each has one outcome:

    takes the definition    the usual case; it keeps its time, input, keys and used attempts
    keeps its own           its work has begun, and the new definition could repeat that work
    is held as a misfit     it stays pending and listed, until another edit or a person decides
    is cancelled            a calendar now excludes its time

A running attempt continues. Its run stays stale until the attempt ends, and the `Update` stays
until no run is stale. An edit in a paused namespace is a "rollback". The earlier definition may
then be harmful, so no run keeps it, or continues with a list of parts that it made.
"""

from msgspec.structs import replace

from tocsin_node.core import given, schemas, shares
from tocsin_node.core.command import FollowEdit
from tocsin_node.core.jitter import jitter_ms
from tocsin_node.core.model import (
    CONCURRENT,
    SCHEDULED_CAUSES,
    Cause,
    EventKind,
    Job,
    JobSpec,
    Misfit,
    Overlap,
    Run,
    RunState,
    Update,
    changed,
)
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.by_request import params, relisting, updating
from tocsin_node.core.rules.events import notifications
from tocsin_node.core.rules.fan_out import children, listings
from tocsin_node.core.rules.kernel import checks
from tocsin_node.core.rules.policies import start_deadlines
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.store.counters import key_of
from tocsin_node.core.store.runs import put_quietly, put_run, reindex_active
from tocsin_node.core.store.state import State
from tocsin_node.core.store.updates import is_stale
from tocsin_node.core.undone import listing_of


def follow_edit(state: State, command: FollowEdit) -> Result:
    job, update = state.job(command.name), state.updates.get(command.name)
    if job is None:
        return checks.no_job(command.name)
    if update is None or (job.version, update.version) != (command.version, command.update):
        return checks.stale(job)
    updating.cancel_unwanted(state, job, command)
    delays = dict(command.delays)
    for name in command.names:
        run = state.runs.get(name)
        if run is not None and run.job == job.name and is_due_to_follow(state, run):
            run = _moved_again(state, run, delays.get(name, 0))
            _decide(state, job, update, _without_delay(state, run))
            if name in delays and name in state.waiting:
                _delay(state, state.runs[name], delays[name])
    if command.last:
        del state.updates[job.name]
    else:
        state.updates[job.name] = replace(update, reached_ms=command.reached_ms)
    state.changed_jobs[job.name] = state.jobs[job.name]
    return Applied()


def is_due_to_follow(state: State, run: Run) -> bool:
    """Whether a stale run is unfinished, or holds its key."""
    return is_stale(state.updates, run) and (not checks.ended(run) or run.stage.holds_key)


# -- a calendar's delay
#
# The delay belongs to the definition, and not to the run. Each edit therefore removes it, and the
# leader names the delay of the new definition, if that has one.


def is_delayed(state: State, run: Run) -> bool:
    """Whether a run waits for a calendar. Nothing else puts `deadline_from_ms` in the future."""
    return state.time_ms < run.stage.deadline_from_ms == run.ready_time_ms


def is_moved(state: State, run: Run) -> bool:
    """Whether a calendar had moved a run's time when a pause, resume or edit created the run."""
    period = run.origin.period
    if period is None or run.cause not in SCHEDULED_CAUSES or not run.is_unassigned:
        return False
    return run.due_time_ms > max(state.time_ms, period.to_ms + _jitter_ms(run))


def _moved_again(state: State, run: Run, until_ms: int) -> Run:
    """Such a run has its delay in its due time. `until_ms` is the new delay, or 0."""
    if state.schema < schemas.RECOMPUTES_DELAYS or not is_moved(state, run):
        return run
    due_ms = max(until_ms, run.covers_to_ms or 0) + _jitter_ms(run)
    if due_ms == run.due_time_ms or run.name not in state.waiting:
        return run
    run = replace(run, origin=replace(run.origin, due_time_ms=due_ms))
    run = changed(run, ready_time_ms=max(due_ms, state.time_ms), revision=state.index)
    run = changed(run, deadline_from_ms=state.time_ms)  # It could not have started earlier.
    put_run(state, run)
    return run


def _jitter_ms(run: Run) -> int:
    return jitter_ms(run.job, run.template.jitter_ms)


def _delay(state: State, run: Run, until_ms: int) -> None:
    if until_ms <= run.ready_time_ms:
        return
    if state.schema >= schemas.RECOMPUTES_DELAYS:
        run = changed(run, undelayed_ms=run.ready_time_ms)
    put_run(state, changed(run, ready_time_ms=until_ms, deadline_from_ms=until_ms))


def _without_delay(state: State, run: Run) -> Run:
    """The start deadline then counts from now, because the run could not start any earlier."""
    if state.schema < schemas.RECOMPUTES_DELAYS or not is_delayed(state, run):
        return run
    if run.name not in state.waiting:
        return run
    # An earlier schema did not record the ready time that the delay replaced.
    ready_time_ms = max(state.time_ms, run.stage.undelayed_ms or run.due_time_ms)
    run = changed(run, ready_time_ms=ready_time_ms, deadline_from_ms=state.time_ms, undelayed_ms=0)
    put_run(state, run)
    return run


def _decide(state: State, job: Job, update: Update, run: Run) -> None:
    is_rollback = run.version < update.rollback_version
    # A run that a rollback has held must not get its definition back through a later edit.
    may_keep = not (is_rollback or run.stage.misfit)
    if checks.ended(run):
        run = changed(run, judged_version=update.version, next_key=_next_key(state, job, run))
        put_quietly(state, run)
        state.lines.put(run)
    elif run.lease is not None:
        if (key := _next_key(state, job, run)) != run.stage.next_key:
            put_run(state, changed(run, next_key=key, revision=state.index))
    elif run.origin.child is not None:
        _decide_child(state, job, update, run)
    elif _is_exempt(state, job, run) or (may_keep and _has_begun(state, job, run)):
        _keep(state, job, update, run, Misfit.NONE)
    elif misfit := misfit_for(state, job, run):
        _keep(state, job, update, run, misfit)
    elif (is_rollback or run.stage.misfit is Misfit.LIST) and has_other_list(state, job, run):
        _keep(state, job, update, run, Misfit.LIST)
    else:
        _take(state, job, update, run)


def _decide_child(state: State, job: Job, update: Update, run: Run) -> None:
    """A child takes its parent's definition. A misfit's children are held with it."""
    parent = children.awaiting(state, run)
    if parent is not None and is_due_to_follow(state, parent):
        _decide(state, job, update, parent)
        parent = state.runs[parent.name]
    is_rollback = run.version < update.rollback_version
    if parent is not None and parent.stage.misfit:
        parent = None
    spec = job.spec if parent is None else state.spec_of(parent)
    is_bound = _is_bound_by_checkpoint(state, run, spec)
    if is_bound and is_rollback:  # Also if it is held, or a later edit would leave it as it is.
        run = changed(run, checkpoint=b"")
    if parent is not None and run.version < parent.version and (is_rollback or not is_bound):
        reindex_active(state, replace(run, template=parent.template))
        updating.update_child(state, run, parent)
        run = state.runs[run.name]
    if run.version < update.version:
        _keep(state, job, update, run, Misfit.NONE)


# -- which runs cannot follow


def _is_exempt(state: State, job: Job, run: Run) -> bool:
    """Whether a run is about to end, is an earlier team's, or is no longer this job's kind."""
    if run.cancel_requested or offboarding.is_foreign(state, run):
        return True
    if run.is_parent and run.state is RunState.LEASED and children.why_stopped(state, run):
        return True
    return run.event is not None and job.template.notify is None


def _has_begun(state: State, job: Job, run: Run) -> bool:
    """Whether the job's definition could repeat work that a run has done."""
    return _is_bound_by_checkpoint(state, run, job.spec) or _is_split_otherwise(state, job, run)


def could_keep_definition(state: State, run: Run) -> bool:
    """Whether a stale run has begun its work, or is running and can still save a checkpoint."""
    job = state.jobs[run.job]
    if run.version < state.updates[run.job].rollback_version:
        return False
    if run.lease is not None and _has_other_work(state, run, job.spec):
        return True
    if run.origin.child is not None:
        return _is_bound_by_checkpoint(state, run, job.spec)
    return _has_begun(state, job, run)


def would_lose_checkpoint(state: State, edited: Job, run: Run) -> bool:
    """Whether a rollback would drop a run's checkpoint, if its job became `edited`.

    It predicts `_decide`. A running attempt keeps its checkpoint, but the next one would lack it.
    """
    if not _is_bound_by_checkpoint(state, run, edited.spec):
        return False
    if run.origin.child is not None:
        parent = children.awaiting(state, run)
        return parent is None or not _is_exempt(state, edited, parent)
    is_held = _is_split_otherwise(state, edited, run) or input_misfit(state, run, edited.spec)
    return not (is_held or _is_exempt(state, edited, run))


def _is_bound_by_checkpoint(state: State, run: Run, spec: JobSpec) -> bool:
    """Whether a run has a checkpoint that another handler or input may not understand."""
    return bool(run.checkpoint) and _has_other_work(state, run, spec)


def _has_other_work(state: State, run: Run, spec: JobSpec) -> bool:
    old = state.spec_of(run)
    if old.handler == spec.handler == "notify":
        return False  # Its checkpoint only names the recipients that it has reached.
    return (old.handler, old.payload, old.params) != (spec.handler, spec.payload, spec.params)


def _is_split_otherwise(state: State, job: Job, run: Run) -> bool:
    """Whether a run has started, with other parts or hosts than its job has now."""
    if run.stage.family is not None:
        return not children.may_take(state, run, job.template)
    return not run.is_unassigned and not run.is_parent and job.template.fan_out is not None


def has_other_list(state: State, job: Job, run: Run) -> bool:
    """Whether another definition of the listing has named a run's parts, or is naming them now."""
    if run.stage.family is None or run.origin.only or not job.template.is_listed:
        return False
    listing = listings.of_parent(state, run) if run.lacks_list else None
    if listing is not None and listing.lease is not None:
        return listing_of(state.spec_of(listing)) != listing_of(job.spec)
    return relisting.is_outdated(state, job, run, None)


def misfit_for(state: State, job: Job, run: Run) -> Misfit:
    """Why a run that is no child cannot take its job's definition, if it cannot."""
    if _is_split_otherwise(state, job, run):
        return Misfit.PARTS
    if misfit := input_misfit(state, run, job.spec):
        return misfit
    added_bytes = params.current_origin(state, run).input_bytes - run.origin.input_bytes
    is_full = capacity.refusal(state, shares.PAYLOADS, run.name, added_bytes) is not None
    return Misfit.SIZE if is_full else Misfit.NONE


def input_misfit(state: State, run: Run, spec: JobSpec) -> Misfit:
    """Why a definition cannot take what a run's trigger gave, if it cannot."""
    origin, old = run.origin, run.template
    if origin.only and not children.may_take(state, run, spec):
        return Misfit.PARTS
    merged = params.with_input_for(state, run, spec)
    if merged is None:
        is_readable = given.is_readable(origin, state.spec_of(run), spec)
        return Misfit.PARAMS if is_readable else Misfit.PAYLOAD
    if params.dropped(merged, spec) or not params.fits(state, merged, spec):
        return Misfit.PARAMS
    if origin.payload is None or given.BUILT_IN_HANDLERS.isdisjoint((old.handler, spec.handler)):
        return Misfit.NONE
    if old.handler != spec.handler:
        return Misfit.PAYLOAD
    has_old_command = origin.own_env and state.spec_of(run).payload != spec.payload
    is_stuck_with_it = has_old_command and not params.takes_own_env(state, origin, spec)
    return Misfit.PAYLOAD if is_stuck_with_it else Misfit.NONE


def _keep(state: State, job: Job, update: Update, run: Run, misfit: Misfit) -> None:
    if misfit and run.state is RunState.RETRY_WAIT:
        run = changed(run, state=RunState.PENDING)  # It must not hold up the job's other runs.
    key = _next_key(state, job, run)
    run = changed(run, judged_version=update.version, misfit=misfit, next_key=key)
    put_run(state, changed(run, revision=state.index))


def _next_key(state: State, job: Job, run: Run) -> str:
    """The line in which a run must keep a place, because the rest of its line moves there."""
    if not run.template.overlap is job.template.overlap is Overlap.IN_ORDER:
        return ""
    merged = params.with_input_for(state, run, job.spec) or run
    key = key_of(replace(merged, template=job.template))
    return "" if key == state.lines.key_of(run) else key


# -- taking the definition


def _take(state: State, job: Job, update: Update, run: Run) -> None:
    old, new = run.template, job.template
    if _is_bound_by_checkpoint(state, run, job.spec):
        run = changed(run, checkpoint=b"")
    if old.start_deadline_ms != new.start_deadline_ms or run.stage.misfit:
        run = changed(run, deadline_from_ms=max(update.time_ms, run.stage.deadline_from_ms))
    if new.start_deadline_ms is None:
        start_deadlines.close_ranges(state, run)
    if old.needs != new.needs and run.cause in SCHEDULED_CAUSES:
        run = _with_new_needs(state, run)
    if (run.cause is Cause.AFTER and has_lost_source(old, new)) or loses_event(run, new):
        run = replace(run, origin=replace(run.origin, has_lost_source=True))
    if run.stage.family is not None:
        run = _as_parent(state, run, new)
    if run.state is RunState.RETRY_WAIT and _turns(old) != _turns(new):
        run = changed(run, state=RunState.PENDING)  # It must take its turn under the new policy.
    run = changed(run, misfit=Misfit.NONE, next_key="")
    reindex_active(state, replace(run, template=new))
    updating.update(state, run, job)


def _turns(spec: JobSpec) -> object:
    """The policies that allow one run at a time all give it the same turn."""
    return spec.overlap if spec.overlap in CONCURRENT else None, spec.fan_out is None


def _with_new_needs(state: State, run: Run) -> Run:
    """A run waits for its new needs if it has not started, or was waiting for its old ones."""
    run = changed(run, timeout_stop_time_ms=0, timeout_stopped_ms=0)
    has_started = run.attempt_count or run.stage.snoozes or run.state is RunState.LEASED
    if not has_started:  # A worker may have been given the run, and have handed it back.
        run = changed(run, released_to_ms=0)
    elif not run.awaits_needs:
        return changed(run, released_to_ms=run.covers_to_ms or 0)
    ready_time_ms = max(run.ready_time_ms, state.time_ms)
    return changed(run, ready_time_ms=ready_time_ms, deadline_from_ms=state.time_ms)


def has_lost_source(old: JobSpec, new: JobSpec) -> bool:
    """Whether an edit changes `after`, and gives the job nothing new to start it instead."""
    added = {each.job for each in new.after} - {each.job for each in old.after}
    if old.after == new.after or added:
        return False
    return _starts_itself(old) or not _starts_itself(new)


def loses_event(run: Run, new: JobSpec) -> bool:
    """Whether a run delivers a kind of event that its subscription had, and `new` lacks."""
    old, event = run.template.notify, run.event
    if event is None or old is None or new.notify is None or event.kind is EventKind.SUMMARY:
        return False
    was_received = run.origin.has_lost_source or notifications.receives(old, event.kind)
    return was_received and not notifications.receives(new.notify, event.kind)


def _starts_itself(spec: JobSpec) -> bool:
    return bool(spec.schedules or spec.fixed_delay_ms)


def _as_parent(state: State, run: Run, new: JobSpec) -> Run:
    """Keeps a record of what made a run's list, and makes started parents take turns if need be."""
    family = run.stage.family
    assert family is not None, f"{run.name} has not started"
    if family.has_list and not family.listed_by:
        family = replace(family, listed_by=listing_of(state.spec_of(run)))
    is_stricter = new.overlap not in (run.template.overlap, Overlap.ALLOW)
    if is_stricter and run.state is RunState.LEASED and _has_rival(state, run, new):
        family = replace(family, is_passed=True)
    return changed(run, family=family)


def _has_rival(state: State, run: Run, new: JobSpec) -> bool:
    """Whether another run is active. Two `each_host` runs take turns on each host instead."""
    others = (state.runs[name] for name in state.run_indexes[run.job].active if name != run.name)
    return any(not (new.is_each_host and other.template.is_each_host) for other in others)
