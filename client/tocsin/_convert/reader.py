"""Builds a public dataclass from a message that has the same field names."""

import dataclasses
import enum
import functools
import operator
import typing
from collections.abc import Callable
from typing import Any, TypeVar

from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message import Message

from tocsin._convert.common import from_duration, from_enum, from_timestamp, is_repeated

_T = TypeVar("_T")
_Convert = Callable[[Any], Any]

_WELL_KNOWN: dict[str, _Convert] = {
    "google.protobuf.Timestamp": from_timestamp,
    "google.protobuf.Duration": from_duration,
}


def read(kind: type[_T], message: Message) -> _T:
    """Copies each field of the dataclass `kind` from `message`, including nested messages.

    Repeated fields become tuples, and maps become dicts sorted by key. An unset field is None if
    its annotation allows that.
    """
    getters = _getters(typing.cast("Any", kind), message.DESCRIPTOR)
    return kind(**{name: get(message) for name, get in getters})


def read_optional(kind: type[_T], message: Message, name: str) -> _T | None:
    """Reads the message in the field `name`, or returns None if it is unset."""
    return read(kind, getattr(message, name)) if message.HasField(name) else None


@functools.cache
def _getters(kind: Any, descriptor: Any) -> list[tuple[str, _Convert]]:
    hints = typing.get_type_hints(kind)
    names = (field.name for field in dataclasses.fields(kind) if field.init)
    return [(name, _getter(descriptor.fields_by_name[name], hints[name])) for name in names]


def _getter(field: Any, hint: Any) -> _Convert:
    name, get = field.name, operator.attrgetter(field.name)
    if is_repeated(field) and field.message_type and field.message_type.GetOptions().map_entry:
        return lambda message: dict(sorted(get(message).items()))
    convert = _converter(field, hint)
    if is_repeated(field):
        return lambda message: tuple(map(convert, get(message)))
    if type(None) not in typing.get_args(hint):
        return lambda message: convert(get(message))
    if field.has_presence:
        return lambda message: convert(get(message)) if message.HasField(name) else None
    return lambda message: convert(get(message)) if get(message) else None


def value_reader(field: Any, hint: Any) -> _Convert | None:
    """Converts the value of a field that is set and is no map. None if it needs no conversion."""
    if is_repeated(field):
        convert = _converter(field, hint)
        return lambda value: tuple(map(convert, value))
    return _converter(field, hint) if field.enum_type or field.message_type else None


def _converter(field: Any, hint: Any) -> _Convert:
    """Converts one value of a field."""
    if field.enum_type:
        wrapper = EnumTypeWrapper(field.enum_type)
        return functools.lru_cache(functools.partial(from_enum, wrapper, kind=_class_in(hint)))
    if field.message_type:
        well_known = _WELL_KNOWN.get(field.message_type.full_name)
        return well_known or functools.partial(read, _class_in(hint))
    return lambda value: value


def _class_in(hint: Any) -> Any:
    """The dataclass or enum in an annotation such as `Sequence[Weekday | str]`."""
    if dataclasses.is_dataclass(hint) or isinstance(hint, enum.EnumType):
        return hint
    return next(filter(None, map(_class_in, typing.get_args(hint))), None)
