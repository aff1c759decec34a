"""The words that stand for several kinds of event, wherever a subscription's events are named."""

from collections.abc import Sequence

from tocsin.types._enums import EventKind

EVENT_GROUPS = {
    "problems": (
        EventKind.ALERT_CLEARED,
        EventKind.ALERT_RAISED,
        EventKind.DEAD_LETTER,
        EventKind.RECOVERED,
        EventKind.OVERDUE,
        EventKind.AUTO_PAUSED,
        EventKind.BLOCKED,
        EventKind.UNBLOCKED,
    ),
}
# A subscription cannot name these. Its other settings decide whether it gets them.
IMPLIED_EVENTS = EventKind.SUMMARY, EventKind.REMINDER


def event_kinds(names: Sequence[EventKind | str]) -> tuple[EventKind, ...]:
    """The events of the named groups, and then the other named events. Raises ValueError."""
    words = [str(name).lower() for name in names]
    grouped = dict.fromkeys(kind for word in words for kind in EVENT_GROUPS.get(word, ()))
    single = (EventKind(word.upper()) for word in words if word not in EVENT_GROUPS)
    return (*grouped, *(kind for kind in single if kind not in grouped))
