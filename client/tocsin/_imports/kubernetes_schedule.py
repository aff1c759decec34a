"""Translates a CronJob's schedule, which Kubernetes reads with robfig/cron version 3."""

import functools
import itertools
import re
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal

from tocsin._imports.cron import field_text
from tocsin._imports.report import Refusal
from tocsin._input.tree import shown
from tocsin._specs.times import shown_duration

SCHEDULE_CHARS_MAX = 1_000

_DESCRIPTORS = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_WEEKDAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_FIELDS = ((0, 59, ()), (0, 23, ()), (1, 31, ()), (1, 12, _MONTHS), (0, 6, _WEEKDAYS))
_MONTH_DAYS = (31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
_UNITS = {"ns": 1e-9, "us": 1e-6, "\xb5s": 1e-6, "ms": 1e-3, "h": 3600, "m": 60, "s": 1}
_AMOUNT = rf"([0-9]{{1,10}}(?:\.[0-9]*)?|\.[0-9]+)({'|'.join(_UNITS)})"


def split_zone(schedule: str) -> tuple[str, str]:
    """The zone of a `CRON_TZ=` or `TZ=` prefix, or "", and the rest."""
    if len(schedule) > SCHEDULE_CHARS_MAX:
        raise Refusal(f"longer than {SCHEDULE_CHARS_MAX} characters; shorten it")
    prefixed = re.fullmatch(r"(?:CRON_)?TZ=(\S*) (.*)", schedule, re.DOTALL)
    return (prefixed[1] or "UTC", prefixed[2].strip()) if prefixed else ("", schedule)


def translate(schedule: str) -> dict[str, str]:
    """The schedule keys of a job file, without `tz`. Empty for a date that never comes."""
    if schedule.startswith("@every "):
        return {"every": _interval(schedule.removeprefix("@every "))}
    texts = _DESCRIPTORS.get(schedule, schedule).split()
    if len(texts) != len(_FIELDS):
        raise _invalid("expected five fields, or a name such as @daily")
    fields = [_field(text, *bounds) for text, bounds in zip(texts, _FIELDS, strict=True)]
    (minutes, _), (hours, _), (days, any_day), (months, _), (weekdays, any_weekday) = fields
    possible = min(days) <= max(_MONTH_DAYS[month - 1] for month in months)
    if any_day or any_weekday:
        if not possible:
            return {}
    elif len(days) == 31 or len(weekdays) == 7:  # Either may match, and one always does.
        days, weekdays = set(range(1, 32)), set(range(7))
    elif not possible:
        days = set(range(1, 32))
    written = (
        field_text(values, low, high)
        for values, (low, high, _) in zip(
            (minutes, hours, days, months, weekdays), _FIELDS, strict=True
        )
    )
    return {"cron": " ".join(written), "dst_gap": "skip", "dst_fold": "both"}


@functools.cache
def has_unusual_changes(zone: tzinfo, year: int) -> bool:
    """Whether clocks skip midnight or move by part of an hour, which the library gets wrong."""
    midnights = [datetime(year, 1, 1, tzinfo=zone) + timedelta(days=day) for day in range(732)]
    offsets = [each.utcoffset() or timedelta() for each in midnights]
    return any((b - a) % timedelta(hours=1) for a, b in itertools.pairwise(offsets)) or any(
        each.astimezone(UTC).astimezone(zone).hour for each in midnights
    )


def _field(text: str, low: int, high: int, names: tuple[str, ...]) -> tuple[set[int], bool]:
    """The values of a field, and whether it counts as `*`, as `*/1` does and `*/2` does not."""

    def number(word: str, names: tuple[str, ...] = ()) -> int:
        if word.lower() in names:
            return low + names.index(word.lower())
        if not re.fullmatch(r"\+?[0-9]{1,18}", word):
            raise _invalid(f"{shown(word)} is not a number")
        return int(word)

    values: set[int] = set()
    is_any = False
    for part in filter(None, text.split(",")):
        span, slash, step_text = part.partition("/")
        first, dash, last = span.partition("-")
        step = number(step_text) if slash else 1
        if first in ("*", "?"):
            start, end = low, high
            is_any |= step == 1
        else:
            start = number(first, names)
            end = number(last, names) if dash else high if slash else start
        if not low <= start <= end <= high or step == 0:
            raise _invalid(f"{shown(part)} is not a rising range within {low}-{high}")
        values.update(range(start, end + 1, step))
    if not values:
        raise _invalid(f"{shown(text)} has no values")
    return values, is_any


def _interval(text: str) -> str:
    if not re.fullmatch(f"(?:{_AMOUNT})+", text):
        raise _invalid(f"{shown(text)} is not a duration such as 1h30m")
    amounts = re.findall(_AMOUNT, text)
    seconds = sum(Decimal(amount) * Decimal(str(_UNITS[unit])) for amount, unit in amounts)
    if seconds >= 2**63 // 10**9:
        raise _invalid(f"{shown(text)} is too long")
    return shown_duration(timedelta(seconds=max(1, int(seconds))))


def _invalid(why: str) -> Refusal:
    return Refusal(f"not a usable Kubernetes schedule: {why}; correct it")
