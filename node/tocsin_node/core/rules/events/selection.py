"""Decides which subscriptions watch a job.

A subscription's scope is some jobs, a namespace or all namespaces, and its labels narrow that.
Labels can change while a problem lasts. The subscriptions that watched a job when a problem was
reported are therefore recorded as its "witnesses", and they also get the event that ends it.
"""

from tocsin_node.core import schemas
from tocsin_node.core.model import ALL_WATCHERS, Event, EventKind, Job, Notify, namespace_of
from tocsin_node.core.store.state import State

Labels = tuple[tuple[str, str], ...]

_END_OF = {
    EventKind.DEAD_LETTER: EventKind.RECOVERED,
    EventKind.ALERT_RAISED: EventKind.ALERT_CLEARED,
}


def watch_keys(job: str) -> tuple[str, ...]:
    return job, namespace_of(job), ALL_WATCHERS


def in_scope(state: State, job: str) -> list[str]:
    """The subscriptions to a job, its namespace or all namespaces, whatever their labels."""
    return [name for key in watch_keys(job) for name in state.subscriptions.get(key, ())]


def selects(notify: Notify | None, labels: Labels) -> bool:
    """Whether a subscription watches a job in its scope that has these labels."""
    return notify is not None and all(label in labels for label in notify.labels)


def watchers(state: State, job: str, labels: Labels = ()) -> list[str]:
    """The subscriptions that watch a job, or every job of a namespace or of `ALL_WATCHERS`.

    Args:
        labels: Labels that the jobs are assumed to have.
    """
    if (found := state.jobs.get(job)) is not None:
        labels += found.template.labels
    subscriptions = map(state.subscription, in_scope(state, job))
    return [each.name for each in subscriptions if selects(each.template.notify, labels)]


def recipients(state: State, job: str, kind: EventKind) -> list[str]:
    """A job's watchers, and the witnesses of any problem that this kind of event ends."""
    names = watchers(state, job)
    if witnesses := {each for end, each in state.witnesses.get(job, ()) if end is kind}:
        subscriptions = map(state.subscription, in_scope(state, job))
        names += [each.name for each in subscriptions if identity(each) in witnesses]
    return sorted(set(names))


def record(state: State, event: Event) -> None:
    """Adds the witnesses of a problem that an event reports, or drops those of one that it ends."""
    end = _END_OF.get(event.kind, event.kind)
    if state.schema < schemas.ROUTED_EVENTS or end not in _END_OF.values():
        return
    if event.kind is EventKind.DEAD_LETTER:
        names = recipients(state, event.job, end)
    elif event.kind is EventKind.ALERT_RAISED:
        names = watchers(state, event.job)  # An edit can have ended the last alert, with no event.
    else:
        names = []
    rows = [(other, each) for other, each in state.witnesses.pop(event.job, ()) if other is not end]
    rows += [(end, identity(state.subscription(name))) for name in names]
    if rows:
        state.witnesses[event.job] = tuple(sorted(rows))


def identity(subscription: Job) -> str:
    return f"{subscription.name}#{subscription.uid}"
