"""Queues and their limits."""

from dataclasses import dataclass
from datetime import datetime, timedelta

from tocsin.types._enums import (
    PauseCause,
    QueueKind,
)
from tocsin.types._public import publish


@dataclass(frozen=True)
class RateLimit:
    """Limits how fast runs are dispatched.

    Attributes:
        runs: The average number of runs per interval.
        interval: None means 1 second.
        burst: The most runs dispatched at once after an idle period. 0 means 1.
    """

    runs: int
    interval: timedelta | None = None
    burst: int = 0


@dataclass(frozen=True)
class NamespacePause:
    """An admin's or a team's pause of a namespace.

    Attributes:
        note, resume_time, silent: Set by `pause_queue`.
    """

    note: str = ""
    resume_time: datetime | None = None
    silent: bool = False


@dataclass(frozen=True, kw_only=True)
class Queue:
    """The limits and load of a queue or namespace.

    Attributes:
        name: The name of the queue or namespace.
        kind: Which of the two it is.
        max_concurrent_runs: The most runs that can be leased at once. 0 means no limit.
        rate_limit: How fast runs are dispatched. None means no limit.
        etag: The log index of its last change, or 0 if nothing is stored. If not 0, `set_queue`
            fails when the queue has changed.
        paused, pause_note, resume_time, silent: Output only. Set by `pause_queue`.
        paused_by: Output only. PERSON or RESTORE. None if it is not paused.
        earlier_resume_time, earlier_pause_note: Output only. The end and note of the pause that a
            restore replaced, if it had an end.
        admin_pause, team_pause: Output only. The two independent pauses of a namespace. If it has
            both, `resume_time` is the later end, and `pause_note` is the admin's.
        held_run_count: Output only. The number of leased runs.
        waiting_run_count: Output only. The number of runs that are waiting, for any reason.
        deferred_run_count: Output only. How many of those were triggered for a later time.
        worker_count: Output only. The number of connected workers that serve it. 0 for a namespace.
    """

    name: str
    kind: QueueKind = QueueKind.QUEUE
    max_concurrent_runs: int = 0
    rate_limit: RateLimit | None = None
    etag: int = 0
    paused: bool = False
    pause_note: str = ""
    held_run_count: int = 0
    waiting_run_count: int = 0
    deferred_run_count: int = 0
    worker_count: int = 0
    resume_time: datetime | None = None
    silent: bool = False
    paused_by: PauseCause | None = None
    earlier_resume_time: datetime | None = None
    earlier_pause_note: str = ""
    admin_pause: NamespacePause | None = None
    team_pause: NamespacePause | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "kind", QueueKind(self.kind))


publish(__name__)
