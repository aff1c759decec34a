"""The public types of `Job.needs`. `tocsin.types` exports them."""

from dataclasses import KW_ONLY, dataclass
from datetime import datetime, timedelta
from typing import Literal

CHOICES = {
    "match": ("time", "day"),
    "only": ("all", "last"),
    "if_skipped": ("wait", "ignore"),
    "on_failure": ("wait", "fail"),
}


@dataclass(frozen=True)
class Need:
    """An upstream job that each scheduled run waits for, matched by scheduled time.

    A run's window is the period since its job's previous nominal time. It needs every upstream time
    in the window to have succeeded or, if there is none, the newest earlier one.

    Attributes:
        job: The upstream job's name. Without a namespace, it is in the same one.
        match: `day` makes the window the run's whole calendar day in its job's time zone, and any
            days since that of the previous nominal time. `offset` must then be whole days.
        only: `last` needs only the newest upstream time.
        offset: Moves the window later, or earlier if negative, by up to 31 days.
        if_skipped: `ignore` does not wait for upstream times that were skipped or missed.
        on_failure: `fail` ends the run when a needed run fails, instead of waiting for its retry.
    """

    job: str
    _: KW_ONLY
    match: Literal["time", "day"] = "time"
    only: Literal["all", "last"] = "all"
    offset: timedelta = timedelta(0)
    if_skipped: Literal["wait", "ignore"] = "wait"
    on_failure: Literal["wait", "fail"] = "wait"

    def __post_init__(self) -> None:
        if not isinstance(self.job, str):
            raise TypeError(f"needs: got {self.job!r}, expected the name of a job")
        if not isinstance(self.offset, timedelta):
            raise TypeError(f"offset: got {self.offset!r}, expected a timedelta")
        for name, allowed in CHOICES.items():
            if (value := getattr(self, name)) not in allowed:
                raise ValueError(f"{name}: got {value!r}, expected {' or '.join(allowed)}")


@dataclass(frozen=True, kw_only=True)
class JobTimes:
    """Some nominal times of a job.

    Attributes:
        job: The job's name.
        from_time, to_time: The earliest and the latest.
        count: How many there are. A preview counts up to 1,000.
    """

    job: str
    from_time: datetime
    to_time: datetime
    count: int
