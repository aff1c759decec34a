"""The parameters that a job declares, and the text form of their values."""

import enum
import json
import math
import re
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from datetime import date, datetime, timedelta
from typing import Any

from tocsin._input.numbers import InexactNumber, exact_float

__all__ = ["Param", "ParamType"]

PARAMS_MAX = 32
CHOICES_MAX = 100
DESCRIPTION_CHARS_MAX = 256
VALUES_BYTES_MAX = 16 * 1024  # of one run, as JSON
INTEGER_MAX = 2**53 - 1  # larger ones lose digits in JavaScript
# Their payloads describe the work, and are not arguments that a parameter could collide with.
BUILT_IN_HANDLERS = frozenset({"shell", "http", "notify", "kubernetes"})

Value = str | int | float | bool

# Lower case only, so that two names cannot share an environment variable.
_NAME = re.compile(r"[a-z][a-z0-9_]{0,62}")
_INTEGER = re.compile(r"[+-]?[0-9]{1,16}")
_NUMBER = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?")
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_RUN_DAY = re.compile(r"(today|yesterday)(?: in (\S{1,64}))?", re.IGNORECASE | re.ASCII)
_NOT_TEXT = re.compile("[\x00\ud800-\udfff]")


class ParamType(enum.StrEnum):
    """The type of a parameter.

    Attributes:
        UNKNOWN: A type that is newer than this library.
        STRING: Any text without a NUL character.
        INTEGER: A whole number of magnitude below 2**53.
        NUMBER: A finite number.
        BOOLEAN: `true` or `false`.
        DATE: Text such as `2027-03-01`.
    """

    UNKNOWN = "UNKNOWN"
    STRING = "STRING"
    INTEGER = "INTEGER"
    NUMBER = "NUMBER"
    BOOLEAN = "BOOLEAN"
    DATE = "DATE"


_TYPE_OF = {
    bool: ParamType.BOOLEAN,
    int: ParamType.INTEGER,
    float: ParamType.NUMBER,
    date: ParamType.DATE,
}


@dataclass(frozen=True)
class Param:
    """A value that an operator may set when triggering a job.

    Attributes:
        name: Up to 63 characters from `a-z0-9_`, starting with a letter.
        type: A `ParamType` or its name. Default: the type of `default` or of the first choice, or
            else STRING. Without `choices`, the defaults `today` and `yesterday` imply DATE.
        default: Without one, every trigger must give a value, and the job cannot have a schedule.
            For a date, `today` is the day of the run's nominal time, or else of its due time, in
            the zone of the job's schedule. `yesterday` is the day before. A run that `after`
            started takes its upstream run's day. `today in Asia/Tokyo` names the zone instead.
        choices: The only values allowed, at most 100.
        minimum, maximum: Inclusive bounds for an integer or number.
        description: At most 256 characters.

    Raises:
        ValueError: The type is unknown, or the default or a choice does not have it.

    Example:
        >>> Param("pages", default=10, minimum=1).type
        <ParamType.INTEGER: 'INTEGER'>
    """

    name: str
    type: ParamType | str = ""
    _: KW_ONLY
    default: Value | date | None = None
    choices: Sequence[Value | date] = ()
    minimum: float | None = None
    maximum: float | None = None
    description: str = ""

    def __post_init__(self) -> None:
        if isinstance(self.choices, str):
            raise ValueError(f"choices: got {_shown(self.choices)}, expected a list")
        name = self.type.upper() or self._implied_type()
        if name not in ParamType.__members__:
            names = ", ".join(each.lower() for each in ParamType if each is not ParamType.UNKNOWN)
            raise ValueError(f"type: got {_shown(self.type)}, expected one of {names}")
        object.__setattr__(self, "type", ParamType(name))
        if (zone := today_zone(self)) is not None:
            word = str(self.default).partition(" ")[0].lower()
            object.__setattr__(self, "default", f"{word} in {zone}" if zone else word)
        elif self.default is not None:
            object.__setattr__(self, "default", self._converted("default", self.default))
        choices = tuple(self._converted("choices", each) for each in self.choices)
        object.__setattr__(self, "choices", choices)

    def _implied_type(self) -> ParamType:
        if names_run_day(self.default) and not self.choices:
            return ParamType.DATE
        sample = next(iter(self.choices), None) if self.default is None else self.default
        return _TYPE_OF.get(_plain(sample).__class__, ParamType.STRING)

    def _converted(self, key: str, value: object) -> Value:
        if self.type is ParamType.STRING and not isinstance(_plain(value), str):
            raise ValueError(f"{key}: got {_shown(value)}, expected text; put it in quotes")
        try:
            return typed(ParamType(self.type), text_of(value))
        except (TypeError, ValueError) as error:
            raise ValueError(f"{key}: {error}") from None


def names_run_day(default: object) -> bool:
    """Whether a default is `today` or `yesterday` in any case, with or without a zone."""
    return isinstance(default, str) and _RUN_DAY.fullmatch(default) is not None


def today_zone(param: Param) -> str | None:
    """The zone of `today` or `yesterday`, or empty if it names none. None for other defaults."""
    found = param.type is ParamType.DATE and _RUN_DAY.fullmatch(str(param.default))
    return (found[2] or "") if found else None


def is_yesterday(param: Param) -> bool:
    return today_zone(param) is not None and str(param.default).startswith("yesterday")


def default_on(param: Param, day: date) -> Value | date | None:
    """A parameter's default in a run for that day."""
    if today_zone(param) is None:
        return param.default
    return day - timedelta(days=1) if is_yesterday(param) else day


def text_of(value: object) -> str:
    """A value as it is sent, and as a command receives it. Raises TypeError."""
    value = _plain(value)
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str | int | float | date) and not isinstance(value, datetime):
        return str(value)
    raise TypeError(f"got {_shown(value)}, expected text, a number, a boolean or a date")


def typed(kind: ParamType, text: str) -> Value:
    """The JSON value of some text. Raises ValueError."""
    if kind is ParamType.INTEGER:
        if _INTEGER.fullmatch(text) and abs(int(text)) <= INTEGER_MAX:
            return int(text)
        expected = "an integer of magnitude below 2**53"
        if re.fullmatch(r"[+-]?[0-9]+", text):
            expected += "; for a larger one, such as an ID, declare the parameter with type: string"
    elif kind is ParamType.NUMBER:
        if len(text) <= 100 and _NUMBER.fullmatch(text) and math.isfinite(float(text)):
            return int(text) if _INTEGER.fullmatch(text) else _float(text)
        expected = "a number"
    elif kind is ParamType.BOOLEAN:
        if text.lower() in ("true", "false"):
            return text.lower() == "true"
        expected = "true or false"
    elif kind is ParamType.DATE:
        if _is_date(text):
            return text
        expected = "a date such as 2027-03-01"
    elif _NOT_TEXT.search(text):
        expected = "Unicode text without NUL characters"
    else:
        return text
    raise ValueError(f"got {_shown(text)}, expected {expected}")


def _float(text: str) -> float:
    try:
        return exact_float(text)
    except InexactNumber as error:
        raise ValueError(f"{error}; round it, or declare the parameter with type: string") from None


def allowed(param: Param, text: str) -> Value:
    """The value of some text, if it has the parameter's type, choices and bounds.

    Raises:
        ValueError: It does not.
    """
    value = typed(ParamType(param.type), text)
    if param.choices and value not in param.choices:
        choices = ", ".join(_shown(each) for each in param.choices[:10])
        more = ", ..." if len(param.choices) > 10 else ""
        raise ValueError(f"got {_shown(text)}, expected one of {choices}{more}")
    if not isinstance(value, str):
        if param.minimum is not None and value < param.minimum:
            raise ValueError(f"got {text}, expected at least {whole(param.minimum)}")
        if param.maximum is not None and value > param.maximum:
            raise ValueError(f"got {text}, expected at most {whole(param.maximum)}")
    return value


def check(param: Param) -> None:
    """Raises ValueError, starting with the name of an attribute, if a declaration is invalid."""
    if not _NAME.fullmatch(param.name) or param.name == "ctx":
        rule = "1 to 63 of a-z 0-9 _, starting with a letter, and not ctx"
        raise ValueError(f"name: got {_shown(param.name)}, expected {rule}")
    if param.type is ParamType.UNKNOWN:
        raise ValueError("type: got an unknown type")
    if len(param.choices) > CHOICES_MAX:
        raise ValueError(f"choices: got {len(param.choices)}, expected at most {CHOICES_MAX}")
    if len(param.description) > DESCRIPTION_CHARS_MAX:
        raise ValueError(f"description: expected at most {DESCRIPTION_CHARS_MAX} characters")
    for key, bound in ("minimum", param.minimum), ("maximum", param.maximum):
        if bound is None:
            continue
        if param.type not in (ParamType.INTEGER, ParamType.NUMBER):
            raise ValueError(f"{key}: only an integer or a number can have bounds")
        if type(bound) not in (int, float) or not abs(bound) < 1e308:
            raise ValueError(f"{key}: got {_shown(bound)}, expected a number")
    if param.minimum is not None and param.maximum is not None and param.maximum < param.minimum:
        raise ValueError("maximum: it is less than the minimum")
    is_today = today_zone(param) is not None
    if is_today and param.choices:
        raise ValueError(f"choices: cannot be used with the default {param.default}")
    default = () if param.default is None or is_today else (param.default,)
    for key, values in ("choices", param.choices), ("default", default):
        try:
            for value in values:
                allowed(param, text_of(value))
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from None


def encoded(values: dict[str, Any]) -> bytes:
    """The values of a run, as they are stored and assigned."""
    return json.dumps(values, ensure_ascii=False, separators=(",", ":")).encode()


def whole(bound: float) -> float:
    """A bound as an int if it is a whole number."""
    return int(bound) if abs(bound) <= INTEGER_MAX and bound == int(bound) else bound


def _plain(value: object) -> object:
    return value.value if isinstance(value, enum.Enum) else value


def _is_date(text: str) -> bool:
    try:
        return bool(_DATE.fullmatch(text) and date.fromisoformat(text))
    except ValueError:
        return False


def _shown(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:57]}..."
