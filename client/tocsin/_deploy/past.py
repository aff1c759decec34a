"""Recognizes a new job that would run at once, because one of its `at` times has passed."""

from datetime import datetime, timedelta

from tocsin._specs.times import shown_instant
from tocsin.schedule import At
from tocsin.types import Job

LONG_PAST = timedelta(minutes=5)  # A more recent time probably means "now".


def past_times(job: Job, now: datetime) -> list[datetime]:
    return [each.time for each in job.schedules if isinstance(each, At) and each.time <= now]


def long_past_warning(job: Job, now: datetime) -> str:
    """What a person must confirm before the job is created; "" if there is nothing to ask."""
    past = past_times(job, now - LONG_PAST)
    if not past or job.start_paused:
        return ""
    exception = ", unless a calendar excludes that time" if job.exclusions else ""
    return f"{shown_instant(max(past))} has passed, so {job.name} will run now{exception}"
