"""Reads the options that change the input of one triggered run."""

import json
import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from tocsin import _scripts
from tocsin._input.numbers import InexactNumber, exact_float
from tocsin._specs.errors import SpecError
from tocsin._specs.payload import check_json, json_object
from tocsin.types import Job

_KINDS = {bool: "true or false", int: "a number", float: "a number"}
_KINDS |= {list: "a JSON list", dict: "a JSON object"}
_DEFAULT_SHELLS = ("shell", _scripts.PLAIN_SHELL), ("shell", _scripts.STRICT_SHELL)


def arguments(payload: bytes, texts: Mapping[str, str]) -> dict[str, Any]:
    """The values of --arg. Each keeps the type that it has in the payload, so `no` is not true.

    Raises:
        SpecError: A value has another type, or a number in it would not arrive equal.
    """
    stored, values = json_object(payload) or {}, dict[str, Any]()
    for name, text in texts.items():
        old = stored.get(name)
        kind = _KINDS.get(type(old))
        try:
            value = values[name] = text if isinstance(old, str) else _json_or_text(text)
        except InexactNumber as error:
            raise SpecError(f"--arg {name}: {error}; {_exact_advice(name, text, kind)}") from None
        if kind and value is not None and _KINDS.get(type(value)) != kind:
            raise SpecError(f"--arg {name}: got {text!r}, expected {kind}, as in the job")
    return values


def _json_or_text(text: str) -> Any:
    try:
        json.loads(text)  # Text that only starts with a number is no number.
    except ValueError, RecursionError:
        return text
    value = json.loads(text, parse_float=exact_float)
    try:
        check_json(f'{{"value": {text}}}'.encode())
    except ValueError:
        return text
    return value


def _exact_advice(name: str, text: str, kind: str | None) -> str:
    if text.lstrip().startswith(("[", "{")):
        return "round it, or put it in double quotes"
    if kind:
        return f"round it, because the job has {kind} there"
    option = shlex.quote(f"{name}={json.dumps(text)}")
    return f"round it, or pass it as text, which a Decimal takes exactly: --arg {option}"


def with_default_shell(job: Job, payload: bytes) -> bytes:
    """The payload as the run will have it."""
    if job.handler != _scripts.HANDLER:
        return payload
    return _scripts.settled_override(job.payload, payload)


def dropped(job: Job, payload: bytes) -> list[str]:
    """The keys of a job's payload that a replacement lacks."""
    return list(_missing(json_object(job.payload) or {}, json_object(payload) or {}, ""))


def _missing(old: Mapping[str, Any], new: Mapping[str, Any], parent: str) -> Iterator[str]:
    for key, value in old.items():
        if key not in new:
            if value not in (None, {}) and (key, value) not in _DEFAULT_SHELLS:
                yield parent + key
        elif isinstance(value, dict) and isinstance(new[key], dict) and not parent:
            yield from _missing(value, new[key], f"{key}.")
