"""Writes cron expressions from the sets of values that another scheduler matches."""

import itertools
from collections.abc import Collection, Iterator, Set
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from tocsin._imports.report import Refusal
from tocsin._specs.times import known_zone

SCHEDULES_MAX = 16  # of one job

_LONGEST_MONTH_DAYS = (31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
_WEEKDAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_YEARS_CHECKED = 3  # for clock changes


@dataclass(frozen=True, kw_only=True)
class Pattern:
    """The local times at which every field matches, including both the day and the weekday.

    Attributes:
        last_days: Further days of the month, counted backwards: 1 is the last.
        weekdays: 0 is Sunday.
    """

    seconds: Set[int] = frozenset({0})
    minutes: Set[int]
    hours: Set[int]
    days: Set[int]
    last_days: Set[int] = frozenset()
    months: Set[int]
    weekdays: Set[int]

    def expressions(self) -> list[str]:
        """Cron expressions that together match the same times. Raises Refusal."""
        if not all((self.seconds, self.minutes, self.hours, self.months, self.weekdays)):
            raise Refusal("a field is empty, so it never fires; remove the schedule")
        time = f"{field_text(self.minutes, 0, 59)} {field_text(self.hours, 0, 23)}"
        if self.seconds != {0}:
            time = f"{field_text(self.seconds, 0, 59)} {time}"
        months = field_text(self.months, 1, 12)
        return [f"{time} {day} {months} {weekday}" for day, weekday in self._day_fields()]

    def _day_fields(self) -> list[tuple[str, str]]:
        longest = max(_LONGEST_MONTH_DAYS[month - 1] for month in self.months)
        possible = set(range(1, longest + 1))
        days = possible & set(self.days)
        if not days and not self.last_days:
            raise Refusal("that date does not exist, so it never fires; remove the schedule")
        if days == possible:
            return [("*", _weekday_text(self.weekdays))]
        if len(self.weekdays) == 7:
            plain = [field_text(days, 1, 31)] if days else []
            plain += ["L"] if 1 in self.last_days else []
            before = [f"L-{day - 1}" for day in sorted(self.last_days) if day > 1]
            return [(text, "*") for text in (",".join(plain), *before) if text]
        # Cron matches either day field, so only whole weeks of the month can be combined.
        weeks = {(day + 6) // 7 for day in days}
        whole_weeks = days == {day for day in possible if (day + 6) // 7 in weeks}
        if not whole_weeks or self.last_days not in (set(), set(range(1, 8))):
            raise Refusal(
                "it needs both the day of the month and the weekday to match, which cron can "
                "express only for days 1-7, 8-14, 15-21, 22-28, 29-31 or the last seven; "
                "schedule the days of the month, and check the weekday in the job"
            )
        ordinals = [f"{_WEEKDAYS[day]}#{n}" for day in sorted(self.weekdays) for n in sorted(weeks)]
        ordinals += [f"{day}L" for day in sorted(self.weekdays) if self.last_days]
        return [("*", ",".join(ordinals))]


def _weekday_text(weekdays: Set[int]) -> str:
    if len(weekdays) == 7:
        return "*"
    first, last = min(weekdays), max(weekdays)
    if len(weekdays) == last - first + 1 > 2:
        return f"{_WEEKDAYS[first]}-{_WEEKDAYS[last]}"
    return ",".join(_WEEKDAYS[day] for day in sorted(weekdays))


def field_text(values: Collection[int], low: int, high: int) -> str:
    """A short cron field for a non-empty set of values between `low` and `high`."""
    ordered = sorted(values)
    if len(ordered) == high - low + 1:
        return "*"
    if len(ordered) > 2:
        first, step = ordered[0], ordered[1] - ordered[0]
        if step > 1 and ordered == list(range(first, ordered[-1] + 1, step)):
            whole = first == low and ordered[-1] + step > high
            return f"*/{step}" if whole else f"{first}-{ordered[-1]}/{step}"
    parts: list[str] = []
    for _, pairs in itertools.groupby(enumerate(ordered), lambda pair: pair[1] - pair[0]):
        run = [str(value) for _, value in pairs]
        parts += [f"{run[0]}-{run[-1]}"] if len(run) > 2 else run
    return ",".join(parts)


@lru_cache(maxsize=64)
def clock_gaps(zone: str, year: int) -> frozenset[range]:
    """The minutes of the day that a zone skips, for each change in this year and the next few."""
    return frozenset(_gaps(zone, year))


def _gaps(zone: str, year: int) -> Iterator[range]:
    rules = known_zone(zone)

    def offset(time: datetime) -> timedelta:
        return time.astimezone(rules).utcoffset() or timedelta()

    step = timedelta(minutes=15)
    for number in range(366 * _YEARS_CHECKED):
        time = datetime(year, 1, 1, tzinfo=UTC) + timedelta(days=number)
        before, after = offset(time), offset(time + timedelta(days=1))
        if after > before:
            while offset(time) == before:
                time += step
            first = (time + before).hour * 60 + (time + before).minute
            yield range(first, first + (after - before) // timedelta(minutes=1))
