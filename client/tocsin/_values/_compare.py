"""Compares the value that a function would receive with the one that was sent."""

from __future__ import annotations

import dataclasses
import datetime
import enum
from collections import deque
from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Any, NamedTuple

from tocsin._values._models import (
    SECRET_ADVICE,
    are_equal,
    is_left_to_default,
    is_model,
    is_secret,
)

_JSON_TYPES = (str, int, float, bool, list, dict, type(None))
_SEQUENCES = (list, tuple, deque)
_SETS = (set, frozenset)
_MISSING = object()


class Severity(enum.IntEnum):
    CONVERTED = 0  # as the annotation asks, such as text to a date
    DEGRADED = 1  # such as a date to text, for a parameter without an annotation
    LOST = 2


class Difference(NamedTuple):
    """One change. Its text never quotes a value, which may be confidential."""

    severity: Severity
    text: str


def differences(sent: Any, got: Any, path: str, *, built: bool = False) -> Iterator[Difference]:
    """Yields the changes from `sent` to `got`.

    Args:
        built: The value is part of an object, so validators have already been applied to it.
    """
    kind = type(sent)
    if is_secret(sent):
        if not are_equal(sent, got):
            yield Difference(Severity.LOST, f"{path} is a {kind.__name__}: {SECRET_ADVICE}")
        return
    if kind is not type(got):
        severity = _change_of_type(sent, got)
        text = f"{path} is sent as {kind.__name__}, but would arrive as {type(got).__name__}"
        if severity is Severity.LOST and isinstance(sent, type(got)):
            text += f"; add {kind.__name__} to the annotation"
        yield Difference(severity, text)
        if severity is Severity.LOST:
            return
    if isinstance(sent, Mapping) and isinstance(got, Mapping):
        yield from _in_mapping(sent, got, path, built)
    elif isinstance(sent, _SEQUENCES + _SETS) and isinstance(got, _SEQUENCES + _SETS):
        yield from _in_items(sent, got, path, built)
    elif kind is not type(got):
        return
    elif (names := field_names(sent)) is not None:
        yield from _in_fields(sent, got, path, names)
    elif not _is_same(sent, got):
        is_validated = kind in _JSON_TYPES and not built
        severity = Severity.CONVERTED if is_validated else Severity.LOST
        yield Difference(severity, f"{path} would arrive with another value")


def field_names(value: Any) -> list[str] | None:
    """The fields of a model, dataclass or similar object. None for other values."""
    kind = type(value)
    if is_model(kind):
        return list(kind.model_fields)
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    if hasattr(kind, "__attrs_attrs__"):
        return [field.name for field in kind.__attrs_attrs__]
    return list(kind.__struct_fields__) if hasattr(kind, "__struct_fields__") else None


def _change_of_type(sent: Any, got: Any) -> Severity:
    if isinstance(sent, _SEQUENCES) and isinstance(got, _SEQUENCES):
        return Severity.CONVERTED
    if isinstance(sent, _SETS) and isinstance(got, _SETS):
        return Severity.CONVERTED
    if isinstance(sent, Mapping) and isinstance(got, Mapping):
        return Severity.CONVERTED
    if field_names(sent) is None and _is_same(sent, got):
        return Severity.CONVERTED
    if got is None or (isinstance(sent, int) and isinstance(got, float)):  # dropped or rounded
        return Severity.LOST
    if type(sent) in _JSON_TYPES and type(got) is not str:
        return Severity.CONVERTED
    if type(got) in _JSON_TYPES:
        return Severity.DEGRADED
    if isinstance(sent, (*_JSON_TYPES, tuple)):
        return Severity.CONVERTED
    # Values with the same text, such as a `PurePath` and a `Path`, or members of two enums.
    texts = {str(getattr(each, "value", each)) for each in (sent, got)}
    return Severity.DEGRADED if field_names(sent) is None and len(texts) == 1 else Severity.LOST


def _is_same(sent: Any, got: Any) -> bool:
    if isinstance(sent, datetime.datetime) and isinstance(got, datetime.datetime):
        # A zone becomes its offset. `==` is false for such a pair while the clocks change.
        return sent.utcoffset() == got.utcoffset() and (
            sent.replace(tzinfo=None) == got.replace(tzinfo=None)
        )
    if isinstance(sent, Decimal) and isinstance(got, Decimal) and sent.is_nan():
        return got.is_nan()
    kind: Any = type(sent)
    has_no_equality = kind.__eq__ is object.__eq__ and not isinstance(sent, enum.Enum)
    return (has_no_equality and kind is type(got)) or are_equal(sent, got)


def _in_mapping(
    sent: Mapping[Any, Any], got: Mapping[Any, Any], path: str, built: bool
) -> Iterator[Difference]:
    if len(got) < len(sent):
        yield Difference(Severity.LOST, f"{path} would lose some of its keys")
        return
    own = {key: key for key in got}
    is_by_key = all(key in own for key in sent)
    for key, other in zip(sent, (own[key] for key in sent) if is_by_key else got, strict=False):
        yield from differences(key, other, f"a key of {path}", built=built)
        yield from differences(sent[key], got[other], f"{path}[{key!r}]", built=built)


def _in_items(sent: Any, got: Any, path: str, built: bool) -> Iterator[Difference]:
    if isinstance(sent, _SETS) != isinstance(got, _SETS):
        return  # reported as a change of type
    if len(sent) != len(got):
        severity = Severity.LOST if built or isinstance(sent, _SETS) else Severity.CONVERTED
        yield Difference(severity, f"{path} would arrive with another length")
        return
    if isinstance(sent, _SETS):
        own = {item: item for item in got}
        pairs = [(item, own.pop(item)) for item in sent if item in own]
        rest = sorted((item for item in sent if item not in got), key=str)
        pairs += zip(rest, sorted(own, key=str), strict=False)
    else:
        pairs = list(zip(sent, got, strict=True))
    for index, (item, other) in enumerate(pairs):
        yield from differences(item, other, f"{path}[{index}]", built=built)


def _in_fields(sent: Any, got: Any, path: str, names: list[str]) -> Iterator[Difference]:
    model = is_model(type(sent))
    for name in names:
        item, other = getattr(sent, name, _MISSING), getattr(got, name, _MISSING)
        found = list(differences(item, other, f"{path}.{name}", built=True))
        if model and name in sent.model_fields_set and name not in got.model_fields_set:
            found.append(Difference(Severity.LOST, f"{path}.{name} would not arrive"))
        if found and model and type(sent).model_fields[name].exclude and not is_secret(item):
            yield Difference(Severity.LOST, f"{path}.{name} is excluded, so it would not arrive")
        elif getattr(getattr(sent, "__dataclass_fields__", {}).get(name), "compare", True):
            yield from found
        if model and name in got.model_fields_set and is_left_to_default(sent, name):
            yield Difference(Severity.DEGRADED, f"{path}.{name} is unset, but would arrive as set")
    if model:
        yield from _in_mapping(sent.model_extra or {}, got.model_extra or {}, path, True)
        if any(differences(sent.__pydantic_private__, got.__pydantic_private__, path)):
            yield Difference(Severity.DEGRADED, f"the private attributes of {path} are not sent")
