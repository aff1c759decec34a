"""Checks that cron and Tocsin fire the schedule of a line at the same times."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from tocsin.crontab._plan import BLANKS, NO_COMMAND, Malformed, Refusal

EXPRESSION_CHARS_MAX = 256

NICKNAMES = frozenset(
    {"@yearly", "@annually", "@monthly", "@weekly", "@daily", "@midnight", "@hourly"}
)
_FIVE_FIELDS = re.compile(r"([^ \t]+)[ \t]+([^ \t]+)[ \t]+([^ \t]+)[ \t]+([^ \t]+)[ \t]+([^ \t]+)")


def split_schedule(content: str) -> tuple[list[str], str]:
    """The nickname, or the five fields, and what follows them."""
    if content.startswith("@"):
        nickname = re.split(r"[ \t]", content, maxsplit=1)[0]
        return [nickname], content[len(nickname) :].lstrip(BLANKS)
    found = _FIVE_FIELDS.match(content)
    if found is None:
        count = len(content.split())
        raise Malformed(
            f"got {count} word{'s' if count != 1 else ''}, expected five time fields and a command",
            "write minute, hour, day of month, month, day of week and the command; "
            "or begin a comment with #",
        )
    return list(found.groups()), content[found.end() :].lstrip(BLANKS)


@dataclass(frozen=True, slots=True)
class _Field:
    title: str
    low: int
    high: int
    names: Mapping[str, int] = field(default_factory=dict)

    @property
    def size(self) -> int:
        return self.high - self.low + 1


_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_WEEKDAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_MINUTE = _Field("minute", 0, 59)
_HOUR = _Field("hour", 0, 23)
_DAY = _Field("day of month", 1, 31)
_MONTH = _Field("month", 1, 12, {name: n for n, name in enumerate(_MONTHS, start=1)})
_WEEKDAY = _Field("day of week", 0, 6, {name: n for n, name in enumerate(_WEEKDAYS)})
_FIELDS = (_MINUTE, _HOUR, _DAY, _MONTH, _WEEKDAY)
_ALL_DAYS = frozenset(range(1, 32))
_ALL_WEEKDAYS = frozenset(range(7))
_MONTH_DAYS_MAX = (31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)

_ITEM = re.compile(
    r"(?:\*|(?P<first>[0-9]{1,9}|[A-Za-z]{3})(?:-(?P<last>[0-9]{1,9}|[A-Za-z]{3}))?)"
    r"(?:/(?P<step>[0-9]{1,9}))?"
)
# Syntax from other cron dialects. Other words of only letters are month or day names.
_OTHER_CRONS = re.compile(r"[?#]|[0-9(][LWH]|[LWHR][0-9(/-]|L|W|LW|H|R")


_DAY_WORD = rf"(?:[0-7]|{'|'.join(_WEEKDAYS)})"
_SIXTH_FIELD = re.compile(rf"(?i)(\?|{_DAY_WORD}(?:[-,/#]{_DAY_WORD})*L?)[ \t]")


def sixth_field(command: str) -> str:
    """The first word of a command if it looks like a day of week, as in a Quartz expression."""
    found = _SIXTH_FIELD.match(command)
    return found[1] if found else ""


def checked_schedule(fields: list[str], column: str, command: str, time_zone: str | None) -> str:
    """The schedule to store, if cron and Tocsin fire it at the same times.

    Args:
        fields: a nickname alone, or the five fields.
        column: the user of a system crontab; used with `command` to suggest a corrected line.
        time_zone: for a suggested fix that calls `date`.
    """
    # A sixth field stands where the user or the command should.
    if len(fields) == 5 and (column or command).startswith("*"):
        raise Malformed(
            "got six time fields, or a command that begins with *; cron rejects both",
            "leave out the seconds; for seconds use `tocsin job create --cron`",
        )
    if not command:
        raise Malformed(*NO_COMMAND)
    if len(fields) == 1:
        return _checked_nickname(fields[0], column + command)
    schedule = " ".join(fields)
    if len(schedule) > EXPRESSION_CHARS_MAX:
        raise Refusal(
            f"got {len(schedule)} characters of schedule, expected {EXPRESSION_CHARS_MAX} at most",
            "write ranges and steps in place of long lists, or two lines",
        )
    values = [_field_values(text, spec) for text, spec in zip(fields, _FIELDS, strict=True)]
    _check_days(fields, values, column, command, time_zone)
    return schedule


def _checked_nickname(nickname: str, rest: str) -> str:
    if nickname not in NICKNAMES:
        close = nickname.lower()
        fix = f"write {close} {rest}" if close in NICKNAMES else "write five time fields"
        raise Malformed(
            f"got {nickname}, expected one of {', '.join(sorted(NICKNAMES))}",
            fix,
        )
    return nickname


def _field_values(text: str, spec: _Field) -> frozenset[int]:
    """The values that a field names; Sunday is 0."""
    values: set[int] = set()
    for item in text.split(","):
        values |= _item_values(item, text, spec)
    return frozenset(values)


def _item_values(item: str, text: str, spec: _Field) -> set[int]:
    found = _ITEM.fullmatch(item)
    if found is None:
        raise _unknown_item(item, spec)
    # Sunday is 7 too, and a range may end there.
    high = 7 if spec is _WEEKDAY else spec.high
    first = spec.low if found["first"] is None else _number(found["first"], high, text, spec)
    last = _last_value(found, first, high, text, spec)
    step = 1 if found["step"] is None else int(found["step"])
    if step == 0:
        raise Refusal(
            f"got the step /0 in {item!r} for the {spec.title}", "write a step of 1 or more"
        )
    if step > spec.size:
        raise Refusal(
            f"got the step /{step} in {item!r} for the {spec.title}, which has {spec.size} "
            f"values: cron matches only {first}; Tocsin rejects it",
            f"write {first} in place of {item}",
        )
    if found["step"] is not None and found["first"] is not None and found["last"] is None:
        raise Refusal(
            f"got {item!r} for the {spec.title}: cron rejects it or matches only {first}; Tocsin "
            f"would read {first}-{spec.high}/{step}",
            f"write {first}, or {first}-{spec.high}/{step}",
        )
    if first > last:
        wrapped = [*range(first, spec.high + 1), *range(spec.low, last + 1)][::step]
        raise Refusal(
            f"got the range {item!r} for the {spec.title}, which ends before it begins: depending "
            "on the implementation, cron rejects it, never fires or wraps around",
            f"write {_compact(set(wrapped))} to wrap around",
        )
    values = range(first, last + 1, step)
    return {value % 7 for value in values} if spec is _WEEKDAY else set(values)


def _last_value(found: re.Match[str], first: int, high: int, text: str, spec: _Field) -> int:
    if found["last"] is not None:
        return _number(found["last"], high, text, spec)
    return spec.high if found["first"] is None else first


def _number(word: str, high: int, text: str, spec: _Field) -> int:
    if word.isdigit():
        if spec.low <= int(word) <= high:
            return int(word)
    elif word.lower() in spec.names:
        return spec.names[word.lower()]
    names = f" or {'-'.join(list(spec.names)[:: spec.size - 1]).upper()}" if spec.names else ""
    raise Malformed(
        f"got {word!r} in {text!r} for the {spec.title}, expected {spec.low} to {high}{names}",
        f"correct the {spec.title}",
    )


def _unknown_item(item: str, spec: _Field) -> Refusal:
    if not item:
        return Malformed(
            f"got an empty item in the list for the {spec.title}", "remove the extra comma"
        )
    if "~" in item:
        return Refusal(
            f"got the random range {item!r} for the {spec.title}, from which cronie picks a value "
            "at startup",
            "choose one value from that range",
        )
    short = re.sub(r"[A-Za-z]{4,}", lambda name: name[0][:3].lower(), item)
    if short != item and set(re.findall("[a-z]+", short.lower())) <= spec.names.keys():
        return Refusal(
            f"got {item!r} for the {spec.title}, expected three-letter names", f"write {short}"
        )
    found = _OTHER_CRONS.fullmatch(item) if item.isalpha() else _OTHER_CRONS.search(item)
    if found:
        return Malformed(
            f"got {item!r} for the {spec.title}, which crontab(5) does not support",
            "use `tocsin job create --cron` for Tocsin's cron extensions",
        )
    return Malformed(
        f"got {item!r} for the {spec.title}, expected *, a value or a range, with an optional "
        "/step",
        f"correct the {spec.title}",
    )


def _check_days(
    fields: list[str],
    values: list[frozenset[int]],
    column: str,
    command: str,
    time_zone: str | None,
) -> None:
    """Refuses day fields that Tocsin combines differently from cron, and impossible dates.

    cron: both must match if either begins with *, else one is enough. Tocsin: both must match only
    if either is * alone. They differ for */2 and the like beside another restricted field.
    """
    minute, hour, day, month, weekday = fields
    _, _, days, months, weekdays = values
    if "*" not in (day, weekday) and (day.startswith("*") or weekday.startswith("*")):
        if days == _ALL_DAYS:
            fix = f"write: {minute} {hour} * {month} {weekday} {column}{command}"
        elif weekdays == _ALL_WEEKDAYS:
            fix = f"write: {minute} {hour} {day} {month} * {column}{command}"
        else:
            guard = _weekday_guard(weekdays, time_zone)
            fix = f"guard the command: {minute} {hour} {day} {month} * {column}{guard}{command}"
        raise Refusal(
            f"cron runs this when both the day of month ({day}) and the day of week ({weekday}) "
            "match, because one begins with *; Tocsin runs it when either matches",
            fix,
        )
    if weekday == "*" and not any(n <= _MONTH_DAYS_MAX[m - 1] for n in days for m in months):
        raise Refusal(
            f"got day {day} of month {month}, which does not exist",
            "correct the date, or delete the line",
        )


def _weekday_guard(weekdays: frozenset[int], time_zone: str | None) -> str:
    """A shell prefix that exits unless today is one of these weekdays.

    No Tocsin expression requires both day fields to match. The prefix reads the date in the
    schedule's zone, and exits with 0 on other days so that they do not count as failures.
    """
    zone = f"TZ={time_zone} " if time_zone else ""
    digits = "".join(str(n) for n in sorted(n or 7 for n in weekdays))
    return f"{zone}date +\\%u | grep -q '[{digits}]' || exit 0; "


def _compact(values: set[int]) -> str:
    """A field of these values, neighbours as ranges: {0, 1, 2, 5} is 0-2,5."""
    runs: list[list[int]] = []
    for value in sorted(values):
        if runs and value == runs[-1][1] + 1:
            runs[-1][1] = value
        else:
            runs.append([value, value])
    return ",".join(str(a) if a == b else f"{a}-{b}" for a, b in runs)
