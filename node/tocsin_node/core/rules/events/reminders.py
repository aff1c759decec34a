"""Sends a subscription to `problems` one `reminder` event a day, while its jobs have problems.

Only the leader can find the problems (service/problems/reminders.py), and it reports them in a
command. The event is created in the log entry that starts the subscription's next day, so a leader
change can neither lose nor repeat it.
"""

from tocsin_node.core.command import ReportProblems
from tocsin_node.core.model import DAY_MS, Event, EventKind, Job, ReminderDay
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules.events import notifications
from tocsin_node.core.store.state import State


def report(state: State, command: ReportProblems) -> Result:
    if not would_apply(state, command, state.time_ms):
        return Applied(repeated=True)
    name = command.subscription
    if not command.jobs:
        del state.reminder_days[name]
        return Applied()
    subscription = state.subscription(name)
    event = _event(state, command)
    # A sender that returns after a week must not deliver seven reminders.
    if day_of(state, subscription) and not notifications.is_undelivered(state, name, event):
        notifications.offer(state, subscription, event)
    state.reminder_days[name] = ReminderDay(name, command.uid, state.time_ms, command.jobs[0])
    return Applied()


def would_apply(state: State, command: ReportProblems, now_ms: int) -> bool:
    """Whether a report ends a subscription's reminders, or starts its first or next day."""
    if not command.jobs:
        return command.subscription in state.reminder_days
    subscription = subscriber(state, command.subscription)
    if subscription is None or subscription.uid != command.uid:
        return False
    day = day_of(state, subscription)
    if day is None:
        return True
    if now_ms < due_ms(day):
        return False
    return notifications.can_take(state, subscription, _event(state, command))


def subscriber(state: State, name: str) -> Job | None:
    """The named subscription, if it exists and gets reminders."""
    job = state.relay.copies.get(name) or state.job(name)
    if job is None or job.template.notify is None:
        return None
    return job if notifications.receives(job.template.notify, EventKind.REMINDER) else None


def day_of(state: State, subscription: Job) -> ReminderDay | None:
    day = state.reminder_days.get(subscription.name)
    return day if day is not None and day.uid == subscription.uid else None


def due_ms(day: ReminderDay) -> int:
    return day.from_ms + DAY_MS


def _event(state: State, command: ReportProblems) -> Event:
    return Event(
        EventKind.REMINDER,
        command.subscription,
        command.uid,
        "",
        state.index,
        state.time_ms,
        error_kind=EventKind.REMINDER.value,
        error_message=command.text,
        problem_jobs=command.jobs,
        problem_job_count=command.job_count,
    )
