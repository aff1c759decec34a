"""Compares the value that a function would receive with the one that was sent."""

import dataclasses
import datetime
import enum
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple
lazy from decimal import Decimal

from tocsin._values._models import (
    SECRET_ADVICE,
    are_equal,
    fields_by_key,
    generic_origin,
    is_left_to_default,
    is_model,
    is_secret,
)

_JSON_TYPES = (str, int, float, bool, list, dict, type(None))
_SEQUENCES = (list, tuple, deque)
_SETS = (set, frozenset)
_KEYS_SHOWN = 5
_BYTES = (bytes, bytearray)
_MISSING = object()


class Severity(enum.IntEnum):
    CONVERTED = 0  # as the annotation asks, such as text to a date
    DEGRADED = 1  # such as a date to text, for a parameter without an annotation
    LOST = 2


class Cause(enum.Enum):
    """The changes that some callers treat specially."""

    OTHER = enum.auto()
    UNKNOWN_KEY = enum.auto()
    REPEATED_KEY = enum.auto()
    TEXT_AS_BYTES = enum.auto()
    BYTES_AS_TEXT = enum.auto()
    CONTENT = enum.auto()  # bytes or an object lose content, which no validator explains


class Difference(NamedTuple):
    """One change. Its text never quotes a value, which may be confidential."""

    severity: Severity
    text: str
    cause: Cause = Cause.OTHER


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
        if getattr(type(got), "__pydantic_root_model__", False) and kind in _JSON_TYPES:
            yield from _validated(differences(sent, got.root, path), got)
            return
        change = _of_type(sent, got, path)
        yield change
        if change.severity is Severity.LOST:
            return
    yield from _in_value(sent, got, path, built)


def _of_type(sent: Any, got: Any, path: str) -> Difference:
    name = type(sent).__name__
    text = f"{path} is sent as {name}, but would arrive as {type(got).__name__}"
    if isinstance(sent, str) and isinstance(got, _BYTES) and sent.encode() != got:
        return Difference(Severity.LOST, f"{text}, read as Base64; pass bytes", Cause.TEXT_AS_BYTES)
    if isinstance(sent, _BYTES) and isinstance(got, str):
        return Difference(Severity.DEGRADED, f"{text}, in Base64", Cause.BYTES_AS_TEXT)
    severity = _change_of_type(sent, got)
    if severity is Severity.LOST and isinstance(sent, type(got)):
        return Difference(severity, f"{text}; add {name} to the annotation", Cause.CONTENT)
    return Difference(severity, text)


def _in_value(sent: Any, got: Any, path: str, built: bool) -> Iterator[Difference]:
    kind = type(sent)
    if isinstance(sent, Mapping) and _loses_repeats(sent, got):
        text = f"{path} would arrive with one value of each repeated key; pass lists"
        yield Difference(Severity.DEGRADED, text, Cause.REPEATED_KEY)
    if isinstance(sent, Mapping) and isinstance(got, Mapping):
        yield from _in_mapping(sent, got, path, built)
    elif isinstance(sent, _SEQUENCES + _SETS) and isinstance(got, _SEQUENCES + _SETS):
        yield from _in_items(sent, got, path, built)
    elif generic_origin(kind) is not generic_origin(type(got)):
        if isinstance(sent, Mapping) and (names := field_names(got)) is not None:
            yield from _validated(_in_keys(sent, got, path, names), got)
    elif isinstance(sent, datetime.time) and sent.tzinfo and not got.tzinfo:
        yield Difference(Severity.DEGRADED, f"{path} would arrive without its time zone")
    elif (names := field_names(sent)) is not None:
        yield from _in_fields(sent, got, path, names)
    elif not _is_same(sent, got):
        is_validated = kind in _JSON_TYPES and not built
        severity = Severity.CONVERTED if is_validated else Severity.LOST
        cause = Cause.CONTENT if isinstance(sent, _BYTES) else Cause.OTHER
        yield Difference(severity, f"{path} would arrive with another value", cause)


def _loses_repeats(sent: Any, got: Any) -> bool:
    """Whether a mapping such as Django's `QueryDict` arrives with only one value of a key."""
    return hasattr(sent, "getlist") and any(
        len(sent.getlist(key)) > 1 and not (isinstance(got, dict) and type(got.get(key)) is list)
        for key in sent
    )


def _in_keys(
    sent: Mapping[Any, Any], got: Any, path: str, names: list[str]
) -> Iterator[Difference]:
    """Compares a mapping with the object that was built from it."""
    if (fields := fields_by_key(got, names)) is None:
        return
    is_chosen = getattr(type(got), "model_config", {}).get("extra") == "ignore"
    for key, item in sent.items():
        place = f"{path}[{key!r}]"
        if key not in fields:
            text = f"{place} would be dropped, because {type(got).__name__} does not read that key"
            severity = Severity.DEGRADED if is_chosen else Severity.LOST
            yield Difference(severity, text, Cause.UNKNOWN_KEY)
        elif name := fields[key]:
            yield from differences(item, getattr(got, name, item), place)


def _validated(changes: Iterator[Difference], got: Any) -> Iterator[Difference]:
    """Accepts the changes that the validators of a newly built object may have made on purpose."""
    for change in changes:
        is_declared = change.cause is Cause.TEXT_AS_BYTES and is_model(type(got))
        if not is_declared and not (
            change.severity is Severity.LOST and change.cause is Cause.OTHER
        ):
            yield change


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
    for family in _SEQUENCES, _SETS, Mapping:
        if isinstance(sent, family) and isinstance(got, family):
            return Severity.CONVERTED
    if generic_origin(type(sent)) is generic_origin(type(got)):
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
        keys = ", ".join([repr(key) for key in sent if key not in got][:_KEYS_SHOWN])
        text = f"{path} would lose some of its keys ({keys})"
        yield Difference(Severity.LOST, text, Cause.UNKNOWN_KEY)
        return
    own = {key: key for key in got}
    is_by_key = all(key in own for key in sent)
    for key, other in zip(sent, (own[key] for key in sent) if is_by_key else got, strict=False):
        yield from differences(key, other, f"a key of {path}", built=built)
        yield from differences(sent[key], got[other], f"{path}[{key!r}]", built=built)


def _in_items(sent: Any, got: Any, path: str, built: bool) -> Iterator[Difference]:
    if isinstance(sent, _SETS) != isinstance(got, _SETS):
        # Reported as a change of type. A set has no order, so any member stands for the others.
        if isinstance(got, _SETS) and len(set(map(type, got))) == 1:
            for index, item in enumerate(sent):
                found = differences(item, next(iter(got)), f"{path}[{index}]")
                yield from (each for each in found if each.cause is Cause.UNKNOWN_KEY)
        return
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


def _is_compared(value: Any, name: str) -> bool:
    """False for a field that a dataclass or an attrs class leaves out of `==`."""
    if attributes := getattr(type(value), "__attrs_attrs__", None):
        return bool(getattr(attributes, name).eq)
    return getattr(getattr(value, "__dataclass_fields__", {}).get(name), "compare", True)


def _in_fields(sent: Any, got: Any, path: str, names: list[str]) -> Iterator[Difference]:
    model = is_model(type(sent))
    for name in names:
        item, other = getattr(sent, name, _MISSING), getattr(got, name, _MISSING)
        found = list(differences(item, other, f"{path}.{name}", built=True))
        if model and name in sent.model_fields_set and name not in got.model_fields_set:
            found.append(Difference(Severity.LOST, f"{path}.{name} would not arrive"))
        if found and model and type(sent).model_fields[name].exclude and not is_secret(item):
            yield Difference(Severity.LOST, f"{path}.{name} is excluded, so it would not arrive")
        elif _is_compared(sent, name):
            yield from found
        if model and name in got.model_fields_set and is_left_to_default(sent, name):
            yield Difference(Severity.DEGRADED, f"{path}.{name} is unset, but would arrive as set")
    if model:
        yield from _in_mapping(sent.model_extra or {}, got.model_extra or {}, path, True)
        if any(differences(sent.__pydantic_private__, got.__pydantic_private__, path)):
            yield Difference(Severity.DEGRADED, f"the private attributes of {path} are not sent")
