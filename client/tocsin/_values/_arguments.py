"""Chooses the JSON form in which an argument reaches its function unchanged, or refuses it.

The sender decodes each form as a worker would, and compares the result with the original. The
forms, in order of preference:

1. The usual form, as in results.
2. The input form, which differs for pydantic types. Every release decodes it in the same way.
3. The tagged form. It is read only if decoding it as one of the others fails, so a worker that does
   not know it fails the attempt instead of misreading it.
"""

import contextlib
import functools
import json
import logging
import sys
from collections import deque
from collections.abc import Mapping
from typing import Any

from tocsin._values import _json, _tagged
from tocsin._values._annotations import has_only_json_scalars, needs_pydantic, pydantic_adapter
from tocsin._values._compare import Cause, Difference, Severity, differences, field_names
from tocsin._values._models import DUMP_OPTIONS, SECRET_ADVICE, as_input, is_model, is_secret

log = logging.getLogger("tocsin")

_MASKED = b'"**********"'  # what pydantic writes in place of a secret
_UNWRITABLE = (TypeError, ValueError, LookupError, AttributeError, NameError, RecursionError)


def encode_arguments(arguments: Mapping[str, Any]) -> bytes:
    """Encodes the arguments of a function whose annotations are unknown, in their usual form.

    A plain handler expects that form, so a model that would not survive it only causes a warning.

    Raises:
        TypeError: A value has no JSON form, or is a secret.
        ValueError: A value contains NaN, an infinite number, or itself.
    """
    payload = _encode_without_secrets(arguments)
    if "pydantic" in sys.modules and payload.find(b"{", 1) > 0:
        with contextlib.suppress(*_UNWRITABLE):
            _json.plain(dict(arguments), _warn_if_changed)
    return payload


def decode(form: object, annotation: Any) -> Any:
    """Converts a parsed JSON value to the annotated type. Raises ValueError if it does not fit."""
    try:
        return _json.decode(form, annotation)
    except ValueError:
        if not _tagged.is_tagged(form):
            raise
    return _tagged.read(form, annotation)


def form_for(value: Any, annotation: Any, name: str, function: str) -> Any:
    """The JSON value to send for a parameter. One that does not fit is left for `decode` to reject.

    Raises:
        TypeError: The value has no JSON form, or is a secret.
        ValueError: The value would not arrive as it is.
    """
    if annotation in (type(value), Any) and type(value) in (str, int, bool):
        return value
    found: list[tuple[list[Difference], Any]] = []
    for write in (_usual_form, _input_form, _tagged.write)[: 1 if annotation is Any else 3]:
        try:
            data = _encode_without_secrets({name: write(value, annotation)})
            got = _received(data, annotation, name)
        except _UNWRITABLE:
            continue
        changes = _changes(value, got, name, annotation)
        found.append((changes, json.loads(data)[name]))
        if not changes:
            break
    if not found:
        return json.loads(_encode_without_secrets({name: value}))[name]
    changes, form = min(found, key=lambda each: _rank(each[0]))
    if changes and _MASKED in _json.encode(form):
        _refuse_secrets(value, name)
    _report(changes, function)
    return form


def check_arrival(value: Any, form: Any, annotation: Any, name: str, function: str) -> None:
    """Raises ValueError unless a form that was chosen without the annotation restores the value."""
    got = _received(_json.encode({name: form}), annotation, name)
    _report(_changes(value, got, name, annotation), function)


def check_keys(form: Any, got: Any, name: str) -> None:
    """Raises ValueError if decoding a stored JSON value dropped one of its keys."""
    if not _tagged.is_tagged(form):  # reading that form rejects unknown fields
        for change in differences(form, got, name):
            if change.cause is Cause.UNKNOWN_KEY:
                raise ValueError(f"argument {change.text}")


def converted_types(value: Any) -> set[str]:
    """The names of the types in a value that are sent as another type, such as `Decimal`."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple | deque | set | frozenset):
        return {name for item in value for name in converted_types(item)}
    return set() if isinstance(value, str | int | float | None) else {type(value).__name__}


def _warn_if_changed(model: Any) -> None:
    kind = type(model)
    try:
        changes = _changes(model, _json.decode(_json.plain(model), kind), kind.__name__, kind)
        problem = changes[0].text if changes and changes[0].severity is Severity.LOST else ""
    except ValueError:
        problem = f"{kind.__name__} would not validate"
    if problem:
        _warn_once(f"{problem} in a @worker.job function; use that function's trigger or payload")


def _encode_without_secrets(arguments: Mapping[str, Any]) -> bytes:
    payload = _json.encode(dict(arguments))
    if _MASKED in payload:
        for name, value in arguments.items():
            _refuse_secrets(value, name)
    return payload


def _usual_form(value: Any, annotation: Any) -> Any:
    return value


def _input_form(value: Any, annotation: Any) -> Any:
    if needs_pydantic(annotation):
        return as_input(value, pydantic_adapter(annotation).dump_python(value, **DUMP_OPTIONS))

    def write_model(model: Any) -> Any:
        return as_input(model, model.model_dump(**DUMP_OPTIONS))

    return _json.plain(value, write_model)


def _received(payload: bytes, annotation: Any, name: str) -> Any:
    form = json.loads(payload)[name]
    return form if annotation is Any else decode(form, annotation)


def _rank(changes: list[Difference]) -> list[Severity]:
    """A repeated key does not count, so that it never changes the shape of the other values."""
    return [each.severity for each in changes if each.cause is not Cause.REPEATED_KEY]


def _changes(value: Any, got: Any, name: str, annotation: Any) -> list[Difference]:
    """What the function would find changed, most severe first."""
    changes = []
    for change in differences(value, got, name):
        if change.cause is Cause.BYTES_AS_TEXT and has_only_json_scalars(annotation):
            changes.append(change._replace(severity=Severity.LOST))
        elif change.cause is Cause.TEXT_AS_BYTES and needs_pydantic(annotation):
            changes.append(change._replace(severity=Severity.CONVERTED))  # such as `Base64Bytes`
        else:
            changes.append(change)
    return sorted(changes, key=lambda each: -each.severity)


def _report(changes: list[Difference], function: str) -> None:
    if changes and changes[0].severity is Severity.LOST:
        raise ValueError(f"argument {changes[0].text}")
    if changes and changes[0].severity is Severity.DEGRADED:
        _warn_once(f"{function}: {changes[0].text}")


@functools.lru_cache(maxsize=1_024)
def _warn_once(text: str) -> None:
    log.warning("%s", text)


def _refuse_secrets(value: Any, path: str) -> None:
    if is_secret(value):
        raise TypeError(f"argument {path} is a {type(value).__name__}: {SECRET_ADVICE}")
    if isinstance(value, Mapping):
        for key, item in value.items():
            _refuse_secrets(key, f"{path}[...]")
            _refuse_secrets(item, f"{path}[{key!r}]")
    elif isinstance(value, list | tuple | deque | set | frozenset):
        for index, item in enumerate(value):
            _refuse_secrets(item, f"{path}[{index}]")
    for name in field_names(value) or ():
        _refuse_secrets(getattr(value, name, None), f"{path}.{name}")
    if is_model(type(value)):
        _refuse_secrets(value.model_extra, path)
