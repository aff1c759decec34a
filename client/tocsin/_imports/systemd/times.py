"""Parses the calendar events and time spans of systemd.time(7)."""

import itertools
import re
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal

from tocsin._imports.cron import Pattern, clock_gaps
from tocsin._imports.job_files import instant_text
from tocsin._imports.report import Refusal
from tocsin._specs.errors import SpecError
from tocsin._specs.times import known_zone, zone_name

TEXT_CHARS_MAX = 1_000
_FIRST_YEAR, _LAST_YEAR = 1970, 2199

_STEPPED = {
    "second": (0, 59),
    "minute": (0, 59),
    "hour": (0, 23),
    "day": (1, 31),
    "month": (1, 12),
}
_SHORTHANDS = {
    "minutely": "*:*",
    "hourly": "*:00",
    "daily": "00:00",
    "weekly": "Mon",
    "monthly": "*-01",
    "quarterly": "01,04,07,10-01",
    **dict.fromkeys(("yearly", "annually", "anually"), "01-01"),
    **dict.fromkeys(("semiannually", "semi-annually", "biannually", "bi-annually"), "01,07-01"),
}
_DAY_NAMES = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_DAY_NUMBERS = {name: n for n, day in enumerate(_DAY_NAMES) for name in (day, day[:3])}
_LIST = r"[*0-9,./]+"
_EVENT = re.compile(
    r"(?:(?P<weekdays>[A-Za-z][A-Za-z,.-]*)(?: |$))?"
    rf"(?:(?:(?P<year>{_LIST})-)?(?P<month>{_LIST})(?P<mark>[-~])(?P<day>{_LIST})(?: |$))?"
    rf"(?:(?P<hour>{_LIST}):(?P<minute>{_LIST})(?::(?P<second>{_LIST}))?)?"
)
_ITEM = re.compile(r"([0-9]{1,9})(?:\.\.([0-9]{1,9}))?(?:/([0-9]{1,9}))?")
_UNIT_SECONDS = {
    name: Decimal(seconds)
    for names, seconds in {
        "usec us \u00b5s \u03bcs": "0.000001",
        "msec ms": "0.001",
        "seconds second sec s": "1",
        "minutes minute min m": "60",
        "hours hour hr h": "3600",
        "days day d": "86400",
        "weeks week w": "604800",
        "months month M": "2629800",
        "years year y": "31557600",
    }.items()
    for name in names.split()
}
_SPAN_PART = re.compile(r"\s*([0-9]{1,12}(?:\.[0-9]+)?|\.[0-9]+)\s*([^\s0-9.]*)")


@dataclass(frozen=True)
class Event:
    """A calendar event.

    Attributes:
        overflows: For each field with an endless step such as `0/7`, the value that the step
            reaches in the next minute, hour, day, month or year.
    """

    pattern: Pattern
    years: Set[int]
    zone: str
    overflows: Mapping[str, int]

    def difference(self, now: datetime) -> str:
        """How systemd 252 departs from the times that the event names, or empty."""
        gaps = clock_gaps(self.zone, now.year)
        for name, reached in self.overflows.items():
            low = _STEPPED[name][0]
            drops = name != "month" and reached > min(getattr(self.pattern, f"{name}s"))
            in_gap = name == "hour" and any(reached * 60 in gap for gap in gaps)
            if drops or in_gap or (gaps and name in ("hour", "day", "month") and reached > low):
                return (
                    f"Tocsin runs every matching time, but systemd can miss some where the {name} "
                    "step wraps around"
                )
        # Clocks go back within about an hour of the time at which they go forward.
        near = {hour % 24 for gap in gaps for hour in range(gap[0] // 60 - 1, gap[0] // 60 + 1)}
        if self.pattern.last_days and near & set(self.pattern.hours):
            return "if a time happens twice, Tocsin uses the first, but systemd may use the second"
        return ""

    def schedules(self, now: datetime) -> list[dict[str, str]]:
        """The equivalent schedules of a job file. Raises Refusal."""
        zone = known_zone(self.zone)
        this_year = now.astimezone(zone).year
        rules = {} if self.zone == "UTC" else {"dst_gap": "skip", "dst_fold": "first"}
        schedules = []
        for first, last in _ranges(year for year in self.years if year >= this_year):
            bounds = {}
            if first > this_year:
                bounds["start"] = instant_text(datetime(first, 1, 1, tzinfo=zone))
            if last < _LAST_YEAR:
                bounds["end"] = instant_text(datetime(last, 12, 31, 23, 59, 59, tzinfo=zone))
            for cron in self.pattern.expressions():
                schedules.append({"cron": cron, "tz": self.zone, **rules, **bounds})
        if not schedules:
            raise Refusal("all of its times are in the past; remove it")
        return schedules


def _ranges(values: Iterator[int]) -> Iterator[tuple[int, int]]:
    for _, pairs in itertools.groupby(enumerate(sorted(values)), lambda pair: pair[1] - pair[0]):
        run = [value for _, value in pairs]
        yield run[0], run[-1]


def parse_event(text: str, host_zone: str | None) -> Event:
    """Parses the value of OnCalendar. Raises Refusal."""
    if len(text) > TEXT_CHARS_MAX:
        raise Refusal(f"it is too long; the limit is {TEXT_CHARS_MAX} characters")
    text, zone = _split_zone(" ".join(text.split()))
    if re.fullmatch(r"@[0-9]{1,10}", text):
        text, zone = f"{datetime.fromtimestamp(int(text[1:]), UTC):%Y-%m-%d %H:%M:%S}", "UTC"
    match = _EVENT.fullmatch(_SHORTHANDS.get(text.lower(), text))
    if not text or match is None:
        raise _invalid()
    zone = zone or host_zone
    if zone is None:
        raise Refusal("the host's time zone is not known; pass --tz")
    second = re.sub(r"(?<=[0-9])\.0+(?![0-9])", "", match["second"] or "0")
    if re.search(r"[0-9]\.[0-9]", second):
        raise Refusal("Tocsin schedules whole seconds; remove the fraction")
    if re.search(r"(?:^|,)0*([0-9]+)\.\.0*\1(?:,|$)", second):
        raise _invalid()  # systemd accepts a range of one value in every field but this one.
    day = match["day"] or "*"
    backwards = match["mark"] == "~" and day != "*"
    pattern = Pattern(
        seconds=_values(second, 0, 59),
        minutes=_values(match["minute"] or "0", 0, 59),
        hours=_values(match["hour"] or "0", 0, 23),
        days=set() if backwards else _values(day, 1, 31),
        last_days=_values(day, 1, 28, backwards=True) if backwards else set(),
        months=_values(match["month"] or "*", 1, 12),
        weekdays=_weekdays(match["weekdays"] or "mon..sun"),
    )
    years = _values(match["year"] or "*", _FIRST_YEAR, _LAST_YEAR)
    fields = match.groupdict("") | {"second": second, "day": "" if backwards else day}
    return Event(pattern, years, zone, dict(_overflows(fields)))


def _overflows(fields: Mapping[str, str]) -> Iterator[tuple[str, int]]:
    for name, (low, high) in _STEPPED.items():
        items = [item.split("/") for item in fields[name].split(",") if ".." not in item]
        steps = [(int(item[0]), int(item[1])) for item in items if len(item) == 2]
        if steps:
            yield name, low + max((first - high - 1) % step for first, step in steps)


def _split_zone(text: str) -> tuple[str, str | None]:
    rest, _, last = text.rpartition(" ")
    if not rest or not last[0].isalpha():
        return text, None
    try:
        known_zone(last)
    except SpecError as error:
        raise Refusal(f"{error}, or correct the expression") from None
    return rest, zone_name(last)


def _weekdays(text: str) -> set[int]:
    found: set[int] = set()
    for item in text.lower().removesuffix(",").split(","):
        ends = [_DAY_NUMBERS.get(name, -1) for name in re.split(r"\.\.|-", item)]
        if len(ends) > 2 or not 0 <= ends[0] <= ends[-1]:
            raise _invalid()
        found.update((day + 1) % 7 for day in range(ends[0], ends[-1] + 1))
    return found


def _values(text: str, low: int, high: int, *, backwards: bool = False) -> set[int]:
    if text == "*":
        return set(range(low, high + 1))
    found: set[int] = set()
    for item in text.split(","):
        match = _ITEM.fullmatch(item)
        if match is None or int(match[3] or 1) == 0:
            raise _invalid()
        first, step = int(match[1]), int(match[3] or 1)
        last = int(match[2] or first)
        if low == _FIRST_YEAR:
            first, last = _full_year(first), _full_year(last)
        if match[3] and not match[2]:
            values = range(first, low - 1, -step) if backwards else range(first, high + 1, step)
            if len(values) < 2:
                raise _invalid()
        else:
            values = range(first, last + 1, step)
        if not values or not (low <= values[0] <= high and low <= values[-1] <= high):
            raise _invalid()
        found.update(values)
    return found


def _full_year(year: int) -> int:
    return year + 2000 if year < 70 else year + 1900 if year < 100 else year


def _invalid() -> Refusal:
    return Refusal("it is not a valid calendar event; check it with `systemd-analyze calendar`")


def parse_span(text: str) -> timedelta | None:
    """Parses a time span, in which a bare number is seconds. None is infinity. Raises Refusal."""
    if text == "infinity":
        return None
    seconds, position = Decimal(), 0
    while match := _SPAN_PART.match(text[:TEXT_CHARS_MAX], position):
        if (match[2] or "s") not in _UNIT_SECONDS:
            break
        seconds += Decimal(match[1]) * _UNIT_SECONDS[match[2] or "s"]
        position = match.end()
    if not text or position < len(text) or seconds > 100 * _UNIT_SECONDS["y"]:
        raise Refusal("it is not a time span of up to 100 years; write it like 90s or 1h 30min")
    return timedelta(seconds=float(seconds))
