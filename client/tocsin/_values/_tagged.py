"""A JSON form for values that the usual form cannot restore, such as those of an ambiguous union.

It is `[TAG, tree]`, and the annotation directs both writing and reading. In the tree, a union is
`[member, value]`, a mapping is a list of pairs, an object has its fields by name, and bytes are
always Base64. A member is looked up only in the annotation, so a payload cannot name other classes.
"""

import collections.abc
import dataclasses
import itertools
import json
import typing
from collections.abc import Iterable
from typing import Any

from tocsin._values import _json
from tocsin._values._annotations import is_union, needs_pydantic, pydantic_adapter, without_aliases
from tocsin._values._compare import differences
from tocsin._values._models import (
    fields_by_key,
    generic_origin,
    is_left_to_default,
    is_model,
    put_field,
)

TAG = "tocsin.tagged.v1"

_ARRAYS: dict[Any, Any] = {
    **{kind: kind for kind in (list, tuple, set, frozenset, collections.deque)},
    collections.abc.Sequence: list,
    collections.abc.Set: frozenset,
}
_MAPPINGS = (dict, collections.abc.Mapping)


def is_tagged(form: object) -> bool:
    return isinstance(form, list) and len(form) == 2 and form[0] == TAG


def write(value: Any, annotation: Any) -> Any:
    return [TAG, _write(value, annotation)]


def read(form: Any, annotation: Any) -> Any:
    """Raises ValueError if the form does not fit the annotation."""
    try:
        return _read(form[1], annotation)
    except (TypeError, LookupError, AttributeError, NameError) as error:
        raise ValueError(f"the value does not fit {annotation}: {error}") from None


def _write(value: Any, annotation: Any) -> Any:
    annotation = without_aliases(annotation)
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return _write(value, parts[0])
    if is_union(annotation):
        return _write_member(value, parts)
    if origin in _ARRAYS and parts:
        if not isinstance(value, list | tuple | set | frozenset | collections.deque):
            raise TypeError("expected an array")
        items = list(map(_write, value, _item_types(origin, parts, len(value))))
        return sorted(items, key=repr) if isinstance(value, set | frozenset) else items
    if origin in _MAPPINGS and parts:
        return [[_write(key, parts[0]), _write(item, parts[1])] for key, item in value.items()]
    if (fields := _field_types(annotation)) is None:
        return json.loads(_json.encode(value))
    if typing.is_typeddict(annotation):
        return {name: _write(item, fields[name]) for name, item in value.items()}
    if generic_origin(type(value)) is not generic_origin(origin or annotation):
        raise TypeError(f"expected {annotation}")
    items_by_name = {name: getattr(value, name) for name in fields}
    if is_model(annotation):
        for name, field in annotation.model_fields.items():
            if field.exclude or is_left_to_default(value, name):
                del items_by_name[name]
        items_by_name |= value.model_extra or {}
    return {name: _write(item, fields.get(name, Any)) for name, item in items_by_name.items()}


def _write_member(value: Any, members: Iterable[Any]) -> Any:
    """Uses the member that changes the value least."""
    found = []
    for member in members:
        try:
            form = _write(value, member)
            changes = [each.severity for each in differences(value, _read(form, member), "")]
        except ValueError, TypeError, LookupError, AttributeError:
            continue
        if not changes:
            return [_name(member), form]
        found.append((sorted(changes, reverse=True), [_name(member), form]))
    return min(found, key=lambda each: each[0])[1]  # raises ValueError if none fits


def _read(form: Any, annotation: Any) -> Any:
    annotation = without_aliases(annotation)
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        value = _read(form, parts[0])
        if needs_pydantic(annotation):
            return pydantic_adapter(annotation).validate_python(value)
        if any(type(each).__module__ == "msgspec" for each in parts[1:]):
            return _json.decode(json.loads(_json.encode(value)), annotation)
        return value
    if is_union(annotation):
        return _read(form[1], {_name(member): member for member in parts}[form[0]])
    if origin in _ARRAYS and parts:
        if not isinstance(form, list):
            raise TypeError("expected an array")
        return _ARRAYS[origin](map(_read, form, _item_types(origin, parts, len(form))))
    if origin in _MAPPINGS and parts:
        return {_read(key, parts[0]): _read(item, parts[1]) for key, item in form}
    if (fields := _field_types(annotation)) is None:
        return _json.decode(form, annotation)
    values: dict[str, Any] = {}
    for name, item in form.items():
        put_field(values, annotation, name, _read(item, fields.get(name, Any)))
    if is_model(annotation):
        is_root = annotation.__pydantic_root_model__
        model = annotation.model_validate(values["root"] if is_root else values)
        known = fields_by_key(model, list(fields))
        if known is not None and (lost := form.keys() - fields.keys() - known.keys()):
            raise ValueError(f"{annotation.__name__} has no field {min(lost)!r}")
        return model
    if missing := set(getattr(annotation, "__required_keys__", ())) - values.keys():
        raise ValueError(f"missing {', '.join(sorted(missing))}")
    return annotation(**values)


def _item_types(origin: Any, parts: tuple[Any, ...], count: int) -> Iterable[Any]:
    if origin is not tuple or parts[-1] is Ellipsis:
        return itertools.repeat(parts[0])
    if count != len(parts):
        raise ValueError(f"expected {len(parts)} items, got {count}")
    return parts


def _field_types(annotation: Any) -> dict[str, Any] | None:
    if is_model(annotation):
        return {name: field.annotation for name, field in annotation.model_fields.items()}
    if typing.is_typeddict(annotation):
        return typing.get_type_hints(annotation)
    if isinstance(annotation, type) and dataclasses.is_dataclass(annotation):
        hints = typing.get_type_hints(annotation, include_extras=True)
        return {each.name: hints[each.name] for each in dataclasses.fields(annotation) if each.init}
    return None


def _name(member: Any) -> str:
    """A union member's name, which stays the same if its class moves to another module."""
    origin, parts = typing.get_origin(member), typing.get_args(member)
    if origin is typing.Annotated:
        return _name(parts[0])
    if parts:
        outer = "Union" if is_union(member) else _name(origin)
        return f"{outer}[{', '.join(map(_name, parts))}]"
    return str(getattr(member, "__name__", member))
