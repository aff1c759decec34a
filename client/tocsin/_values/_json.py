"""The usual JSON form of a value, and its conversion to an annotated type."""

import datetime
import functools
import json
import sys
import typing
from collections.abc import Callable
from pathlib import PurePath
from typing import Any

lazy import msgspec

from tocsin._values._annotations import (
    has_alias,
    is_union,
    needs_pydantic,
    pydantic_adapter,
    without_aliases,
)
from tocsin._values._models import SECRET_ADVICE, is_secret


def encode(value: object) -> bytes:
    """Encodes a value as JSON.

    Raises:
        TypeError: It has no JSON form.
        ValueError: It contains NaN, an infinite number, or itself.
    """
    try:
        try:
            return _to_json(value).encode()
        except TypeError:  # `json` does not call its hook for keys, such as dates
            return _to_json(plain(value)).encode()
    except RecursionError:
        raise ValueError("the value is nested too deeply, or contains itself") from None


def decode(value: object, annotation: Any) -> Any:
    """Converts a parsed JSON value to the annotated type. Raises ValueError if it does not fit."""
    if type(value) is annotation:
        return value

    if needs_pydantic(annotation):
        return pydantic_adapter(annotation).validate_json(json.dumps(value))
    if has_alias(annotation):  # msgspec overflows the stack on a recursive one
        return _decode_parts(value, annotation, TypeError("it is a recursive alias"))
    try:
        return msgspec.convert(value, annotation, str_keys=True, dec_hook=_decode_other)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None
    except (TypeError, NameError) as error:
        return _decode_parts(value, annotation, error)


def _decode_parts(value: object, annotation: Any, unsupported: Exception) -> Any:
    """Handles the unions that msgspec finds ambiguous. The first member that fits is used."""
    annotation = without_aliases(annotation)
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is list and isinstance(value, list):
        return [decode(item, parts[0]) for item in value]
    if origin is dict and isinstance(value, dict):
        return {decode(key, parts[0]): decode(item, parts[1]) for key, item in value.items()}
    if not is_union(annotation):
        raise ValueError(f"cannot convert JSON to {annotation}: {unsupported}")
    errors = []
    for member in parts:
        try:
            return decode(value, member)
        except ValueError as error:
            errors.append(str(error))
    raise ValueError("; ".join(errors))


def _model_output(model: Any) -> Any:
    return model.model_dump(mode="json", by_alias=True)


def plain(value: object, write_model: Callable[[Any], Any] = _model_output) -> Any:
    """The value as built-in types that `json` can write."""
    # Sets get a stable order, so that an unchanged job has an unchanged payload.
    if isinstance(value, set | frozenset):
        return sorted((plain(item, write_model) for item in value), key=repr)
    hook = functools.partial(_encode_other, write_model)
    return msgspec.to_builtins(value, str_keys=True, enc_hook=hook)


def _encode_other(write_model: Callable[[Any], Any], value: Any) -> Any:
    if hasattr(type(value), "model_dump"):
        return write_model(value)
    if isinstance(value, PurePath) or type(value).__module__ == "pydantic.networks":
        return str(value)
    # msgspec leaves subclasses of these to the hook.
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    if isinstance(value, str):
        return "".join(value)
    for kind in (int, float):
        if isinstance(value, kind):
            return kind(value)
    if _is_instance(value, "django.utils.functional", "Promise"):  # such as `gettext_lazy`
        return str(value)
    hint = "; pass its primary key" if _is_instance(value, "django.db.models", "Model") else ""
    if is_secret(value):
        hint = f"; {SECRET_ADVICE}"
    raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable{hint}")


def _is_instance(value: object, module: str, name: str) -> bool:
    """`isinstance` for a class of an optional library, without importing the library."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _decode_other(kind: Any, value: Any) -> Any:
    if hasattr(kind, "model_validate_json"):
        return kind.model_validate_json(json.dumps(value))
    if isinstance(kind, type) and issubclass(kind, PurePath):
        return kind(value)
    return value  # msgspec rejects it unless it is an instance of `kind`


_to_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False, default=plain).encode
