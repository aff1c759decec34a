"""Writes off a period, single runs or parts, and stops whatever would still do that work.

A dismissed part counts as tolerated, so its run can succeed and start the jobs that follow it. A
dismissed run keeps its result. undone_work/dismissals.py takes the work off the list.
"""

import enum
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import DismissFailures, DismissRuns
from tocsin_node.core.model import CHILD_MARK, Disposal, Family, Job, Period, Run, RunState, changed
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules.by_request import recreating, requeueing
from tocsin_node.core.rules.events import failed_runs, recoveries
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.kernel import checks, runs
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.rules.undone_work import (
    dismissals,
    run_entries,
    undone,
    undone_runs,
    written_off,
)
from tocsin_node.core.store import after_results
from tocsin_node.core.store.failed_runs import retried_ms
from tocsin_node.core.store.runs import put_run
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind

REASON = "dismissed"


class Effect(enum.StrEnum):
    DISMISSED = "dismissed"  # nothing was waiting or running
    CANCELLED = "cancelled"  # it was waiting for its first attempt
    INTERRUPTED = "interrupted"  # it was waiting, but an attempt had already run
    STOPPING = "stopping"  # an attempt has yet to end
    SUCCEEDED = "succeeded"  # the run has now succeeded without the part


class Dismissal(NamedTuple):
    run: str
    effect: Effect


@recoveries.may_settle
def dismiss_period(state: State, command: DismissFailures) -> Result:
    """Returns a `Dismissal` for each repair that it has stopped.

    There can be very many, so the leader first dismisses those that it knows by name.
    """
    if (known := checks.known_request(state, command.request, {}, command.name)) is not None:
        return known
    if (job := state.job(command.name)) is None:
        return checks.no_job(command.name)
    period = dismissals.period_of(state, command)
    done = []
    if state.schema >= schemas.FINAL_DISMISSALS:
        for run in list(filter(None, repairs_in(state, job.name, period))):
            if command.keeps_earlier and undone.precedes_offboarding(state, job.name, run.name, 0):
                continue
            if (effect := _dismiss_run(state, job, run.name, must_stop=True)) is not None:
                done.append(Dismissal(run.name, effect))
    dismissals.dismiss(state, job, command)
    to_ms = min(period.to_ms, state.time_ms)
    written_off.record(
        state, job.name, command.request, command.note, from_ms=period.from_ms, to_ms=to_ms
    )
    checks.remember(state, command.request, job.name)
    return Applied(tuple(done) or None)


def repairs_in(state: State, job: str, period: Period) -> Iterator[Run | None]:
    """Yields the unfinished runs that do a period's listed work, and None between other runs."""
    retries = state.failed_runs.retries.get(job)
    names = {entry.run for entry in undone.entries(state, job)}
    if names:
        names.update(state.untriggered.get(job, ()), state.active.get(job, ()))
    names.update(retries.by_run if retries else ())
    for name in sorted(names):
        run = state.runs.get(name)
        is_open = run is not None and not (checks.ended(run) or written_off.has_run(state, run))
        yield run if run and is_open and _repairs_work_of(state, run, period) else None


def _repairs_work_of(state: State, run: Run, period: Period) -> bool:
    if (own := run.origin.period) is not None:
        is_inside = period.from_ms <= own.nominal_time_ms <= period.to_ms
        return is_inside and run_entries.find(state, run) is not None
    if failed_runs.is_retried(state, run):
        return not period.from_ms and retried_ms(run) <= period.to_ms
    entry = run_entries.find(state, run)
    return entry is not None and dismissals.selects_whole(period, entry)


@recoveries.may_settle
def dismiss_runs(state: State, command: DismissRuns) -> Result:
    """Returns a `Dismissal` for each run that still had such work."""
    if (known := checks.known_request(state, command.request, {}, command.name)) is not None:
        return known
    if (job := state.job(command.name)) is None:
        return checks.no_job(command.name)
    # A repair may have begun since the leader chose the runs.
    stops_all = state.schema >= schemas.FINAL_DISMISSALS
    done = []
    for name in (name for name in command.runs if name.startswith(f"{job.name}/")):
        if command.part:
            effect = _dismiss_part(state, job, name, command.part)
        else:
            effect = _dismiss_run(state, job, name, must_stop=stops_all or name in command.stuck)
        if effect is not None:
            done.append(Dismissal(name, effect))
    if done and not command.is_step and state.job(job.name) is not None:
        names = tuple(each.run for each in done)
        written_off.record(
            state, job.name, command.request, command.note, runs=names, part=command.part
        )
    checks.remember(state, command.request, job.name)
    return Applied(tuple(done))


def effect_on(state: State, run: Run | None) -> Effect:
    """What a dismissal would do to a run or a part now."""
    if run is None or checks.ended(run):
        return Effect.DISMISSED
    own = [run]
    if run.state is RunState.LEASED:  # The parts that ended before it started are not its work.
        parts = map(state.runs.__getitem__, state.families.children.get(run.name, ()))
        own += (part for part in parts if not 0 < part.end_index < run.last_token)
    if any(each.lease is not None for each in own):
        return Effect.STOPPING
    has_run = any(each.attempt_count or each.stage.snoozes for each in own)
    return Effect.INTERRUPTED if has_run else Effect.CANCELLED


def _dismiss_run(state: State, job: Job, name: str, *, must_stop: bool) -> Effect | None:
    run, entry = state.runs.get(name), undone.entry_of_run(state, job.name, name)
    if run is not None and must_stop and not checks.ended(run):
        return _stop(state, run, entry)
    if entry is not None:
        dismissals.dismiss_entry(state, job.name, entry)
        if entry.period is not None and state.schema >= schemas.FINAL_DISMISSALS:
            return _stop_other_runs(state, job.name, entry)
    needs_mark = entry is not None and state.schema >= schemas.FINAL_DISMISSALS
    if run is None or not (needs_mark or _is_own_record(run)):
        return None if entry is None else Effect.DISMISSED
    if (period := run.origin.period) is None:
        undone_runs.marked(state, run, Disposal.DISMISS)
    else:
        unrepaired.mark(state, job.name, period.from_ms, period.to_ms, is_dismissed=True)
    return Effect.DISMISSED


def _stop(state: State, run: Run, entry: Entry | None) -> Effect:
    """Dismisses and cancels an unfinished run. `entry` is the one with its name."""
    effect, disposal = effect_on(state, run), Disposal.DISMISS
    if effect is Effect.CANCELLED and state.schema >= schemas.FINAL_DISMISSALS:
        # A job that follows each end has followed the earlier one, unless that was a restart.
        was_restarted = entry is not None and entry.reason == undone_runs.STOPPED
        disposal = Disposal.DISMISS if was_restarted else Disposal.ABANDON
    if entry is not None:
        dismissals.dismiss_entry(state, run.job, entry)
    if (period := run.origin.period) is not None:
        unrepaired.mark(state, run.job, period.from_ms, period.to_ms, is_dismissed=True)
    runs.cancel(state, undone_runs.marked(state, run, disposal), REASON)
    return _reported(state, run.name, effect)


def _reported(state: State, name: str, effect: Effect) -> Effect:
    """Earlier schemas tell only whether a cancelled run or part has ended yet."""
    if state.schema >= schemas.FINAL_DISMISSALS:
        return effect
    run = state.runs.get(name)
    return Effect.DISMISSED if run is None or checks.ended(run) else Effect.STOPPING


def _stop_other_runs(state: State, job: str, entry: Entry) -> Effect:
    """Stops the runs that repair a dismissed entry's times under other names."""
    effect = Effect.DISMISSED
    for name in sorted((*state.untriggered.get(job, ()), *state.active.get(job, ()))):
        run = state.runs.get(name)
        if run is None or checks.ended(run) or (own := run.origin.period) is None:
            continue
        is_same_series = undone.is_of_series(entry, after_results.upstream_job(run))
        if is_same_series and entry.has(own.nominal_time_ms):
            stopped = _stop(state, run, None)
            effect = effect if effect is Effect.STOPPING else stopped
    return effect


def _is_own_record(run: Run) -> bool:
    """A listed run has no entry if it was triggered, or if it failed before the list existed."""
    return run.state is RunState.FAILED or run.stage.disposal is Disposal.KEEP


def _dismiss_part(state: State, job: Job, name: str, part: str) -> Effect | None:
    run, entry = state.runs.get(name), undone.entry_of_run(state, job.name, name)
    is_in_entry = entry is not None and part in entry.part_names
    if run is not None and not checks.ended(run):
        if entry is not None and is_in_entry:
            dismissals.dismiss_part(state, job.name, entry, part)
        return _of_unfinished(state, run, part) or (Effect.DISMISSED if is_in_entry else None)
    if entry is not None and is_in_entry and recreating.is_needed(run):
        return _of_gone(state, job, entry, part)
    if run is None or not (is_in_entry or _is_own_record(run)):
        return None
    if (family := _with_dismissed(state, run, part)) is None:
        return None
    # Only the parts decide, as after the run's eviction. A retry may have ended before it started.
    retried = requeueing.anew(state, run)
    left_count = children.size(family) - family.succeeded - children.dismissed_count(family)
    ended = replace(family, cancelled=left_count - family.failed)
    if children.outcome(state, retried, ended)[0] is RunState.SUCCEEDED:
        return _succeed(state, retried, ended)
    end, reason = children.outcome(state, run, family)
    ending = children.ending(state, run, end)
    put_run(state, changed(run, family=family, reason=reason, ending=ending, revision=state.index))
    if entry is not None:
        dismissals.dismiss_part(state, job.name, entry, part)
    return Effect.DISMISSED


def _of_unfinished(state: State, parent: Run, part: str) -> Effect | None:
    """Marks the part, and cancels its child. The parent then ends by the usual rules."""
    if (family := _with_dismissed(state, parent, part)) is None:
        return None
    # As after a retry, the run counts from now, so that a hang does not lengthen its allowance.
    put_run(state, changed(parent, family=family, due_since_ms=state.time_ms, revision=state.index))
    child = state.runs.get(parent.name + CHILD_MARK + part)
    effect = effect_on(state, child)
    if child is not None and not checks.ended(child):
        runs.cancel(state, child, REASON)
    elif parent.state is RunState.LEASED:
        runs.settle(state, children.with_family(state, state.runs[parent.name], family))
    after = state.runs.get(parent.name)
    if after is not None and after.state is RunState.SUCCEEDED and not family.had_succeeded:
        return Effect.SUCCEEDED
    return _reported(state, parent.name + CHILD_MARK + part, effect)


def _of_gone(state: State, job: Job, entry: Entry, part: str) -> Effect:
    """Rebuilds the run only if it now succeeds, so that its result and its followers change."""
    if recreating.refusal(job, entry) is None and entry.kind is not Kind.TOLERATED:
        run = recreating.pending(state, job, entry)
        assert run.stage.family is not None, f"{entry.run} has parts"
        counter = "failed" if entry.kind is Kind.FAILED else "cancelled"
        ended = replace(
            run.stage.family, created=run.stage.family.count, **{counter: entry.part_count}
        )
        family = _with_dismissed(state, changed(run, family=ended), part)
        if family and children.outcome(state, run, family)[0] is RunState.SUCCEEDED:
            recreating.replace_gone(state, run)
            return _succeed(state, run, family)
    dismissals.dismiss_part(state, job.name, entry, part)
    return Effect.DISMISSED


def _succeed(state: State, retried: Run, family: Family) -> Effect:
    """Ends a parent again, as a retry would that has no child left to run."""
    started = changed(retried, last_token=state.index, released_to_ms=retried.covers_to_ms or 0)
    # The days that the run has spent on the list are no part of its duration.
    family = replace(family, created=family.count, start_time_ms=state.time_ms)
    runs.settle(state, children.with_family(state, started, family))
    return Effect.SUCCEEDED


def _with_dismissed(state: State, parent: Run, part: str) -> Family | None:
    """The parent's tally with a part written off; None if it has no such unfinished part."""
    family = parent.stage.family
    if family is None or part not in children.unfinished_names(parent):
        return None
    names = children.names_of(parent)
    index = names.index(part) if names else int(part)
    is_counted = index < family.created and not children.is_covered(family, index)
    counted = _counted_as(state, parent, family, part) if is_counted else None
    return children.with_dismissed(family, index, part, counted)


def _counted_as(state: State, parent: Run, family: Family, part: str) -> RunState | None:
    """How the tally has counted a child that did not succeed. Its run may have been evicted."""
    child = state.runs.get(parent.name + CHILD_MARK + part)
    if child is not None and not checks.ended(child):
        return None
    if child is not None and child.create_index >= parent.create_index:
        is_failed = child.state is RunState.FAILED
    else:
        is_failed = part in family.failed_names or len(family.failed_names) < family.failed
    if is_failed and family.failed:
        return RunState.FAILED
    return RunState.CANCELLED if family.cancelled else None
