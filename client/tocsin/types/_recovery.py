"""The results of the calls that follow a restore."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from tocsin.types._public import publish


@dataclass(frozen=True)
class HandledJob:
    """The work of one job that `Client.skip_handled` skips.

    Attributes:
        job: The job's name.
        time_count: The number of scheduled times. Above 1,000, it is a lower bound.
        from_time, to_time: The first and last of them.
        missed_count: How many of them the job's policies have missed or skipped since the restore.
        run_count: The number of waiting runs that are cancelled, without their children.
        runs: The names of the first 1,000.
        shortened_run: A run that also covers later times, and keeps only those.
        remaining_from_time: The first time that it keeps.
        remaining_count: How many it keeps.
        timer_count: How many of the cancelled runs are timers.
        after_run_count: The runs that are created for stopped jobs that run `after` this one.
        left_reason: Why some of its work from before that time still runs, or stays blocked or
            missed. Set only with `with_left`, in an item of its own.
    """

    job: str
    time_count: int = 0
    from_time: datetime | None = None
    to_time: datetime | None = None
    missed_count: int = 0
    run_count: int = 0
    runs: Sequence[str] = ()
    shortened_run: str = ""
    remaining_from_time: datetime | None = None
    remaining_count: int = 0
    timer_count: int = 0
    after_run_count: int = 0
    left_reason: str = ""


publish(__name__)
