"""Divides time into the days or hours of a time zone."""

from collections.abc import Iterator
from datetime import timedelta

from tocsin_node.core.model import SECOND_MS
from tocsin_node.schedule.zone import Zone

PERIODS = ("day", "hour")


def start_ms(period: str, zone: Zone, time_ms: int) -> int:
    """The start of the day or hour that holds an instant."""
    time_s = time_ms // SECOND_MS
    local = zone.local(time_s)
    if period == "hour":
        return (time_s - local.minute * 60 - local.second) * SECOND_MS
    return int(local.replace(hour=0, minute=0, second=0, fold=0).timestamp()) * SECOND_MS


def bounds(period: str, zone: Zone, time_ms: int) -> Iterator[int]:
    """The end of the period that holds an instant, then its start, then each earlier start."""
    time_ms = start_ms(period, zone, time_ms)
    # One and a half periods reach into the next period, also when the clocks change.
    length_ms = timedelta(**{f"{period}s": 1.5}) // timedelta(milliseconds=1)
    yield start_ms(period, zone, time_ms + length_ms)
    while True:
        yield time_ms
        time_ms = start_ms(period, zone, time_ms - 1)
