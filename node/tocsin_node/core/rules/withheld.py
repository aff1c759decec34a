"""Holds back events while their job has a silent pause, or their subscription is paused.

A silent pause is one during which a job's new problems are not reported. A problem has an event
that starts it, such as `dead_letter`, and may have one that ends it, such as `recovered`. For each
subscription and problem, only the newest event is kept. If a problem ends while its start event is
held back, neither event is sent, unless the subscription was notified of that problem earlier.
late_events.py sends the kept events after the pause.
"""

from __future__ import annotations

from tocsin_node.core import schemas
from tocsin_node.core.model import Event, EventKind, Job
from tocsin_node.core.silence import Recipient, Withheld
from tocsin_node.core.store.state import State

# For each kind of problem, the event that reports its start, and any event that reports its end.
_PROBLEMS = (
    (EventKind.DEAD_LETTER, EventKind.RECOVERED),
    (EventKind.ALERT_RAISED, EventKind.ALERT_CLEARED),
    (EventKind.ALARM_RAISED, EventKind.ALARM_CLEARED),
    (EventKind.OVERDUE,),
    (EventKind.AUTO_PAUSED,),
)
_RELATED = {kind: kinds for kinds in _PROBLEMS for kind in kinds}
ENDS = frozenset(kind for kinds in _PROBLEMS for kind in kinds[1:])

# Identifies a held-back event by the subscription's name and uid, the kind of event that starts the
# problem, and the kind of alarm ("" for an event about a job).
_Key = tuple[str, int, EventKind, str]


def related(kind: EventKind) -> tuple[EventKind, ...]:
    """The kinds of event about the same problem, including `kind`."""
    return _RELATED.get(kind, (kind,))


class Backlog:
    """A working copy of the held-back events of one job. Call `store` to save changes.

    Events about cluster alarms are kept under the job name "".
    """

    def __init__(self, state: State, job: str) -> None:
        self._state, self._job = state, job
        self._kept: dict[_Key, tuple[Event, Recipient]] = {
            _key(each.name, each.uid, record.event): (record.event, each)
            for record in state.withheld.get(job, ())
            for each in record.recipients
        }

    def passes(
        self, subscription: Job, event: Event, *, is_silent: bool, is_news: bool, has_heard: bool
    ) -> bool:
        """Returns whether to send an event to a subscription now, and keeps it if it must wait.

        Args:
            is_silent: whether a silent pause applies. It holds back an event that reports the start
                of a problem, but never one that reports the end.
            is_news: whether the subscription's `after_failures` setting allows the event.
            has_heard: whether an earlier event reported the same problem. Used only for an event
                that reports the start of a problem.
        """
        is_end = event.kind in ENDS
        must_wait = subscription.paused or (is_silent and not is_end)
        if self._state.schema < schemas.WITHHELD_EVENTS or event.kind not in _RELATED:
            return is_news and not must_wait
        if not (is_news or is_end):
            return False
        key = _key(subscription.name, subscription.uid, event)
        if (earlier := self._kept.pop(key, None)) is not None:
            has_heard = earlier[1].has_heard
        elif is_end:
            has_heard = is_news
        if is_end and not has_heard:
            return False
        if must_wait:
            self._kept[key] = event, Recipient(subscription.name, subscription.uid, has_heard)
        return not must_wait

    def items(self) -> list[tuple[Event, Recipient]]:
        """The events with their recipients, oldest first."""
        return sorted(self._kept.values(), key=lambda item: item[0].index)

    def remove(self, event: Event, recipient: Recipient) -> None:
        del self._kept[_key(recipient.name, recipient.uid, event)]

    def store(self) -> None:
        grouped: dict[Event, list[Recipient]] = {}
        for event, recipient in self._kept.values():
            grouped.setdefault(event, []).append(recipient)
        if records := tuple(Withheld(event, tuple(each)) for event, each in grouped.items()):
            self._state.withheld[self._job] = records
        else:
            self._state.withheld.pop(self._job, None)


def _key(subscription: str, uid: int, event: Event) -> _Key:
    return subscription, uid, related(event.kind)[0], "" if event.job else event.error_kind
