"""Converts between the calendar form and a calendar. The fields are the keys of a calendar file."""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from tocsin._convert.calendar import to_calendar
from tocsin._input.tree import Fault, Tree
from tocsin._specs.calendar_file import calendar_of
from tocsin.v1 import calendar_pb2
from tocsin_node.web.pages.form_fields import Form, Invalid, Problem, cells_of, rows_of

LINES_MAX = 2_000  # in one field; the cluster's own limits are lower

_DAYS = ("", "Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")  # by `calendar_pb2.Weekday`
_FIELDS = {"windows": "weekly", "crons": "cron", "start": "from", "end": "to"}  # by the API's names
_PATH = re.compile(r"(?:calendar\.)?(\w*)(?:\[(\d+)\])?(?:\.(\w+))?")


def form_of(calendar: calendar_pb2.Calendar) -> dict[str, str]:
    form = defaultdict[str, str](str)
    form["name"] = calendar.name
    form["description"] = calendar.description
    form["time_zone"] = calendar.time_zone
    form["dates"] = "\n".join(map(_dates_text, calendar.dates))
    form["cron"] = "\n".join(" ".join(cron.split()) for cron in calendar.crons)
    form |= cells_of("weekly", [_window_cells(each) for each in calendar.windows])
    return form


def text_of(calendar: calendar_pb2.Calendar) -> str:
    """The definition with one rule on each line, to compare two versions."""
    lines = [f"Time zone: {calendar.time_zone}"]
    if calendar.description:
        lines.append(f"Description: {calendar.description}")
    lines += [f"Date: {_dates_text(each)}" for each in calendar.dates]
    for cells in map(_window_cells, calendar.windows):
        lines.append(f"Weekly: {cells['days']}, {cells['from']} to {cells['to']}")
    lines += [f"Cron: {cron}" for cron in calendar.crons]
    return "\n".join(lines)


def _dates_text(dates: calendar_pb2.CalendarDates) -> str:
    return dates.first if dates.last in ("", dates.first) else f"{dates.first} to {dates.last}"


def _window_cells(window: calendar_pb2.CalendarWindow) -> dict[str, str]:
    days = ", ".join(_DAYS[day] for day in sorted(window.weekdays))
    return {"days": days, "from": window.start, "to": window.end}


@dataclass(frozen=True)
class Draft:
    """Reads a form, and places errors at its fields. Empty lines and rows are left out."""

    form: Form

    def read(self) -> calendar_pb2.Calendar:
        """Raises Invalid. The cluster validates the dates, times and expressions."""
        tree: dict[str, Tree] = {
            key: self.form.get(key, "").strip() for key in ("name", "time_zone", "description")
        }
        for key in ("dates", "cron"):
            tree[key] = [text for _, text in self._lines(key)]
        tree["weekly"] = [dict[str, Tree](cells) for _, cells in self._windows()]
        if problems := list(self._missing()):
            raise Invalid(problems)
        faults: list[Fault] = []
        calendar = calendar_of(tree, faults)
        if faults:
            raise Invalid([self.problem(fault.path, fault.message) for fault in faults])
        return to_calendar(calendar)

    def problem(self, path: str, message: str) -> Problem:
        """Places an error about a path of the file or of the API, such as `calendar.dates[2]`."""
        found = _PATH.match(path)
        assert found is not None  # Every part is optional.
        key, number, column = found.groups("")
        key, column = _FIELDS.get(key, key), _FIELDS.get(column, column)
        if not number:
            return Problem(key, message)
        if key == "weekly":
            row, _ = self._windows()[int(number)]
            return Problem(f"{row}.{column if column in ('from', 'to') else 'days'}", message)
        line, _ = self._lines(key)[int(number)]
        return Problem(key, f"line {line}: {message}")

    def _missing(self) -> Iterator[Problem]:
        if not self.form.get("name", "").strip().rpartition("/")[2]:
            yield Problem("name", "enter a name, such as holidays")
        for row, cells in self._windows():
            if not cells.get("days", "").strip():
                yield Problem(f"{row}.days", "enter days, such as Sat, Sun or Mon-Fri")

    def _lines(self, key: str) -> list[tuple[int, str]]:
        lines = self.form.get(key, "").split("\n")
        if len(lines) > LINES_MAX:
            raise Invalid([Problem(key, f"enter at most {LINES_MAX:,} lines")])
        return [(at, text.strip()) for at, text in enumerate(lines, start=1) if text.strip()]

    def _windows(self) -> list[tuple[str, dict[str, str]]]:
        rows = rows_of(self.form, "weekly").items()
        return [(row, cells) for row, cells in rows if "".join(cells.values()).strip()]
