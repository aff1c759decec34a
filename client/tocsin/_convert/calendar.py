"""Converts a calendar to its message."""

from tocsin._convert.common import to_enum
from tocsin.calendar import (
    Calendar,
    Weekday,
)
from tocsin.v1 import calendar_pb2


def to_calendar(calendar: Calendar) -> calendar_pb2.Calendar:
    """Encodes a calendar with its etag, but without the other fields that the cluster sets."""
    message = calendar_pb2.Calendar(
        name=calendar.name,
        etag=calendar.etag,
        time_zone=calendar.time_zone,
        crons=calendar.crons,
        description=calendar.description,
    )
    for dates in calendar.dates:
        message.dates.add(first=str(dates.first), last=str(dates.last))
    for window in calendar.windows:
        weekdays = [to_enum(calendar_pb2.Weekday, Weekday(day)) for day in window.weekdays]
        message.windows.add(weekdays=weekdays, start=window.start, end=window.end)
    return message
