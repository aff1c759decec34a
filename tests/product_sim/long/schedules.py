"""The times of a cron expression and the times that a run needs, by the manual's rules."""

import functools
from bisect import bisect_left, bisect_right
from datetime import UTC, date, datetime, time, timedelta
from zoneinfo import ZoneInfo

ZONE = "Europe/Berlin"
MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
_DAYS = [date(2026, 1, 1) + timedelta(days=n) for n in range(3 * 366)]


def instant(time_ms):
    return datetime.fromtimestamp(time_ms / 1_000, UTC)


def ms(moment):
    return round(moment.timestamp() * 1_000)


def text(time_ms):
    return f"{instant(time_ms):%Y-%m-%d %H:%M}"


def between(times, after_ms, until_ms):
    return times[bisect_right(times, after_ms) : bisect_right(times, until_ms)]


def times_of(job):
    return _times(job.schedules[0].expr) if job.schedules else ()


def needed(job, time_ms, need, upstream_times):
    """pipelines.md: every upstream time in the window or, with none, the newest earlier one."""
    own = times_of(job)
    ends = own[bisect_left(own, time_ms) - 1], time_ms
    if need.match == "day":
        days = (instant(end).astimezone(ZoneInfo(ZONE)).date() for end in ends)
        ends = [_local_ms(day + timedelta(days=1) + need.offset) - 1 for day in days]
    window = between(upstream_times, *ends)
    return window if window and need.only != "last" else between(upstream_times, 0, ends[1])[-1:]


@functools.cache
def _times(expression):
    """Each field is `*` or a list of numbers, and the minute is one number."""
    minute, hours, *fields = expression.split()
    found = []
    for day in _DAYS:
        values = zip(fields, (day.day, day.month, day.isoweekday()), strict=True)
        if not all(field == "*" or str(value) in field.split(",") for field, value in values):
            continue
        if hours == "*":
            end_ms = _local_ms(day + timedelta(days=1))
            found += range(_local_ms(day, 0, int(minute)), end_ms, HOUR_MS)
        else:
            found += (_local_ms(day, int(hour), int(minute)) for hour in hours.split(","))
    return tuple(found)


def _local_ms(day, hour=0, minute=0):
    return ms(datetime.combine(day, time(hour, minute), ZoneInfo(ZONE)))
