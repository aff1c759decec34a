"""Sends events that were held back by a pause, or for lack of room (withheld.py).

An event that reports a problem is sent only if the problem still exists. If the subscription has
too many waiting runs, the event stays held back, so a large backlog is delayed and never dropped.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from tocsin_node.core.command import SendWithheld
from tocsin_node.core.model import ALARM_WATCHERS, Event, EventKind, Job, LastRun, Run, RunState
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules.events import failed_times, notifications, overdue, selection, withheld
from tocsin_node.core.rules.pauses import holds, silence
from tocsin_node.core.silence import Recipient
from tocsin_node.core.store.state import State


def send(state: State, command: SendWithheld) -> Result:
    backlog, is_changed = withheld.Backlog(state, command.job), False
    for event, recipient in backlog.items():
        subscription = _subscription(state, event, recipient)
        if not _is_ready(state, event, recipient, state.time_ms):
            continue
        backlog.remove(event, recipient)
        is_changed = True
        if subscription is not None and (current := _current(state, event, recipient)):
            notifications.send(state, subscription, current)
    backlog.store()
    return Applied(repeated=not is_changed)


def ready_count(state: State, job: str, now_ms: int) -> int:
    """How many of a job's held-back events are ready at `now_ms` to be sent or discarded."""
    return sum(
        _is_ready(state, record.event, each, now_ms)
        for record in state.withheld.get(job, ())
        for each in record.recipients
    )


def _subscription(state: State, event: Event, recipient: Recipient) -> Job | None:
    """Returns the subscription for which an event was held back.

    Returns None if the subscription was deleted, or no longer watches what the event is about.
    Labels are not compared again: a new owner was never given the event, so nobody would get it.
    """
    keys = selection.watch_keys(event.job) if event.job else (ALARM_WATCHERS,)
    if not any(recipient.name in state.subscriptions.get(key, ()) for key in keys):
        return None
    found = state.subscription(recipient.name)
    return found if found.uid == recipient.uid else None


def _is_ready(state: State, event: Event, recipient: Recipient, now_ms: int) -> bool:
    if (subscription := _subscription(state, event, recipient)) is None:
        return True
    if not notifications.can_take(state, subscription, event):
        return False
    if state.moves.halts(subscription.name):
        return False
    job = state.job(event.job)
    return job is None or _is_end(event, recipient) or not silence.excuses_delay(state, job, now_ms)


def _is_end(event: Event, recipient: Recipient) -> bool:
    """Whether an event ends a problem that its recipient knows of."""
    return event.kind in withheld.ENDS and recipient.has_heard


def _current(state: State, event: Event, recipient: Recipient) -> Event | None:
    """Returns an up-to-date version of a held-back event; None if its problem is over."""
    if _is_end(event, recipient):
        return event
    if event.kind is EventKind.ALARM_RAISED:
        alarm = state.alarms.get(event.error_kind)
        return None if alarm is None else replace(event, error_message=alarm.text)
    if (job := state.job(event.job)) is None:
        return None
    if event.kind is EventKind.OVERDUE:
        return next(_overdue(state, job, event), None)
    if event.kind is EventKind.RECOVERED or (
        recipient.failed_from_ms and job.name not in state.failing
    ):
        event = failed_times.added_to(state, replace(event, failed_times_ms=()))
        return event if withheld.names_open_time(event, recipient) else None
    remains = {
        EventKind.DEAD_LETTER: job.name in state.failing,
        EventKind.ALERT_RAISED: job.name in state.alerts.raised,
        EventKind.AUTO_PAUSED: _is_auto_paused(state, job, event),
    }
    return event if remains[event.kind] else None


def _is_auto_paused(state: State, job: Job, event: Event) -> bool:
    pause = holds.pause_of(state, job.name)
    if pause.cause is None and not pause.is_automatic:  # The pause is from before schema 8.
        return job.paused and job.pause_note == event.error_message
    return pause.is_automatic


def _overdue(state: State, job: Job, event: Event) -> Iterator[Event]:
    """Yields the events that could be sent now in place of a held-back `overdue` event.

    The first is a new event for the job's oldest unfinished run that is overdue, if there is one.
    The next is `event` itself, if it is about a skipped occurrence and the job has not succeeded
    since.
    """
    if (run := overdue.oldest_late(state, job)) is not None:
        yield overdue.event_of(state, job, run)
    if not event.run:
        runs: list[Run | LastRun] = [
            *state.ordinary_runs(job.name),
            *state.last_runs.get(job.name, ()),
        ]
        skipped_ms = event.time_ms - job.template.finish_within_ms
        ends = (run.end_time_ms or 0 for run in runs if run.state is RunState.SUCCEEDED)
        if max(ends, default=0) < skipped_ms:
            yield event
