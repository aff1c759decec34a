"""Writes off single runs or parts on the list of undone work, for `job dismiss --run` and `--part`.

A dismissed part counts as tolerated, so its run can succeed and start the jobs that follow it. A
dismissed run keeps its result, and starts nothing. rules/undone_work/ dismisses whole periods.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

from msgspec.structs import replace

from tocsin_node.core.command import DismissRuns
from tocsin_node.core.model import CHILD_MARK, Disposal, Family, Job, Run, RunState, changed
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules.by_request import recreating, requeueing
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.kernel import checks, runs
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.rules.undone_work import dismissals, undone, undone_runs
from tocsin_node.core.store.runs import put_run
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind

REASON = "dismissed"


class Effect(enum.StrEnum):
    DISMISSED = "dismissed"
    STOPPING = "stopping"  # an attempt has yet to end
    SUCCEEDED = "succeeded"  # the run has now succeeded without the part


class Dismissal(NamedTuple):
    run: str
    effect: Effect


def dismiss_runs(state: State, command: DismissRuns) -> Result:
    """Returns a `Dismissal` for each run that still had such work."""
    if (known := checks.known_request(state, command.request, {}, command.name)) is not None:
        return known
    if (job := state.job(command.name)) is None:
        return checks.no_job(command.name)
    done = []
    for name in (name for name in command.runs if name.startswith(f"{job.name}/")):
        if command.part:
            effect = _dismiss_part(state, job, name, command.part)
        else:
            effect = _dismiss_run(state, job, name, is_stuck=name in command.stuck)
        if effect is not None:
            done.append(Dismissal(name, effect))
    checks.remember(state, command.request, job.name)
    return Applied(tuple(done))


def _dismiss_run(state: State, job: Job, name: str, *, is_stuck: bool) -> Effect | None:
    run, entry = state.runs.get(name), undone.entry_of_run(state, job.name, name)
    if entry is not None:
        dismissals.dismiss_entry(state, job.name, entry)
    if run is not None and is_stuck and not checks.ended(run):
        if (period := run.origin.period) is not None:
            unrepaired.mark(state, job.name, period.from_ms, period.to_ms, is_dismissed=True)
        runs.cancel(state, undone_runs.marked(state, run, Disposal.DISMISS), REASON)
        return _stopping_or_dismissed(state, name)
    if run is None or not _is_own_record(run):
        return None if entry is None else Effect.DISMISSED
    if (period := run.origin.period) is None:
        undone_runs.marked(state, run, Disposal.DISMISS)
    else:
        unrepaired.mark(state, job.name, period.from_ms, period.to_ms, is_dismissed=True)
    return Effect.DISMISSED


def _is_own_record(run: Run) -> bool:
    """A listed run has no entry if it was triggered, or if it failed before the list existed."""
    return run.state is RunState.FAILED or run.stage.disposal is Disposal.KEEP


def _stopping_or_dismissed(state: State, name: str) -> Effect:
    run = state.runs.get(name)
    return Effect.DISMISSED if run is None or checks.ended(run) else Effect.STOPPING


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
    if child is not None and not checks.ended(child):
        runs.cancel(state, child, REASON)
    elif parent.state is RunState.LEASED:
        runs.settle(state, children.with_family(state, state.runs[parent.name], family))
    after = state.runs.get(parent.name)
    if after is not None and after.state is RunState.SUCCEEDED and not family.had_succeeded:
        return Effect.SUCCEEDED
    return _stopping_or_dismissed(state, parent.name + CHILD_MARK + part)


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
