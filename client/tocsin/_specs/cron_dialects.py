"""Translates Quartz and EventBridge expressions to ones that match the same local times."""

import enum
import re

from tocsin._specs.errors import SpecError

_WEEKDAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_MONTHS = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
_DAY = f"([1-7]|{'|'.join(_WEEKDAYS)})"


class Dialect(enum.StrEnum):
    NATIVE = "NATIVE"
    QUARTZ = "QUARTZ"
    EVENTBRIDGE = "EVENTBRIDGE"


def translate(expr: str, dialect: Dialect) -> str:
    """Raises SpecError if there is no exact translation. The node validates the result."""
    try:
        return _translate(expr.strip().upper(), dialect)
    except SpecError as error:
        raise SpecError(f"--cron {expr[:256]!r} as {dialect.lower()}: {error}") from None


def _translate(text: str, dialect: Dialect) -> str:
    fields = text.split()
    if dialect is Dialect.EVENTBRIDGE:
        fields = ["0", *re.sub(r"^CRON\((.*)\)$", r"\1", text).split()]
        if len(fields) != 7:
            raise SpecError(
                "expected 6 fields, from minute to year; for rate() use --every, for at() use --at"
            )
    elif len(fields) not in (6, 7):
        raise SpecError("expected 6 fields with seconds first, and optionally a year")
    second, minute, hour, day, month, weekday, *year = fields
    if year not in ([], ["*"]):
        raise SpecError("the year must be *; limit the schedule with --start and --end")
    if (day == "?") == (weekday == "?"):
        raise SpecError("exactly one of day of month and day of week must be ?")
    if re.search(r"[A-Z]/", f"{month} {weekday}"):
        raise SpecError("a step after a name is ambiguous; list the values")
    if re.fullmatch(r"0*(29|30|31)W", day):
        raise SpecError(f"{day} is ambiguous in shorter months; LW is the last weekday")
    second, minute = _unwrapped(second, 0, 59), _unwrapped(minute, 0, 59)
    hour, day = _unwrapped(hour, 0, 23), _unwrapped(day, 1, 31)
    month = _unwrapped(month, 1, 12, _MONTHS)
    five = f"{minute} {hour} {'*' if day == '?' else day} {month} {_weekdays(weekday)}"
    return five if second == "0" else f"{second} {five}"


def _unwrapped(text: str, low: int, high: int, names: tuple[str, ...] = ()) -> str:
    """Lists the values of ranges that wrap around, such as 22-2, and writes /n as */n."""
    numbers = {name: number for number, name in enumerate(names, start=low)}
    numbers |= {form: n for n in range(low, high + 1) for form in (str(n), f"{n:02}")}
    size = high - low + 1
    items = []
    for item in text.split(","):
        match = re.fullmatch(r"(\w+)-(\w+)(?:/([1-9][0-9]?))?", item)
        first, last = (numbers.get(match[1], -1), numbers.get(match[2], -1)) if match else (-1, -1)
        if match and first > last >= low:
            values = range(first, last + size + 1, int(match[3] or 1))
            items += [str((value - low) % size + low) for value in values]
        else:
            items.append(f"*{item}" if item.startswith("/") else item)
    return ",".join(items)


def _weekdays(text: str) -> str:
    if text in ("*", "?"):
        return "*"
    if text == "L":
        return "SAT"
    if match := re.fullmatch(_DAY + "L", text):
        return f"{_number(match[1])}L"
    if match := re.fullmatch(_DAY + "(#[1-5])", text):
        return _WEEKDAYS[_number(match[1])] + match[2]
    return ",".join(map(_weekday_range, text.split(",")))


def _weekday_range(item: str) -> str:
    match = re.fullmatch(rf"{_DAY}(?:-{_DAY})?(?:/([1-7]))?", re.sub(r"^\*|^(?=/)", "1-7", item))
    if match is None:
        raise SpecError(f"cannot parse the weekday {item[:32]!r}; use SUN-SAT, or 1-7 from Sunday")
    first, step = _number(match[1]), int(match[3] or 1)
    last = _number(match[2]) if match[2] else 6 if match[3] else first
    if first < last and step == 1:
        return f"{_WEEKDAYS[first]}-{_WEEKDAYS[last]}"
    return ",".join(_WEEKDAYS[(first + n) % 7] for n in range(0, (last - first) % 7 + 1, step))


def _number(day: str) -> int:
    return _WEEKDAYS.index(day) if day in _WEEKDAYS else int(day) - 1
