"""Indexes what the undelivered events of each subscription are about. It is not replicated."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from tocsin_node.core.model import FINAL_STATES, Event, EventKind, Run


def subject_of(event: Event) -> str:
    """The job that an event is about, or its kind of alarm."""
    return event.job or event.error_kind


@dataclass(slots=True)
class Subjects:
    """Counts events by subscription, kind and subject."""

    _counts: dict[tuple[str, EventKind], Counter[str]] = field(default_factory=dict)

    def has(self, subscription: str, event: Event) -> bool:
        """Whether there is an event of the same kind about the same subject."""
        return subject_of(event) in self._counts.get((subscription, event.kind), ())

    def count(self, subscription: str, kind: EventKind) -> int:
        """How many different subjects have an event of this kind."""
        return len(self._counts.get((subscription, kind), ()))

    def add(self, subscription: str, events: Iterable[Event]) -> None:
        for event in events:
            self._counts.setdefault((subscription, event.kind), Counter())[subject_of(event)] += 1

    def remove(self, subscription: str, events: Iterable[Event]) -> None:
        for event in events:
            key, subject = (subscription, event.kind), subject_of(event)
            counts = self._counts[key]
            if left := counts.pop(subject) - 1:
                counts[subject] = left
            elif not counts:
                del self._counts[key]


@dataclass(slots=True)
class Undelivered:
    """The events in the unfinished runs of subscriptions, including those in summaries."""

    subjects: Subjects = field(default_factory=Subjects)
    _by_run: dict[str, tuple[Event, ...]] = field(default_factory=dict)

    def put(self, run: Run) -> None:
        if run.event is None or run.state in FINAL_STATES:
            self.remove(run)
            return
        events = run.event.events or (run.event,)
        known_count = len(self._by_run.get(run.name, ()))  # A summary only grows at its end.
        self.subjects.add(run.job, events[known_count:])
        self._by_run[run.name] = events

    def remove(self, run: Run) -> None:
        self.subjects.remove(run.job, self._by_run.pop(run.name, ()))
