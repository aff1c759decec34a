"""Sends `blocked` and `unblocked` events, and records which were sent to each subscription.

An "incident" is one cause that keeps jobs from running, such as a queue without workers. Only the
leader knows the connected workers, so it finds the incidents (leader/incidents.py) and reports them
in commands. An event is created in the log entry that records it as sent, so a leader change can
neither lose nor repeat it. A report whose event cannot be delivered changes nothing, and the leader
repeats the report later.
"""

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import ReportIncident
from tocsin_node.core.incidents import IncidentStep, OpenIncident
from tocsin_node.core.model import Event, EventKind, Job
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules.events import job_details, notifications
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.state import State

_EVENTS = {IncidentStep.BEGIN: EventKind.BLOCKED, IncidentStep.END: EventKind.UNBLOCKED}


def report(state: State, command: ReportIncident) -> Result:
    if not would_apply(state, command):
        return Applied(repeated=True)
    if command.step is IncidentStep.BEGIN:
        notify = state.subscription(command.subscription).template.notify
        command = replace(command, incident=job_details.labelled(state, notify, command.incident))
    if (delivery := _delivery(state, command)) is not None:
        notifications.offer(state, *delivery)
    name, incident = command.subscription, command.incident
    for namespace, keys in command.parts:
        if keys and command.step in (IncidentStep.BEGIN, IncidentStep.UPDATE):
            state.incidents.put(OpenIncident(namespace, name, command.uid, incident, keys))
        else:
            state.incidents.remove(namespace, name, incident.id)
    return Applied()


def would_apply(state: State, command: ReportIncident) -> bool:
    """Whether a `ReportIncident` command would change the state.

    It would if it does not repeat an earlier report, and any event that it causes can be delivered
    now.
    """
    name, id_ = command.subscription, command.incident.id
    is_open = any(state.incidents.has(namespace, name, id_) for namespace, _ in command.parts)
    if command.step is IncidentStep.FORGET:
        return is_open
    if _subscription(state, command) is None:
        return False
    if command.step is IncidentStep.BEGIN:
        if is_open or _overlaps(state, command):
            return False
    elif not is_open:
        return False
    delivery = _delivery(state, command)
    return delivery is None or notifications.can_take(state, *delivery)


def _overlaps(state: State, command: ReportIncident) -> bool:
    """Whether the subscription already has an open incident that overlaps the reported one.

    Two incidents overlap if they share a key in one namespace. Each key names a condition that
    blocks jobs.
    """
    return any(
        (part.subscription, part.uid) == (command.subscription, command.uid)
        and not set(keys).isdisjoint(part.keys)
        for namespace, keys in command.parts
        for part in state.incidents.within(namespace)
    )


def _subscription(state: State, command: ReportIncident) -> Job | None:
    job = state.relay.copies.get(command.subscription) or state.job(command.subscription)
    return job if job is not None and job.uid == command.uid and job.template.notify else None


def _delivery(state: State, command: ReportIncident) -> tuple[Job, Event] | None:
    """Returns the subscription and the event to send to it for an incident report.

    Returns None if the report causes no event, or the subscription is gone or did not ask for that
    kind of event.
    """
    subscription, kind = _subscription(state, command), _EVENTS.get(command.step)
    notify = None if subscription is None else subscription.template.notify
    if subscription is None or notify is None or kind is None or kind not in notify.events:
        return None
    first = command.incident.jobs[0]
    uid = 0 if (job := state.jobs.get(first)) is None else job.uid
    event = Event(kind, first, uid, "", state.index, state.time_ms, incident=command.incident)
    if kind is EventKind.UNBLOCKED and state.schema >= schemas.UNDONE_WORK:
        count = sum(undone.count(state, name) for name in command.incident.jobs)
        event = replace(event, undone_count=count)
    return subscription, event
