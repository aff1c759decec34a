"""Parses the values of a job's parameters.

The checks repeat those that `tocsin.params` makes for a trigger. Rules cannot call that client
module, because it may change between releases and all replicas must get the same result. A test
checks that the two agree.
"""

import math
import re
from datetime import date

from tocsin_node.core.model import Param

VALUES_BYTES_MAX = 16 * 1024
_NUMBER_CHARS_MAX = 100
_INTEGER = re.compile(r"[+-]?[0-9]{1,16}")
_NUMBER = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?")
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")


def was_given(param: Param, values: dict[str, object]) -> bool:
    """Whether a run has a value for a parameter, other than its default."""
    default = None if param.default is None else _typed(param.type, param.default)
    return values.get(param.name, default) != default


def with_defaults(params: tuple[Param, ...], given: dict[str, object]) -> dict[str, object]:
    """The values that a run's handler receives, apart from dates that depend on the run."""
    values = {}
    for param in params:
        if param.name in given:
            typed = _typed(param.type, text_of(given[param.name]))  # An edit can change the type.
            values[param.name] = given[param.name] if typed is None else typed
        elif param.default is not None:
            values[param.name] = _typed(param.type, param.default)
    return values


def allowed(param: Param, text: str) -> str | float | None:
    """Parses a parameter's value. Returns None if it violates the type, choices or bounds."""
    value = _typed(param.type, text)
    if value is None or (
        param.choices and value not in [_typed(param.type, choice) for choice in param.choices]
    ):
        return None
    if isinstance(value, str):
        return value
    is_low = param.minimum is not None and value < param.minimum
    is_high = param.maximum is not None and value > param.maximum
    return None if is_low or is_high else value


def _typed(kind: str, text: str) -> str | float | None:
    if kind == "INTEGER":
        return int(text) if _INTEGER.fullmatch(text) and abs(int(text)) < 2**53 else None
    if kind == "NUMBER":
        if len(text) > _NUMBER_CHARS_MAX:
            return None
        if not _NUMBER.fullmatch(text) or not math.isfinite(float(text)):
            return None
        return int(text) if _INTEGER.fullmatch(text) else float(text)
    if kind == "BOOLEAN":
        return {"true": True, "false": False}.get(text.lower())
    if kind == "DATE":
        try:
            return text if _DATE.fullmatch(text) and date.fromisoformat(text) else None
        except ValueError:
            return None
    return text


def text_of(value: object) -> str:
    return value if isinstance(value, str) else str(value).lower()
