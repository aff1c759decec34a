"""Holds back events while their job has a silent pause, or their subscription is paused or full.

A silent pause is one during which a job's new problems are not reported. A problem has an event
that starts it, such as `dead_letter`, and may have one that ends it, such as `recovered`. For each
subscription and problem, only the newest event is kept. If a problem ends while its start event is
held back, neither event is sent, unless the subscription was notified of that problem earlier.
If a job recovers although a scheduled time is still failed, one event names that time.
late_events.py sends the kept events after the pause, or when there is room.
"""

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

    def has_same(self, subscription: Job, event: Event) -> bool:
        """Whether an event of the same kind about the same problem is held back."""
        kept = self._kept.get(_key(subscription.name, subscription.uid, event))
        return kept is not None and kept[0].kind is event.kind

    def passes(
        self,
        subscription: Job,
        event: Event,
        *,
        is_silent: bool,
        is_full: bool,
        is_news: bool,
        has_heard: bool,
    ) -> bool:
        """Returns whether to send an event to a subscription now, and keeps it if it must wait.

        Args:
            is_silent: whether a silent pause applies. It holds back an event that reports the start
                of a problem, but never one that reports the end.
            is_full: whether the event must wait until the subscription has room.
            is_news: whether the subscription's `after_failures` setting allows the event.
            has_heard: whether an earlier event reported the same problem. Used only for an event
                that reports the start of a problem.
        """
        is_end = event.kind in ENDS
        must_wait = subscription.paused or is_full or (is_silent and not is_end)
        if self._state.schema < schemas.WITHHELD_EVENTS or event.kind not in _RELATED:
            return is_news and not must_wait
        if not (is_news or is_end):
            return False
        key = _key(subscription.name, subscription.uid, event)
        failed_from_ms = 0
        if (earlier := self._kept.pop(key, None)) is not None:
            if (report := _report_of_open_times(subscription, event, *earlier)) is not None:
                self._kept[key] = report, earlier[1]
                return False
            has_heard, failed_from_ms = earlier[1].has_heard, earlier[1].failed_from_ms
        elif is_end:
            has_heard = is_news
        if is_end and not has_heard:
            return False
        if must_wait:
            if from_ms := _failed_from_ms(self._state, event):
                failed_from_ms = min(from_ms, failed_from_ms or from_ms)
            recipient = Recipient(subscription.name, subscription.uid, has_heard, failed_from_ms)
            self._kept[key] = event, recipient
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


def _failed_from_ms(state: State, event: Event) -> int:
    """The first scheduled time of a `dead_letter`, or without one, when it failed. Otherwise 0."""
    if event.kind is not EventKind.DEAD_LETTER or state.schema < schemas.REPORTS_OPEN_TIMES:
        return 0
    if event.period is not None:
        return event.period.from_ms
    return event.time_ms if state.schema >= schemas.FAILED_RUNS_IN_EVENTS else 0


def names_open_time(event: Event, recipient: Recipient) -> bool:
    """Whether an event's failed times or runs may include one whose `dead_letter` was held back."""
    return 0 < recipient.failed_from_ms <= max((event.failed_run_time_ms, *event.failed_times_ms))


def _report_of_open_times(
    subscription: Job, event: Event, earlier: Event, recipient: Recipient
) -> Event | None:
    """The event to keep if a recovery would otherwise leave a failed time unreported."""
    notify = subscription.template.notify
    if notify is None or not names_open_time(event, recipient):
        return None
    if EventKind.RECOVERED not in notify.events:
        return earlier
    return None if recipient.has_heard else event


def _key(subscription: str, uid: int, event: Event) -> _Key:
    return subscription, uid, related(event.kind)[0], "" if event.job else event.error_kind
