"""Turns rows of the job field table into click options."""

from collections.abc import Callable
from typing import Any

import click

from tocsin._specs import values
from tocsin._specs.job_fields import (
    Field,
)
from tocsin.cli import _complete
from tocsin.cli._files import PAYLOAD
from tocsin.cli._numbers import Factor, Whole
from tocsin.cli._options import (
    Function,
    labels_callback,
)
from tocsin.cli._values import Parsed


def field_options(*fields: Field) -> Callable[[Function], Function]:
    """Adds an option for each field. The command receives its value under the field's key."""

    def decorate(function: Function) -> Function:
        for field in reversed(fields):
            function = click.option(_flags(field), field.key, **_settings(field))(function)
        return function

    return decorate


def _flags(field: Field) -> str:
    if isinstance(field.kind, values.Flag) and field.kind.has_false:
        return f"{field.flag}/--no-{field.flag.removeprefix('--')}"
    return field.flag


def _settings(field: Field) -> dict[str, Any]:
    multiple = field.repeated or isinstance(field.kind, values.Pairs)
    note = "repeatable" if multiple else f"default: {field.default}" if field.default else ""
    return {
        "multiple": multiple,
        "help": f"{field.help}  [{note}]" if note else field.help,
        "shell_complete": getattr(_complete, field.completes) if field.completes else None,
        **_type_settings(field.kind),
    }


def _type_settings(
    kind: values.Text | values.Number | values.Choice | values.Flag,
) -> dict[str, Any]:
    if isinstance(kind, values.Flag):
        return {"is_flag": True, "default": None}
    if isinstance(kind, values.Number):
        bounded = Whole if kind.whole else Factor
        return {"type": bounded(kind.minimum, kind.maximum), "metavar": "N"}
    if isinstance(kind, values.Choice):

        def members(ctx: click.Context, parameter: click.Parameter, value: Any) -> Any:
            if isinstance(value, tuple):
                return tuple(map(kind.parse, value))
            return value and kind.parse(value)

        return {"type": click.Choice(kind.names, case_sensitive=False), "callback": members}
    if isinstance(kind, values.Pairs):
        return {"callback": labels_callback, "metavar": kind.metavar}
    if isinstance(kind, values.Compound) and kind.alone:
        optional = {"is_flag": False, "flag_value": kind.alone}
        return {"type": Parsed(kind.metavar, kind.parse), "metavar": kind.metavar, **optional}
    parsed = PAYLOAD if kind is values.PAYLOAD else Parsed(kind.metavar, kind.parse)
    return {"type": parsed, "metavar": kind.metavar}
