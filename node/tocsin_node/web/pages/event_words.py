"""The dashboard's words for the events that a subscription sends."""

from collections.abc import Iterable
from typing import NamedTuple

from tocsin.types._event_groups import EVENT_GROUPS

PROBLEMS = "problems"
PROBLEM_EVENTS = tuple(kind.lower() for kind in EVENT_GROUPS[PROBLEMS])


class EventChoice(NamedTuple):
    name: str  # as in a job file
    label: str
    hint: str

    @property
    def is_in_problems(self) -> bool:
        return self.name in PROBLEM_EVENTS


CHOICES = (
    EventChoice(
        PROBLEMS,
        "Problems",
        "A job fails, is blocked or is overdue, and when that ends. Includes a daily reminder.",
    ),
    EventChoice("succeeded", "Success", "A run has succeeded."),
    EventChoice("attempt_failed", "Failed attempt", "An attempt has failed, and another follows."),
    EventChoice("alarm_raised", "Cluster alarm", "The cluster has a new alarm."),
    EventChoice("alarm_cleared", "End of cluster alarm", "The last alarm of a kind has ended."),
    EventChoice("dead_letter", "Failed run", "A run has failed, and gets no more attempts."),
    EventChoice("recovered", "Recovery", "A job's failed work is done or dismissed."),
    EventChoice("blocked", "Blocked", "Jobs have been unable to run for a minute."),
    EventChoice("unblocked", "No longer blocked", "Those jobs can run again."),
    EventChoice("alert_raised", "Overdue success", "A job has gone too long without a success."),
    EventChoice("alert_cleared", "No longer overdue", "That job has succeeded."),
    EventChoice("overdue", "Overdue run", "A run has not finished in time, or was skipped."),
    EventChoice("auto_paused", "Automatic pause", "A job was paused after too many failures."),
)
_LABELS = {choice.name: choice.label for choice in CHOICES}


def label_of(name: str) -> str:
    return _LABELS.get(name) or name.replace("_", " ").capitalize()


def grouped(names: Iterable[str]) -> list[str]:
    """The choices that stand for some events, with `problems` in place of all of its events."""
    chosen = set(names)
    if chosen.issuperset(PROBLEM_EVENTS):
        chosen = chosen.difference(PROBLEM_EVENTS) | {PROBLEMS}
    return [choice.name for choice in CHOICES if choice.name in chosen]


def listed(names: Iterable[str]) -> str:
    return ", ".join(map(label_of, grouped(names))).capitalize()
