"""The three kinds of problem that a job can have."""

import enum
from typing import NamedTuple

from tocsin.diagnostics import Advice
from tocsin_node.core.model import Job
from tocsin_node.leader.blocked.kinds import Stall


class Kind(enum.StrEnum):
    UNDONE = "undone"  # the job owes work
    BLOCKED = "blocked"  # its work cannot proceed
    OVERDUE = "overdue"  # it has missed `finish_within` or `must_succeed_within`


class Problem(NamedTuple):
    """One thing that is wrong with one job.

    Its kind identifies its alert, so that must be the same on every leader. Its cause may change.

    Attributes:
        subject: The queue, namespace or job to act on.
        is_urgent: Whether it pages.
        run: The run that is overdue.
        stall: What blocks the job, with the runs that wait.
        news_ms: For undone work, the time whose rise notifies a team again.
    """

    job: Job
    kind: Kind
    cause: str
    subject: str = ""
    message: str = ""
    advice: Advice = Advice()
    is_urgent: bool = True
    since_ms: int | None = None
    run: str = ""
    stall: Stall | None = None
    undone_count: int = 0
    news_ms: int = 0


def of_stall(job: Job, stall: Stall, *, is_urgent: bool) -> Problem:
    return Problem(
        job,
        Kind.BLOCKED,
        stall.kind.name,
        stall.subject,
        stall.message,
        stall.fix_for(job.name),
        is_urgent=is_urgent,
        since_ms=stall.since_ms,
        stall=stall,
    )
