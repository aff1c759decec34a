"""Decodes requests without holding the event loop for long.

A message of 4 MiB can hold two million empty jobs, which take seconds and a gigabyte to parse. So
the lists of a team's large message are counted first, in an outline that keeps their items as
bytes. These limits are far above those of any handler, which reports a smaller excess itself.
"""

from collections.abc import Callable, Iterator
from functools import cache
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import DecodeError, Message

from tocsin._convert.common import is_repeated
from tocsin_node.admission import RequestError, refuse_field
from tocsin_node.runtime.slicing import serve_others
from tocsin_node.runtime.turns import Turns
from tocsin_node.service.access.caller import Caller, Role

SMALL_BYTES_MAX = 64 * 1024  # decoded at once
ITEMS_MAX = 20_000  # in a list that is not inside another list
NESTED_ITEMS_MAX = 300_000  # in one field, other than strings, of all items of an outer list

Parse = Callable[[bytes], Message]
_Field = descriptor_pb2.FieldDescriptorProto


class Decoder:
    """Teams take turns to have one large message decoded, with pauses between the steps."""

    def __init__(self) -> None:
        self._large = Turns(1)

    async def decode(self, parse: Parse, data: bytes, caller: Caller) -> Message:
        """Raises RequestError if the message is malformed, or has far too many items."""
        try:
            if len(data) <= SMALL_BYTES_MAX:
                return parse(data)
            async with self._large.slot(caller.party):
                if not caller.has(Role.ADMIN):
                    kind: Any = parse(b"").DESCRIPTOR
                    for _ in _count(kind, data, "", is_nested=False):
                        await serve_others()
                message = parse(data)
                await serve_others()
                return message
        except DecodeError as error:
            raise RequestError("FIELD_INVALID", f"the request cannot be read: {error}") from None


def _count(kind: Descriptor, data: bytes, path: str, *, is_nested: bool) -> Iterator[None]:
    """Checks the lengths of a message's lists, and yields after each step.

    Concatenated messages parse as one that has the items of all, so one step counts a whole level.
    """
    outline = _outline(kind, is_nested).FromString(data)
    yield
    most = NESTED_ITEMS_MAX if is_nested else ITEMS_MAX
    for listed, items in outline.ListFields():
        field = kind.fields_by_number[listed.number]
        if len(items) > most:
            raise refuse_field(path + field.name, f"{len(items)} items", "far fewer")
        if field.message_type is None or not field.message_type.fields:
            continue
        joined = b"".join(items)
        if len(joined) > SMALL_BYTES_MAX:
            is_inside = is_nested or is_repeated(field)
            yield from _count(
                field.message_type, joined, f"{path}{field.name}.", is_nested=is_inside
            )


@cache
def _outline(kind: Descriptor, is_nested: bool) -> type[Message]:
    """A type with the counted fields of `kind`, in which a message or string is only bytes."""
    file = descriptor_pb2.FileDescriptorProto(name="outline.proto", syntax="proto3")
    outline = file.message_type.add(name="Outline")
    for field in kind.fields:
        if field.message_type is None and not is_repeated(field):
            continue
        if is_nested and field.type == _Field.TYPE_STRING:  # A valid batch can be full of names.
            continue
        is_delimited = field.type in (_Field.TYPE_MESSAGE, _Field.TYPE_STRING, _Field.TYPE_BYTES)
        item_type = _Field.TYPE_BYTES if is_delimited else _Field.TYPE_INT64
        outline.field.add(
            name=field.name, number=field.number, type=item_type, label=_Field.LABEL_REPEATED
        )
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Outline"))
