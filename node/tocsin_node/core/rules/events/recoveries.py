"""Ends a job's failures with `recovered`, once the job has no urgent undone work left.

The event closes a ticket, so the success of other work must not send it. It follows the success or
the request that takes the last such work off the list. Until then the job stays in `State.failing`.
"""

from collections.abc import Callable
from functools import wraps

from tocsin_node.core import schemas
from tocsin_node.core.command import CancelKey, DismissFailures, DismissRuns, ReconcileRuns
from tocsin_node.core.model import Event, EventKind, Run
from tocsin_node.core.result import Result
from tocsin_node.core.rules.events import failed_runs, failed_times, notifications, selection
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.state import State


def is_withheld(state: State, job: str) -> bool:
    """Whether a job is failing, and its undone work keeps it from recovering."""
    if job not in state.failing or state.schema < schemas.RECOVERS_WHEN_DONE:
        return False
    return bool(undone.count(state, job) or failed_runs.earlier_count(state, job))


def succeeded(state: State, run: Run, streak: int) -> None:
    """Follows a failing job's success, which has ended `streak` failed runs in a row."""
    if is_withheld(state, run.job):
        _remember_streak(state, run.job, streak)
    elif not run.origin.only or state.schema >= schemas.RECOVERS_WHEN_DONE:
        _recover(state, notifications.run_event(state, EventKind.RECOVERED, run, streak))


def _remember_streak(state: State, job: str, streak: int) -> None:
    """Keeps the later event for those who want only the ends of streaks as long as this one."""
    for subscription in map(state.subscription, sorted(selection.in_scope(state, job))):
        notify = subscription.template.notify
        if notify is None or EventKind.DEAD_LETTER in notify.events:
            continue
        if 0 < notify.after_failures <= streak:
            notifications.mark_reported(state, job, subscription)


def may_settle[C: CancelKey | DismissFailures | DismissRuns | ReconcileRuns](
    rule: Callable[[State, C], Result],
) -> Callable[[State, C], Result]:
    """Decorates a rule that can take a job's work off the list without a success."""

    @wraps(rule)
    def apply(state: State, command: C) -> Result:
        name = command.name
        was_withheld = is_withheld(state, name)
        result = rule(state, command)
        if was_withheld and name in state.failing and not is_withheld(state, name):
            at = state.index, state.time_ms
            uid, streak = state.jobs[name].uid, state.streaks.get(name, 0)
            event = Event(EventKind.RECOVERED, name, uid, "", *at, streak=streak)
            _recover(state, failed_times.added_to(state, event))
        return result

    return apply


def _recover(state: State, event: Event) -> None:
    del state.failing[event.job]
    notifications.tell(state, event)
    state.reported.pop(event.job, None)
