"""Rebuilds the run of an entry of undone work, so that it does only what the entry has left.

The run gets its old name and job uid, which make its idempotency key and those of its parts.
"""

from msgspec.structs import replace

from tocsin_node.core import dates, shares
from tocsin_node.core.model import (
    Cause,
    Extra,
    Family,
    Job,
    Origin,
    Run,
    RunState,
    changed,
    new_run,
)
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.by_request import params, requeueing
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.pipelines import dependants
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.store import kept_days, places
from tocsin_node.core.store.runs import put_run, retire_run
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind, split_of


def is_needed(run: Run | None) -> bool:
    """Whether an entry's run is gone, or has lost what a plain retry needs."""
    return run is None or run.state is RunState.SUCCEEDED or run.stage.extra is Extra.AGED_INPUT


def refusal(job: Job, entry: Entry) -> Reason | None:
    """Why an entry's run cannot be rebuilt; None if it can."""
    if entry.is_triggered and not entry.is_missed_follower:
        return Reason.RUN_NOT_FOUND  # Only the run had the input of its trigger.
    if entry.split != split_of(job.template):
        return Reason.PARTS_CHANGED
    if not entry.parts and _needs_names(job, entry):
        return Reason.RUN_ERASED
    if params.required(job.template):
        return Reason.PARAMS_CHANGED
    return None


def _needs_names(job: Job, entry: Entry) -> bool:
    """Whether running all of the job would repeat a part, or could miss one that is undone."""
    fan_out = job.template.fan_out
    # A new listing or today's roster need not have the parts or hosts of that run.
    are_names_fixed = fan_out is None or bool(fan_out.count and not fan_out.is_listed)
    return entry.done_count > 0 or (entry.part_count > 0 and not are_names_fixed)


def can_finish(state: State, job: Job, entry: Entry) -> bool:
    """Whether an unsuccessful run is gone, and its entry can replace it."""
    if not entry.run or entry.kind is Kind.TOLERATED:
        return False
    if entry.settled and not entry.parts:
        return False  # Its run would repeat a time that another run has done.
    return is_needed(state.runs.get(entry.run)) and refusal(job, entry) is None


def has_room(state: State, entry: Entry) -> bool:
    return capacity.refusal(state, shares.PENDING_RUNS, entry.run) is None


def start(state: State, job: Job, entry: Entry) -> None:
    """Stores the pending run of an entry for which `refusal` is None."""
    old = state.runs.get(entry.run)
    if old is None or old.stage.extra:
        replace_gone(state, pending(state, job, entry))
        return
    # The run has succeeded without some parts. Its other children stay on record.
    origin = replace(old.origin, parts=entry.parts)
    reopened = changed(replace(old, origin=origin), family=_family(job, entry))
    requeueing.requeue(state, reopened, current_definition=True)


def replace_gone(state: State, run: Run) -> None:
    """Stores a rebuilt run, in place of any aged one."""
    if run.name in state.runs:
        retire_run(state, run.name, is_replaced=True)
    put_run(state, run)


def pending(state: State, job: Job, entry: Entry) -> Run:
    """The entry's run with the job's current definition, as after a manual retry."""
    run = new_run(job, entry.run, _origin(state, job, entry))
    run = places.restored(state, job, run, entry)
    run = kept_days.with_rule(state, run, entry.day_rule)
    has_met_needs = entry.kind is Kind.TOLERATED
    return changed(
        run,
        hand_retry_count=entry.hand_retry_count + 1,
        due_since_ms=state.time_ms,
        released_to_ms=(run.covers_to_ms or 0) if has_met_needs else 0,
        family=_family(job, entry),
    )


def _origin(state: State, job: Job, entry: Entry) -> Origin:
    origin = Origin(
        entry.cause or Cause.BACKFILL,
        nominal_time_ms=None,
        due_time_ms=state.time_ms,
        create_time_ms=state.time_ms,
        create_index=state.index,
        upstream=entry.upstream,
        upstream_end=entry.upstream_end,
        upstream_dates=_dates(state, entry),
        parts=entry.parts if job.template.is_listed else "",
        key_uid=0 if entry.uid == job.uid else entry.uid,
        work_id=entry.work_id,
        snooze_token=entry.snooze_token,
    )
    period = entry.period
    if period is None or entry.cause is Cause.AFTER:
        return replace(origin, inherited=period)
    return replace(
        origin,
        nominal_time_ms=period.nominal_time_ms,
        covers_from_ms=period.from_ms,
        covers_to_ms=period.to_ms,
        covers_count=period.count,
    )


def _dates(state: State, entry: Entry) -> dates.Dates:
    if entry.upstream_dates:
        if entry.period is None:
            return entry.upstream_dates
        return dates.at(entry.upstream_dates, entry.period.nominal_time_ms)
    return dependants.dates_of(state, entry.upstream, entry.period)


def _family(job: Job, entry: Entry) -> Family | None:
    """A tally in which only the entry's parts are left. None if the run begins from the start."""
    fan_out, names = job.template.fan_out, entry.part_names
    if fan_out is None or not names:
        return None
    if fan_out.count and not fan_out.is_listed:
        labels, left = fan_out.names or map(str, range(fan_out.count)), set(names)
        done = (index for index, label in enumerate(labels) if label not in left)
        family = children.with_successes(_blank(fan_out.count), done)
        if family.succeeded and not entry.success_count:
            return replace(family, succeeded=0, dismissed=family.done)
        return family  # The entry does not say which of the other parts were dismissed.
    return replace(
        _blank(len(names)),
        hosts=() if fan_out.is_listed else names,
        has_list=fan_out.is_listed,
        unnamed=entry.done_count,
        unnamed_dismissed=entry.done_count - entry.success_count,
        had_succeeded=entry.kind is Kind.TOLERATED,
        listed_by=entry.listed_by,
    )


def _blank(count: int) -> Family:
    return Family(count, bytes((count + 7) // 8))
