"""The records of silent pauses, and of the events whose delivery a pause delays.

A silent pause also keeps subscriptions from being notified of the paused jobs' problems.
"""

from typing import Annotated

from tocsin_node.core.compat import Since
from tocsin_node.core.model import Event, Record


class PauseTimes(Record, frozen=True):
    """The times of a job's last pause, which are kept after the pause has ended.

    A queue or namespace has the same fields in `ScopeLimits`.
    """

    job: str
    silent_until_ms: int = 0  # the end of the job's current or last silent pause
    resume_time_ms: int = 0  # when the job was last resumed
    # When the last pause that held the job's runs ended; None means `resume_time_ms`.
    hold_end_time_ms: Annotated[int | None, Since(12)] = None

    @property
    def released_ms(self) -> int:
        return self.resume_time_ms if self.hold_end_time_ms is None else self.hold_end_time_ms


class Recipient(Record, frozen=True):
    """A subscription that is still to receive a `Withheld` event."""

    name: str
    uid: int
    # True if the subscription was notified of this problem earlier. It must then also be notified
    # when the problem ends.
    has_heard: bool
    # The earliest nominal time of the `dead_letter` events that were held back; 0 if none had one.
    failed_from_ms: Annotated[int, Since(8)] = 0


class Withheld(Record, frozen=True):
    """An event that is not delivered yet because of a pause; see rules/events/withheld.py.

    Only the newest event is kept for each problem of a job, and for each kind of cluster alarm.
    """

    event: Event
    recipients: tuple[Recipient, ...]
