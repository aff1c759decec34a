"""Lets records and commands gain fields without changing the bytes of an earlier schema.

Append the field with a default, and name the command schema that introduces it:

    owner: Annotated[str, Since(5)] = ""

msgspec writes every field of a positional record, so encoders pass values through `trimmed`.
"""

import functools
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar, get_args

from msgspec import Struct, structs

FIRST_RELEASED_SCHEMA = 4

_S = TypeVar("_S", bound=Struct)
_SCALARS = frozenset({str, bytes, int, bool, type(None)})


@dataclass(frozen=True)
class Since:
    """Marks a field that was added in command schema `schema`.

    The field must come after the original fields, and keep its default until the cluster uses that
    schema.
    """

    schema: int


class _Added(NamedTuple):
    name: str
    default: object
    schema: int


class _Layout(NamedTuple):
    added: tuple[_Added, ...]  # last field first
    nested: tuple[int, ...]  # positions of fields that may contain records with `Since` fields


def trimmed(value: Any, schema: int = FIRST_RELEASED_SCHEMA) -> Any:
    """Prepares a value for encoding, so that a node with an older schema can read it.

    It omits each record's trailing fields that are newer than `schema` and have their defaults.
    """
    kind: Any = type(value)
    if kind is tuple or kind is list:
        if _SCALARS.issuperset(map(type, value)):
            return value
        return [trimmed(item, schema) for item in value]
    layout = _layout(kind)
    if layout is None:
        return value
    fields = list(structs.astuple(value))
    for added in layout.added:
        if added.schema <= schema or fields[-1] != added.default:
            break
        fields.pop()
    for position in layout.nested:
        if position < len(fields):
            fields[position] = trimmed(fields[position], schema)
    tag = value.__struct_config__.tag
    return fields if tag is None else [tag, *fields]


def required_schema(value: Any) -> int:
    """The highest schema of any `Since` field in a value that is not at its default; else 1."""
    kind: Any = type(value)
    if kind is tuple or kind is list:
        return max(map(required_schema, value), default=1)
    layout = _layout(kind)
    if layout is None:
        return 1
    fields = structs.astuple(value)
    own = [each.schema for each in layout.added if getattr(value, each.name) != each.default]
    return max([1, *own, *(required_schema(fields[position]) for position in layout.nested)])


def for_schema(record: _S, schema: int) -> _S:
    """Resets the record's fields that are newer than `schema`. Nested records are not changed."""
    kind: Any = type(record)
    layout = _layout(kind)
    if layout is None:
        return record
    newer = {each.name: each.default for each in layout.added if each.schema > schema}
    return structs.replace(record, **newer) if newer else record


@functools.cache
def _layout(kind: type) -> _Layout | None:
    """Finds where a type has `Since` fields; None if its values never contain one."""
    if not _has_added(kind, set()):
        return None
    added: list[_Added] = []
    nested: list[int] = []
    for position, field in enumerate(structs.fields(kind)):
        arguments = get_args(field.type)
        since = next((each for each in arguments if isinstance(each, Since)), None)
        if since is not None:
            default = field.default_factory() if callable(field.default_factory) else field.default
            added.insert(0, _Added(field.name, default, since.schema))
        elif added:
            raise TypeError(f"{kind.__name__}.{field.name} follows an added field and needs Since")
        if _has_added(field.type if since is None else arguments[0], set()):
            nested.append(position)
    return _Layout(tuple(added), tuple(nested))


def _has_added(hint: object, seen: set[type]) -> bool:
    if isinstance(hint, type) and issubclass(hint, Struct) and hint not in seen:
        seen.add(hint)
        return any(_has_added(field.type, seen) for field in structs.fields(hint))
    return isinstance(hint, Since) or any(_has_added(each, seen) for each in get_args(hint))
