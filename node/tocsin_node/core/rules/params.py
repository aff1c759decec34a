"""Checks a run's stored input against its job's current parameters.

The checks are those of a trigger, in `tocsin.params`. Rules cannot call the client, which may
change between releases, so they are repeated here, and a test keeps the two equal.
"""

from __future__ import annotations

import json
import math
import re
from datetime import date

import msgspec

from tocsin_node.core.model import JobSpec, Param, Run

BUILT_IN_HANDLERS = frozenset({"shell", "http", "notify", "kubernetes"})  # they take no arguments
_BRACKETS_MAX = 500
_INTEGER = re.compile(r"[+-]?[0-9]{1,16}")
_NUMBER = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?")
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")


def fits(run: Run, spec: JobSpec) -> bool:
    """Whether a definition accepts the values and arguments that a run was triggered with."""
    if spec.params == run.template.params:
        return True
    values = json.loads(run.origin.params or b"{}")
    arguments = {} if spec.handler in BUILT_IN_HANDLERS else _arguments(run)
    declared = {param.name for param in run.template.params}
    for param in spec.params:
        text = _text(values[param.name]) if param.name in values else param.default
        if text is None or (value := allowed(param, text)) is None:
            return False
        if param.name not in declared and arguments.get(param.name, value) != value:
            return False  # the new parameter would replace the run's own argument
    return True


def allowed(param: Param, text: str) -> str | float | None:
    """The value of some text; None unless it has the parameter's type, choices and bounds."""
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
        if len(text) > 100 or not _NUMBER.fullmatch(text) or not math.isfinite(float(text)):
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


def _text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _arguments(run: Run) -> dict[str, object]:
    """The members of a run's own payload, if that is a JSON object."""
    payload = run.origin.payload or b"{}"
    # The depth at which decoding fails depends on the stack, which differs between replicas.
    if payload.count(b"[") + payload.count(b"{") > _BRACKETS_MAX:
        return {}
    try:
        return msgspec.json.decode(payload, type=dict[str, object])
    except (msgspec.DecodeError, UnicodeError):
        return {}
