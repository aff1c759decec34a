"""The records of silent pauses, and of the events that a pause holds back."""

from __future__ import annotations

from tocsin_node.core.model import Event, Record


class PauseTimes(Record, frozen=True):
    """What a job keeps after a pause. A queue or namespace has these fields in `ScopeLimits`."""

    job: str
    silent_until_ms: int = 0  # when its last silence ends or ended
    resume_time_ms: int = 0  # when it was last resumed


class Recipient(Record, frozen=True):
    """A subscription that has not been sent an event."""

    name: str
    uid: int
    has_heard: bool  # an earlier event told it of the problem, so it must hear of the end


class Withheld(Record, frozen=True):
    """The newest event about one problem of a job, or one kind of alarm; see rules/withheld.py."""

    event: Event
    recipients: tuple[Recipient, ...]
