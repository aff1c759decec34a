"""Reads and writes the `params` of a job: in files, in options and in `Worker.job`."""

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

from tocsin._input.tree import Fault, join, known_keys, shown
from tocsin._specs.errors import SpecError
from tocsin.params import Param, ParamType, check, text_of, typed

_KEYS = ("type", "default", "choices", "minimum", "maximum", "description")
_GUESSES = {
    "min": "did you mean minimum?",
    "max": "did you mean maximum?",
    "enum": "did you mean choices?",
    "options": "did you mean choices?",
    "help": "did you mean description?",
    "required": "a parameter without a default is required",
}


def read(value: Any, faults: list[Fault]) -> tuple[Param, ...]:
    """Reads a mapping from names to defaults, or to mappings of attributes."""
    if not isinstance(value, Mapping):
        expected = "parameter names as keys, as in {customer: {type: string}, region: eu}"
        faults.append(Fault("params", f"got {shown(value)}, expected {expected}"))
        return ()
    params = []
    for name, given in value.items():
        path = join("params", name)
        keys: dict[str, Any] = {"default": given}
        if isinstance(given, Mapping):
            keys = known_keys(given, _KEYS, path, faults, _GUESSES)
        try:
            params.append(_checked(name, {k: v for k, v in keys.items() if v is not None}))
        except ValueError as error:
            faults.append(Fault(path, str(error)))
    return tuple(params)


def _checked(name: str, keys: Mapping[str, Any]) -> Param:
    for key, kind in ("type", str), ("description", str), ("choices", list | tuple):
        if key in keys and not isinstance(keys[key], kind):
            expected = "text" if kind is str else "a list"
            raise SpecError(f"{key}: got {shown(keys[key])}, expected {expected}")
    param = Param(name, **keys)
    check(param)
    return param


def written(params: Sequence[Param]) -> dict[str, Any]:
    """The opposite of `read`."""
    return {param.name: _written(param) for param in params}


def _written(param: Param) -> dict[str, Any]:
    keys = {key: getattr(param, key) for key in _KEYS}
    keys |= {"type": param.type.lower(), "choices": list(param.choices) or None}
    keys["description"] = param.description or None
    return {key: value for key, value in keys.items() if value is not None}


def parse_option(text: str) -> Param:
    """Reads NAME[:TYPE][=DEFAULT]. As in a file, a default implies its type."""
    head, has_default, default = text.partition("=")
    name, _, kind = head.partition(":")
    keys: dict[str, Any] = {"type": kind}
    if has_default:
        keys["default"] = default
        for guess in () if kind else (ParamType.NUMBER, ParamType.BOOLEAN):
            with contextlib.suppress(ValueError):
                if text_of(value := typed(guess, default)) == default:  # 007 stays text
                    keys["default"] = value
    try:
        return _checked(name, keys)
    except ValueError as error:
        raise SpecError(str(error)) from None


def option_warnings(params: Sequence[Param]) -> list[str]:
    """Warns of defaults from `parse_option` that are text, but look like booleans."""
    return [
        f"the default of {param.name} is the text {param.default!r}; for a boolean, write "
        f"{param.name}={param.default.lower()}"
        for param in params
        if isinstance(param.default, str) and param.default in ("True", "False", "TRUE", "FALSE")
    ]


def describe(param: Param) -> str:
    """One line for people, such as `pages: integer, default 10, at least 1`."""
    parts = [param.type.lower(), "required"]
    if param.default is not None:
        parts[1] = f"default {text_of(param.default) or repr('')}"
    if param.choices:
        parts.append(f"one of {' | '.join(map(text_of, param.choices))}")
    for words, bound in ("at least", param.minimum), ("at most", param.maximum):
        if bound is not None:
            parts.append(f"{words} {bound}")
    return f"{param.name}: {', '.join(parts)}" + (param.description and f". {param.description}")
