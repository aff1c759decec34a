"""Reads the all-day events of an iCalendar file (RFC 5545) as an exclusion calendar."""

import contextlib
import re
from collections.abc import Iterable, Iterator
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Any

import icalendar
from dateutil.rrule import rrulestr

from tocsin._input.tree import Fault, shown
from tocsin._specs.calendar_file import CalendarDocument
from tocsin._specs.errors import SpecError
from tocsin._specs.times import known_zone, zone_name
from tocsin.calendar import Calendar, CalendarDates
from tocsin.errors import ConfigError

YEARS_AHEAD = 10  # for repeating events
DATES_MAX = 1_000  # The cluster's limit for one calendar.
REPEATS_MAX = 200_000  # in one file, including past ones

_DAY = timedelta(days=1)
_TIMING = frozenset({"DTSTART", "DTEND", "DURATION", "RRULE", "RDATE", "EXDATE", "RECURRENCE-ID"})
# Some exporters write these properties without a value. A line that is continued has one.
_EMPTY_RULE = re.compile(r"(?im)^(?:RRULE|EXRULE|RDATE|EXDATE)(?:;[^:\n]*)?:\n(?![ \t])")
# What icalendar and dateutil raise for malformed properties.
_MALFORMED = (ValueError, TypeError, LookupError, AttributeError, OverflowError, OSError)


def read_ics(text: str, source: str, *, name: str, zone: str, today: date) -> CalendarDocument:
    """Reads a calendar, in `zone` or else the file's own. Raises ConfigError."""
    if not text.rstrip().upper().endswith("END:VCALENDAR"):
        raise ConfigError(f"{source}: END:VCALENDAR is missing; export the file again")
    text = "\n".join(line.rstrip() for line in text.replace("\r", "\n").split("\n") if line)
    text = _EMPTY_RULE.sub("", text)
    try:
        # Bytes, because icalendar treats a one-line string as a path.
        roots = icalendar.Calendar.from_ical(text.strip().encode(errors="replace"), multiple=True)
        events = [event for root in roots for event in root.walk("VEVENT")]
        named = zone_name(str(roots[0].get("X-WR-TIMEZONE", "")))
    except RecursionError:
        raise ConfigError(f"{source}: nested too deeply") from None
    except _MALFORMED as error:
        raise ConfigError(f"{source}: invalid iCalendar: {str(error)[:200]}") from error
    reader = _Events(today, zone or named)
    titled: list[tuple[tuple[date, date], str]] = []
    # An event that replaces one repeat must be read before its series.
    for event in sorted(events, key=lambda event: "RECURRENCE-ID" not in event):
        try:
            title = " ".join(str(event.get("SUMMARY", "")).split())[:100] or "(no title)"
            titled += [(span, title) for span in reader.spans(event)]
        except _MALFORMED as error:
            raise ConfigError(f"{source}: {_title(event)}: {error}") from error
    if not titled:
        raise ConfigError(f"{source}: no all-day events found; only those become excluded dates")
    spans, warnings = _merged(span for span, _ in titled), reader.warnings
    if len(spans) > DATES_MAX:
        spans = [span for span in spans if span[1] >= today - _DAY][:DATES_MAX]
        last = spans[-1][1] if spans else today
        limit = f"the limit is {DATES_MAX} date ranges"
        warnings.append(Fault("", f"{limit}, so only {today} to {last} is stored"))
    elif reader.truncated:
        fix = "apply the file again before then"
        warnings.append(Fault("", f"repeating events are stored until {reader.horizon}; {fix}"))
    elif spans[-1][1] < today:
        warnings.append(Fault("", f"the last event was on {spans[-1][1]}; use a newer file"))
    # Holiday feeds name UTC although their dates are local ones.
    if not zone and named.removeprefix("Etc/") in ("", "UTC", "GMT"):
        what = f"{named} as its" if named else "no"
        warnings.append(
            Fault("", f"the file names {what} time zone, so days are in UTC; pass --tz")
        )
    zone = zone or named
    calendar = Calendar(
        name=name, time_zone=zone_name(zone), dates=tuple(CalendarDates(*span) for span in spans)
    )
    stored = [
        (CalendarDates(*span), title)
        for span, title in sorted(titled)
        if spans and spans[0][0] <= span[0] <= spans[-1][1]
    ]
    return CalendarDocument(source, calendar, warnings, events=stored)


class _Events:
    """Expands events to their first and last days."""

    def __init__(self, today: date, zone: str) -> None:
        self._zone: tzinfo = UTC
        with contextlib.suppress(SpecError):  # The cluster reports a zone that it does not know.
            self._zone = known_zone(zone)
        self.horizon = date(today.year + YEARS_AHEAD, 12, 31)
        self.truncated = False
        self.warnings: list[Fault] = []
        self._replaced: dict[str, set[date]] = {}
        self._repeats = 0

    def spans(self, event: Any) -> list[tuple[date, date]]:
        for key, problem in event.errors:
            if not key or key in _TIMING:
                raise ValueError(f"invalid {key or 'line'}: {problem}")
        replaced = self._replaced.setdefault(str(event.get("UID")), set())
        original = event.get("RECURRENCE-ID")
        if "EXRULE" in event or (original and "RANGE" in original.params):
            raise ValueError("EXRULE and RANGE are not supported; list the dates with EXDATE")
        if original:
            replaced.add(self._local_day(original.dt, event))
        if str(event.get("STATUS")).upper() == "CANCELLED":
            self.warnings.append(Fault(_title(event), "skipped, because it is cancelled"))
            return []
        days = _whole_days(event.start, event.end)
        if not days:
            self.warnings.append(Fault(_title(event), "skipped, because it is not all-day"))
            return []
        first = _day(event.start)
        starts = {first}
        if not original:
            for rule in _all(event, "RRULE"):
                starts.update(self._repeated(rule, event))
            starts |= self._dates(event, "RDATE")
            starts -= self._dates(event, "EXDATE") | replaced
        return [(start, start + (days - 1) * _DAY) for start in starts]

    def _dates(self, event: Any, key: str) -> set[date]:
        return {self._local_day(item.dt, event) for line in _all(event, key) for item in line.dts}

    def _local_day(self, value: object, event: Any) -> date:
        """The day of a time in the event's zone, or else in the calendar's."""
        if not isinstance(value, datetime) or value.tzinfo is None:
            return _day(value)
        if zone := getattr(getattr(event.get("DTSTART"), "dt", None), "tzinfo", None):
            return value.astimezone(zone).date()
        # Some exporters write a plain date as its first or last second, in any zone.
        if value.time() in (time(), time(23, 59, 59)):
            return value.date()
        return value.astimezone(self._zone).date()

    def _repeated(self, rule: Any, event: Any) -> Iterator[date]:
        if rule.get("FREQ", [""])[0] not in ("DAILY", "WEEKLY", "MONTHLY", "YEARLY"):
            raise ValueError("RRULE needs a FREQ of DAILY, WEEKLY, MONTHLY or YEARLY")
        if rule.get("INTERVAL", [1])[0] < 1:
            raise ValueError("RRULE needs an INTERVAL of 1 or more")
        # Exporters mix dates and UTC times in UNTIL, which dateutil rejects.
        until = self._local_day(rule.pop("UNTIL", [date.max])[0], event)
        midnight = datetime.combine(_day(event.start), time())
        for repeat in rrulestr(rule.to_ical().decode(), dtstart=midnight):
            self._repeats += 1
            if self._repeats > REPEATS_MAX:
                raise ValueError(f"too many repeats; the limit is {REPEATS_MAX:,} per file")
            if repeat.date() > until:
                return
            if repeat.date() > self.horizon:
                self.truncated = True
                return
            yield repeat.date()


def _whole_days(start: date, end: date) -> int:
    """The length in days, or 0 for part of a day. Some exporters write 00:00 to 00:00 or 23:59."""
    days = (_day(end) - _day(start)).days
    if days < 0:
        raise ValueError("DTEND is before DTSTART")
    if not isinstance(start, datetime) or not isinstance(end, datetime):
        return max(days, 1)
    if start.time() != time():
        return 0
    return days if end.time() == time() else days + 1 if end.time() >= time(23, 59) else 0


def _merged(spans: Iterable[tuple[date, date]]) -> list[tuple[date, date]]:
    merged: list[tuple[date, date]] = []
    for first, last in sorted(spans):
        if merged and first - merged[-1][1] <= _DAY:
            merged[-1] = (merged[-1][0], max(last, merged[-1][1]))
        else:
            merged.append((first, last))
    return merged


def _all(event: Any, key: str) -> list[Any]:
    found = event.get(key, [])
    return found if isinstance(found, list) else [found]


def _day(value: object) -> date:
    if not isinstance(value, date):
        raise ValueError(f"got {shown(value)}, expected a date")
    return value.date() if isinstance(value, datetime) else value


def _title(event: Any) -> str:
    return f"event {shown(str(event.get('SUMMARY', event.get('UID', ''))))}"
