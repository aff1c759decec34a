"""JSON for everyday Python values: dates, Decimal, UUID, enums, dataclasses and pydantic models.

msgspec does the conversions. It is imported only when a value is not plain JSON.
"""

from __future__ import annotations

import datetime
import functools
import json
import sys
import types
import typing
from pathlib import PurePath
from typing import Any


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
            return _to_json(_plain(value)).encode()
    except RecursionError:
        raise ValueError("the value is nested too deeply, or contains itself") from None


def decode(value: object, annotation: Any) -> Any:
    """Converts a parsed JSON value to the annotated type. Raises ValueError if it does not fit."""
    import msgspec  # noqa: PLC0415

    if _needs_pydantic(annotation):
        return _pydantic_adapter(annotation).validate_json(json.dumps(value))
    try:
        return msgspec.convert(value, annotation, str_keys=True, dec_hook=_decode_other)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None
    except (TypeError, NameError) as error:
        return _decode_parts(value, annotation, error)


def _needs_pydantic(annotation: Any) -> bool:
    """Whether it uses one of pydantic's own types or constraints, such as `PositiveInt`."""
    package = str(getattr(annotation, "__module__", "")).partition(".")[0]
    if package in ("pydantic", "pydantic_core", "annotated_types"):
        return "pydantic" in sys.modules
    return any(map(_needs_pydantic, typing.get_args(annotation)))


@functools.lru_cache(maxsize=1_024)
def _pydantic_adapter(annotation: Any) -> Any:
    return sys.modules["pydantic"].TypeAdapter(annotation)


def _decode_parts(value: object, annotation: Any, unsupported: Exception) -> Any:
    """Handles the unions that msgspec finds ambiguous. The first member that fits is used."""
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is list and isinstance(value, list):
        return [decode(item, parts[0]) for item in value]
    if origin is dict and isinstance(value, dict):
        return {decode(key, parts[0]): decode(item, parts[1]) for key, item in value.items()}
    if origin not in (typing.Union, types.UnionType):
        raise ValueError(f"cannot convert JSON to {annotation}: {unsupported}")
    errors = []
    for member in parts:
        try:
            return decode(value, member)
        except ValueError as error:
            errors.append(str(error))
    raise ValueError("; ".join(errors))


def _plain(value: object) -> Any:
    import msgspec  # noqa: PLC0415

    if isinstance(value, set | frozenset):
        # A stable order, so that an unchanged job has an unchanged payload.
        return sorted(map(_plain, value), key=repr)
    return msgspec.to_builtins(value, str_keys=True, enc_hook=_encode_other)


def _encode_other(value: Any) -> Any:
    if hasattr(type(value), "model_dump"):
        return value.model_dump(mode="json", by_alias=True)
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


_to_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False, default=_plain).encode
