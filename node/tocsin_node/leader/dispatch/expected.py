"""Predicts the runs that a proposal will create, so that ahead.py can grant them in its entry.

The runs are built from the applied state and are never stored. An entry that is applied in between
can make a prediction wrong, and the state machine then rejects the grant.
"""

from collections.abc import Iterator, Sequence

from tocsin_node.core.batch import Fires, Group, Successes
from tocsin_node.core.command import Command, Complete, TriggerJob
from tocsin_node.core.model import (
    AttemptOutcome,
    Cause,
    Origin,
    Run,
    RunState,
    changed,
    manual_run_name,
    new_run,
    utc_name,
)
from tocsin_node.core.rules.hooks import on_end
from tocsin_node.core.rules.pipelines import dependants
from tocsin_node.core.store.state import State

Commands = Sequence[Command | Group]


def created(state: State, command: Command | Group, now_ms: int) -> list[Run] | None:
    """The due runs that a trigger or a group of fires creates; None if that is not certain."""
    if isinstance(command, TriggerJob):
        return _triggered(state, command, now_ms)
    if isinstance(command, Fires):
        return _fired(state, command, now_ms)
    return []


def _triggered(state: State, trigger: TriggerJob, now_ms: int) -> list[Run] | None:
    job = state.job(trigger.name)
    if job is None or _is_for_later(trigger, now_ms):
        return []
    if trigger.key or trigger.at_time_ms:
        return None  # It may keep or replace another run.
    origin = Origin(
        Cause.TRIGGER,
        nominal_time_ms=None,
        due_time_ms=now_ms,
        create_time_ms=now_ms,
        create_index=state.index + 1,
        payload=trigger.payload,
        params=trigger.params,
        priority=trigger.priority,
    )
    return [new_run(job, manual_run_name(job.name, trigger.request.id), origin)]


def _is_for_later(trigger: TriggerJob, now_ms: int) -> bool:
    return trigger.delay_ms > 0 or trigger.at_time_ms > now_ms


def _fired(state: State, fires: Fires, now_ms: int) -> list[Run] | None:
    if len(fires.decisions) != 1:
        return None  # The overlap policy decides which of the occurrences get a run.
    (decision,) = fires.decisions
    if decision.occurrence_ms is None:
        return []
    origin = Origin(
        Cause.SCHEDULE,
        nominal_time_ms=decision.occurrence_ms,
        due_time_ms=decision.due_time_ms,
        create_time_ms=now_ms,
        create_index=state.index + 1,
    )
    run_id = utc_name(decision.occurrence_ms)
    jobs = filter(None, map(state.job, fires.names))
    return [new_run(job, f"{job.name}/{run_id}", origin) for job in jobs]


def jobs_of(commands: Commands, now_ms: int) -> set[str]:
    """The jobs of which triggers and fires may create a due run."""
    names: set[str] = set()
    for command in commands:
        if isinstance(command, Fires):
            names.update(command.names)
        elif isinstance(command, TriggerJob) and not _is_for_later(command, now_ms):
            names.add(command.name)
    return names


def succeeding(state: State, reports: Commands) -> dict[str, Run]:
    """By name, the leased runs that succeed with these reports and have a follower or a key."""
    found: dict[str, Run] = {}
    if not (state.dependants or state.key_limits):
        return found
    for name, token in _successes(reports):
        if state.leases.get(name) != token:
            continue
        run = state.runs[name]
        is_awaited = run.template.concurrency_key or run.job in state.dependants
        if is_awaited and run.origin.child is None:
            found[name] = run
    return found


def _successes(reports: Commands) -> Iterator[tuple[str, int]]:
    for report in reports:
        if isinstance(report, Successes):
            yield from zip(report.runs, report.tokens, strict=True)
        elif isinstance(report, Complete) and report.outcome is AttemptOutcome.SUCCEEDED:
            yield report.run, report.token


def followers(state: State, run: Run) -> Iterator[Run]:
    """The runs that the success of a leased run creates for the jobs that run `after` it."""
    if run.job in state.dependants and on_end.has_followers(run):
        for follower in dependants.following(state, changed(run, state=RunState.SUCCEEDED)):
            if not dependants.needs_each_day(state, follower):  # A later entry creates those.
                yield follower
