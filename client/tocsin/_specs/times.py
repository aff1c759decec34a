"""Parses and formats durations and instants.

A duration needs a unit, and an instant needs an offset or a named zone. Instants are formatted in
UTC unless `show_local` selects the local zone.
"""

import functools
import math
import re
from datetime import UTC, date, datetime, time, timedelta, tzinfo
lazy import zoneinfo

from tocsin._specs.errors import SpecError
lazy from tocsin.schedule import duration


@functools.lru_cache(maxsize=1024)
def parse_duration(text: str) -> timedelta:
    """Parses text such as `90s` or `1h30m`."""
    try:
        return duration(text)
    except (ValueError, OverflowError) as error:
        raise SpecError(str(error)) from error


def parse_instant(text: str, zone: tzinfo | None = None) -> datetime:
    """Parses ISO 8601, or a date and a time of day, optionally followed by UTC or a zone name.

    A time without an offset is in `zone`, or stays naive for `in_zone`.
    """
    rest, named = split_zone(text)
    try:
        found = datetime.fromisoformat(_iso_instant(rest))
    except ValueError:
        raise SpecError(f"{text!r} is not a time: write it like 2026-11-29T07:00:00Z") from None
    if found.tzinfo and named and found.utcoffset() != named.utcoffset(found.replace(tzinfo=None)):
        raise SpecError(f"the offset and the zone of {text!r} disagree: keep one")
    return found if found.tzinfo else found.replace(tzinfo=named or zone)


def parse_bound(text: str, day_zone: tzinfo = UTC) -> datetime:
    """One end of a time range. The day may be a word.

    Unless it names a zone, a date is in `day_zone`, and a time is in UTC.
    """
    zone = day_zone if is_bare_date(text) else UTC
    return parse_instant(_with_date(text, zone), zone)


def is_bare_date(bound: str) -> bool:
    """Whether one end of a time range is a date, without a time of day or a zone."""
    try:
        date.fromisoformat(iso_date(_with_date(bound, UTC)))
    except ValueError:
        return False
    return True


def _with_date(text: str, zone: tzinfo) -> str:
    """Replaces a leading `yesterday` or `today` with that date, in the text's zone or `zone`."""
    word, _, rest = text.strip().partition(" ")
    days_ago = {"today": 0, "yesterday": 1}.get(word.lower())
    if days_ago is None:
        return text
    today = datetime.now(split_zone(text)[1] or zone).date()
    return f"{today - timedelta(days=days_ago)} {rest}".rstrip()


def parse_end_of_day(text: str, day_zone: tzinfo = UTC) -> datetime:
    """The last millisecond of a date, in `day_zone` unless a zone name follows it."""
    rest, zone = split_zone(_with_date(text, day_zone))
    try:
        day = date.fromisoformat(iso_date(rest))
        end = datetime.combine(day + timedelta(days=1), time(), zone or day_zone).astimezone(UTC)
    except ValueError, OverflowError:
        raise SpecError(f"{text!r} is not a date: write it like 2026-11-29") from None
    return end - timedelta(milliseconds=1)


def split_zone(text: str) -> tuple[str, tzinfo | None]:
    """Removes a final UTC, GMT, Z or IANA name. Abbreviations such as CST are ambiguous."""
    text = " ".join(text.split())
    if utc := re.search(r"(?i)(?: |(?<=\d))(?:utc|gmt|z)$", text):
        return text[: utc.start()], UTC
    rest, _, last = text.rpartition(" ")
    return (rest, known_zone(last)) if rest and re.match("[A-Za-z]+/", last) else (text, None)


def _iso_instant(text: str) -> str:
    parts = re.fullmatch(r"([\d./-]+)[Tt ]([^+-]+)([+-][\d:]+)?", text)
    return (
        f"{iso_date(parts[1])}T{iso_clock(parts[2])}{parts[3] or ''}" if parts else iso_date(text)
    )


def iso_date(text: str) -> str:
    """Rewrites a year-first date such as 2040/1/2 as 2040-01-02. Other text is only trimmed."""
    parts = re.fullmatch(r"(\d{4})([./-])(\d\d?)\2(\d\d?)", text.strip())
    return f"{parts[1]}-{parts[3]:0>2}-{parts[4]:0>2}" if parts else text.strip()


def iso_clock(text: str) -> str:
    """Rewrites a time of day such as 9:00 or 9am as 09:00. Other text is only trimmed."""
    text = text.strip()
    if parts := re.fullmatch(r"(0?[1-9]|1[0-2])((?::\d\d){0,2})\s?([ap])\.?m\.?", text.lower()):
        hour = int(parts[1]) % 12 + (12 if parts[3] == "p" else 0)
        return f"{hour:02}{parts[2] or ':00'}"
    return f"0{text}" if re.match(r"\d:", text) else text


def in_zone(value: datetime, zone: str | None, *, option: str) -> datetime:
    """Converts a parsed time to UTC, reading it in `zone` if it has no offset.

    Args:
        value: the result of `parse_instant`, which may be naive.
        zone: an IANA time zone name, or None if the command has none.
        option: the option to name in an error.

    Raises:
        SpecError: the time is naive, and the zone is missing or unknown.
    """
    if value.tzinfo is None and zone is None:
        raise SpecError(
            f"{option} {value.isoformat()} has no zone: end it in Z or an offset such as +01:00, "
            "or give a time zone (tz)"
        )
    try:
        return value.replace(tzinfo=value.tzinfo or known_zone(zone or "")).astimezone(UTC)
    except OverflowError:
        raise SpecError(f"{option} {value.isoformat()} is out of range") from None


@functools.lru_cache(maxsize=1024)
def zone_name(text: str) -> str:
    """The proper spelling of a zone. An unknown name is kept, because the cluster may know it."""
    return _zone_names().get(text.strip().lower().replace(" ", "_"), text)


@functools.cache
def _zone_names() -> dict[str, str]:
    return {name.lower(): name for name in zoneinfo.available_timezones()}


def known_zone(zone: str) -> tzinfo:
    """The time zone with this IANA name. Raises SpecError if there is none."""
    try:
        return zoneinfo.ZoneInfo(zone_name(zone))
    except (zoneinfo.ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise SpecError(
            f"unknown time zone {zone!r}: use an IANA name such as Europe/Berlin"
        ) from error


@functools.lru_cache(maxsize=1024)
def shown_duration(value: timedelta | None) -> str:
    """Exact text that `tocsin.schedule.duration` reads back: 90 s is `1m30s`; None is `-`."""
    if value is None:
        return "-"
    milliseconds = round(value / timedelta(milliseconds=1))
    sign, milliseconds = ("-" if milliseconds < 0 else ""), abs(milliseconds)
    parts = []
    for unit, size in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)):
        count, milliseconds = divmod(milliseconds, size)
        if count:
            parts.append(f"{count}{unit}")
    return sign + ("".join(parts) or "0s")


def shown_elapsed(value: timedelta | None) -> str:
    """Formats a measured time to about three digits: `0.42s`, `12.3s`, `5m02s`. None is `-`."""
    if value is None:
        return "-"
    seconds = value.total_seconds()
    if abs(seconds) < 10:
        return f"{seconds:.2f}s"
    if abs(seconds) < 60:
        return f"{seconds:.1f}s"
    return shown_duration(timedelta(seconds=math.floor(seconds)))


class _Shown:
    """The process-wide setting for displaying instants."""

    local = False


def show_local(local: bool) -> None:
    """Chooses whether instants are shown in this machine's time zone or in UTC."""
    _Shown.local = local


def shown_instant(value: datetime | None, *, milliseconds: bool = False) -> str:
    """Formats an instant in UTC or the machine's zone. None is `-`."""
    if value is None:
        return "-"
    shown = value.astimezone() if _Shown.local else value.astimezone(UTC)
    zone = shown.strftime("%z") if _Shown.local else "Z"
    text = shown.replace(tzinfo=None).isoformat(" ", "seconds")
    return f"{text}.{shown.microsecond // 1000:03d}{zone}" if milliseconds else f"{text}{zone}"
