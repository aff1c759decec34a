"""Reads exclusion calendar files for `tocsin calendar apply -f`.

This module checks the file's structure. The cluster validates its dates, times and expressions.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from tocsin._input.documents import DocumentError, definitions
from tocsin._input.tree import NO_VALUE, Fault, Node, Tree, join, known_keys, shown
from tocsin._specs.times import iso_clock, iso_date, zone_name
from tocsin._specs.tree import as_list, as_text
from tocsin.calendar import Calendar, CalendarDates, CalendarWindow, Weekday
from tocsin.errors import ConfigError

_WEEK = tuple(day for day in Weekday if day is not Weekday.UNKNOWN)
_SHORT = {day[:3]: day for day in _WEEK}
_KEYS = ("name", "time_zone", "description", "dates", "weekly", "cron")
_KEYS_BY_API_FIELD = {
    "windows": "weekly",
    "crons": "cron",
    "weekdays": "days",
    "start": "from",
    "end": "to",
}
_API_PATH = re.compile(r"\bcalendar\.([\w.\[\]]+?)(?:\.first|\.last)?(?=: )")
_RANGE = re.compile(r" to | - |\.\.|\u2013", re.IGNORECASE)


@dataclass(frozen=True)
class CalendarDocument:
    """One calendar of a file. An iCalendar file has no node."""

    source: str
    calendar: Calendar
    warnings: Sequence[Fault]
    node: Node | None = None
    events: Sequence[tuple[CalendarDates, str]] = ()  # of an iCalendar file, with titles, by date

    def explain(self, message: str) -> str:
        """Replaces the API paths in an error from the cluster with the file's keys and lines."""

        def written(match: re.Match[str]) -> str:
            path = re.sub(r"\w+", lambda key: _KEYS_BY_API_FIELD.get(key[0], key[0]), match[1])
            if self.node is None:
                return path
            path, node = self.node.find(path)
            return f"line {node.line}, {path}"

        return f"{self.source}: {_API_PATH.sub(written, message)}"


def read_calendars(text: str, source: str = "the file") -> list[CalendarDocument]:
    """Reads a calendar from each document or list item.

        name: billing/holidays
        time_zone: Europe/Berlin
        dates: [2026-12-25, 2026-12-31 to 2027-01-01]
        weekly:
          - {days: SAT-SUN}
          - {days: [MON, TUE], from: 22:00, to: 06:00}
        cron: ["* 12 * * *"]

    Raises:
        ConfigError: with everything that is wrong in the first invalid calendar.
    """
    documents = []
    try:
        for parsed in definitions(text):
            tree = parsed.node.tree()
            if not parsed.faults and isinstance(tree, dict):
                calendar = calendar_of(tree, parsed.faults)
                empty = map(parsed.node.locate, _empty_values(tree, ""))
                warnings = [*parsed.warnings, *empty]
                documents.append(CalendarDocument(source, calendar, warnings, parsed.node))
            elif not parsed.faults:
                expected = f"a mapping with the keys {', '.join(_KEYS)}"
                parsed.faults.append(Fault("", f"got {shown(tree)}, expected {expected}"))
            if parsed.faults:
                raise ConfigError(f"{source}: {parsed.errors()}")
    except DocumentError as error:
        raise ConfigError(f"{source}: {error}") from error
    if not documents:
        raise ConfigError(f"{source}: got nothing, expected a calendar")
    return documents


def _empty_values(tree: Tree, path: str) -> Iterator[Fault]:
    if tree in (None, ""):
        yield Fault(path, NO_VALUE)
    elif isinstance(tree, dict | list):
        for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from _empty_values(value, join(path, key))


def calendar_of(tree: Mapping[str, Tree], faults: list[Fault]) -> Calendar:
    """Reads one calendar. The result is invalid if faults were added."""
    tree = known_keys(tree, _KEYS, "", faults)
    name = as_text(tree.get("name"), "name", faults)
    if not name:
        faults.append(Fault("name", "got nothing, expected namespace/calendar"))
    return Calendar(
        name=name,
        time_zone=zone_name(as_text(tree.get("time_zone"), "time_zone", faults)),
        description=as_text(tree.get("description"), "description", faults),
        dates=tuple(
            _dates(item, join("dates", number), faults)
            for number, item in enumerate(as_list(tree.get("dates"), "dates", faults))
        ),
        windows=tuple(
            _window(item, join("weekly", number), faults)
            for number, item in enumerate(as_list(tree.get("weekly"), "weekly", faults))
        ),
        crons=tuple(
            as_text(item, join("cron", number), faults)
            for number, item in enumerate(as_list(tree.get("cron"), "cron", faults))
        ),
    )


def _dates(item: Tree, path: str, faults: list[Fault]) -> CalendarDates:
    return CalendarDates(*map(iso_date, _RANGE.split(as_text(item, path, faults), maxsplit=1)))


def _window(item: Tree, path: str, faults: list[Fault]) -> CalendarWindow:
    if not isinstance(item, dict):
        faults.append(
            Fault(path, f"got {shown(item)}, expected a mapping such as {{days: SAT-SUN}}")
        )
        return CalendarWindow(())
    item = known_keys(item, ("days", "from", "to"), path, faults)
    where = join(path, "days")
    days: list[Weekday] = []
    for number, part in enumerate(as_list(item.get("days"), where, faults)):
        text = as_text(part, join(where, number), faults)
        text = re.sub(
            r" ?(?:-|\u2013|\.\.) ?| (?:TO|THROUGH) ", "-", " ".join(text.upper().split())
        )
        for word in re.split(r",? AND |[ ,;/&+]+", text.strip(",")):
            days += _days(word, where, faults)
    return CalendarWindow(
        days,
        iso_clock(as_text(item.get("from"), join(path, "from"), faults)) or "00:00",
        iso_clock(as_text(item.get("to"), join(path, "to"), faults)) or "24:00",
    )


def _days(text: str, path: str, faults: list[Fault]) -> list[Weekday]:
    """Parses `SAT` or `MON-FRI`. A range may wrap around the end of the week."""
    first, dash, last = (part.strip().upper()[:3] for part in text.partition("-"))
    if first not in _SHORT or (dash and last not in _SHORT):
        faults.append(Fault(path, f"got {shown(text)}, expected days such as SAT or MON-FRI"))
        return []
    begin = _WEEK.index(_SHORT[first])
    length = (_WEEK.index(_SHORT[last]) - begin) % 7 if dash else 0
    return [_WEEK[(begin + number) % 7] for number in range(length + 1)]
