"""Describes what a subscription receives, for the CLI and the dashboard."""

import json
from collections.abc import Iterable

from tocsin import _advice
from tocsin._display import params_text
from tocsin._specs.times import shown_duration
from tocsin.types import EventKind, Notify
from tocsin.types._event_groups import EVENT_GROUPS

# A subscription that has exactly the first set of events also receives the second.
_STORED_BY_DEFAULT = {
    EventKind.ALERT_CLEARED,
    EventKind.ALERT_RAISED,
    EventKind.DEAD_LETTER,
    EventKind.RECOVERED,
}
_IMPLIED = (EventKind.OVERDUE, EventKind.AUTO_PAUSED)


def event_names(notify: Notify) -> list[str]:
    implied = _IMPLIED if set(notify.events) == _STORED_BY_DEFAULT else ()
    return [kind.lower() for kind in (*notify.events, *implied)]


def add_blocked_command(name: str, events: Iterable[str], *, is_declared: bool = False) -> str:
    """How to add `blocked` and `unblocked` to the events that a subscription sends."""
    wanted = list(dict.fromkeys([*map(str.lower, events), "blocked", "unblocked"]))
    problems = {kind.lower() for kind in EVENT_GROUPS["problems"]}
    if problems.issubset(wanted):
        wanted = ["problems", *(name for name in wanted if name not in problems)]
    if is_declared:
        return _advice.in_code(f"notify_on={json.dumps(wanted)}")
    return f"tocsin job update {name} --notify-on {' --notify-on '.join(wanted)}"


def option_words(notify: Notify) -> str:
    """The options that shape the messages, or "" if there are none."""
    words = []
    if notify.after_failures:
        words.append(f"once per streak of {notify.after_failures}")
    if notify.summary:
        words.append(f"summary every {shown_duration(notify.summary)}")
    return ", ".join([*words, *content_words(notify)])


def content_words(notify: Notify) -> list[str]:
    words = ["successes only with output"] if notify.only_with_output else []
    if notify.include_output:
        words.append("includes output")
    if notify.include_labels:
        words.append("includes labels")
    return words


def label_words(notify: Notify) -> str:
    """What follows the watched jobs, as in " with owner=pay", or "" if any job is watched."""
    return f" with {params_text(notify.labels)}" if notify.labels else ""


def watches_only_alarms(notify: Notify) -> bool:
    return set(notify.events) <= {EventKind.ALARM_RAISED, EventKind.ALARM_CLEARED}
