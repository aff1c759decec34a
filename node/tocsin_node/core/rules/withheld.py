"""Holds back the events of a silent pause or a paused subscription.

For each subscription and problem, only the newest event is kept. The end of a problem cancels a
start that was held back, unless the subscription had heard of that problem earlier. late_events.py
sends what is left.
"""

from __future__ import annotations

from tocsin_node.core.model import Event, EventKind, Job
from tocsin_node.core.silence import Recipient, Withheld
from tocsin_node.core.store.state import State

# The events that start and end each lasting problem.
_PROBLEMS = (
    (EventKind.DEAD_LETTER, EventKind.RECOVERED),
    (EventKind.ALERT_RAISED, EventKind.ALERT_CLEARED),
    (EventKind.ALARM_RAISED, EventKind.ALARM_CLEARED),
    (EventKind.OVERDUE,),
    (EventKind.AUTO_PAUSED,),
)
_RELATED = {kind: kinds for kinds in _PROBLEMS for kind in kinds}
ENDS = frozenset(kind for kinds in _PROBLEMS for kind in kinds[1:])

_Key = tuple[str, int, EventKind, str]  # subscription, its uid, the start, the kind of an alarm


def related(kind: EventKind) -> tuple[EventKind, ...]:
    """The kinds of event about the same problem, including `kind`."""
    return _RELATED.get(kind, (kind,))


class Backlog:
    """A working copy of what is held back for one job, or for alarms (""). `store` saves it."""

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
        """Whether to send an event now. If not, it is kept for as long as it may be needed.

        Args:
            is_silent: a silent pause holds back the start of a problem. It never delays an end.
            is_news: whether the subscription's `after_failures` lets the event through.
            has_heard: for a start, whether an earlier event reported the same problem.
        """
        is_end = event.kind in ENDS
        must_wait = subscription.paused or (is_silent and not is_end)
        if self._state.schema < 7 or event.kind not in _RELATED:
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
