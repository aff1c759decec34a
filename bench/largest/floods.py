"""Invalid messages in which one list has as many empty items as fit."""

from collections.abc import Iterator

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from bench.largest.team import ROOM_BYTES
from tocsin._convert.common import is_repeated

Path = tuple[FieldDescriptor, ...]
_TEXTS = FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES


def lists(kind: Descriptor, above: Path = ()) -> Iterator[Path]:
    """The path to each repeated field of a message, at any depth."""
    for field in kind.fields:
        if is_repeated(field):
            yield (*above, field)
        if field.message_type is not None and not field.message_type.GetOptions().map_entry:
            yield from lists(field.message_type, (*above, field))


def flooded(valid: Message, path: Path) -> bytes:
    """A valid message with one item in each list, and a flood at the end of the path."""
    field, below = path[0], path[1:]
    rest = type(valid)()
    rest.CopyFrom(valid)
    _shorten(rest)
    inner = getattr(rest, field.name)
    if not below:
        return rest.SerializeToString() + _flood(field, ROOM_BYTES - rest.ByteSize())
    if is_repeated(field):
        inner = inner[0] if inner else inner.add()
    data = flooded(inner, below)
    rest.ClearField(field.name)
    return rest.SerializeToString() + _delimited(field, data)


def _shorten(message: Message) -> None:
    for field, value in message.ListFields():
        if is_repeated(field) and hasattr(value, "extend"):
            del value[1:]
        elif field.message_type is not None and not is_repeated(field):
            _shorten(value)


def _flood(field: FieldDescriptor, size_bytes: int) -> bytes:
    if field.message_type is None and field.type not in _TEXTS:
        return _delimited(field, b"\x01" * size_bytes)
    item = _delimited(field, b"a" if field.type in _TEXTS else b"")
    return item * (size_bytes // len(item))


def _delimited(field: FieldDescriptor, data: bytes) -> bytes:
    return _varint(field.number << 3 | 2) + _varint(len(data)) + data


def _varint(number: int) -> bytes:
    low, high = number & 0x7F, number >> 7
    return bytes([low | 0x80]) + _varint(high) if high else bytes([low])
