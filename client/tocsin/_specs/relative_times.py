"""Times that depend on when a command runs: `now`, `+2h`, `09:00` and `tomorrow 09:00`."""

import re
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta

from tocsin._specs.errors import SpecError
from tocsin._specs.times import (
    in_zone,
    iso_clock,
    known_zone,
    parse_duration,
    parse_instant,
    split_zone,
)

_DAYS_AHEAD = {"today": 0, "tomorrow": 1}


@dataclass(frozen=True)
class RelativeTime:
    """A delay, or a time of day. Without `days_ahead`, that is its next occurrence."""

    when: timedelta | time
    days_ahead: int | None = None

    def resolve(self, zone: str | None, now: datetime, *, backwards: bool = False) -> datetime:
        """The instant in UTC. A time of day is in its own zone, else `zone`, else the machine's.

        With `backwards`, a time of day without a day means its last occurrence.
        """
        local = known_zone(zone) if zone else None
        if isinstance(self.when, timedelta):
            return (now + self.when).replace(microsecond=0)
        local = self.when.tzinfo or local
        day = now.astimezone(local).date() + timedelta(days=self.days_ahead or 0)
        found = datetime.combine(day, self.when, local).astimezone(UTC)
        if self.days_ahead is None and (found > now if backwards else found <= now):
            day += timedelta(days=-1 if backwards else 1)
            return datetime.combine(day, self.when, local).astimezone(UTC)
        return found


def parse_time(text: str) -> datetime | RelativeTime:
    """Parses an instant or a relative time, for `resolve_time`."""
    if text.strip().lower() == "now":
        return RelativeTime(timedelta())
    if delay := re.fullmatch(r"(?i)(?:(?:now *)?\+|in )(.*)", text.strip()):
        return RelativeTime(parse_duration(delay[1]))
    if re.fullmatch(r"(?:[0-9]+[smhd])+", text.strip()):
        raise SpecError(f"{text!r} is not a time: for that long from now, write +{text.strip()}")
    rest, zone = split_zone(text)
    day, _, after_day = rest.lower().partition(" ")
    clock = iso_clock(after_day.removeprefix("at ") if day in _DAYS_AHEAD else rest)
    if day not in _DAYS_AHEAD and not re.match(r"\d\d:", clock):
        return parse_instant(text)
    try:
        found = time.fromisoformat(clock)
    except ValueError:
        raise SpecError(
            f"{text!r} is not a time: write it like 09:00, tomorrow 09:00 or 2026-11-29T07:00:00Z"
        ) from None
    days_ahead = _DAYS_AHEAD.get(day)
    if days_ahead is not None and clock.startswith("24"):
        days_ahead += 1  # `fromisoformat` reads the day's end as 00:00.
    return RelativeTime(found.replace(tzinfo=found.tzinfo or zone), days_ahead)


def parse_past_time(text: str, option: str) -> datetime:
    """Reads an instant, the last such time of day, or a duration as in `-20m` and `20m ago`."""
    if back := re.fullmatch(r"(?i)(?:now *)?- *(.*)", text.strip()):
        return resolve_time(RelativeTime(-parse_duration(back[1])), None, option=option)
    if found := re.fullmatch(r"((?:[0-9]+[smhd])+)( ago)?", text.strip()):
        if not found[2]:
            raise SpecError(f"{text!r} is not a time: write '{found[1]} ago' or -{found[1]}")
        return resolve_time(RelativeTime(-parse_duration(found[1])), None, option=option)
    return resolve_time(parse_time(text), None, option=option, backwards=True)


def resolve_time(
    value: datetime | RelativeTime, zone: str | None, *, option: str, backwards: bool = False
) -> datetime:
    """Like `in_zone`, for a result of `parse_time`."""
    if isinstance(value, datetime):
        return in_zone(value, zone, option=option)
    try:
        return value.resolve(zone, datetime.now(UTC), backwards=backwards)
    except OverflowError:
        is_past = isinstance(value.when, timedelta) and value.when < timedelta()
        raise SpecError(f"{option} is too far in the {'past' if is_past else 'future'}") from None
