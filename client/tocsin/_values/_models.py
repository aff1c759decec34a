"""Writes pydantic models in the form that validates back to the same model.

A model's usual dump is for output: it has serialization aliases, computed fields and defaults.
"""

import dataclasses
from collections import deque
from typing import Any

SECRET_ADVICE = "arguments are stored as plain text, so read a secret with ctx.secret(name)"  # noqa: S105
DUMP_OPTIONS: dict[str, Any] = {
    "mode": "json",
    "by_alias": False,
    "round_trip": True,
    "warnings": False,
}


def is_model(kind: Any) -> bool:
    return isinstance(kind, type) and hasattr(kind, "model_validate_json")


def generic_origin(kind: Any) -> Any:
    """`Page` for the model `Page[int]`, whose instances can be equal. Otherwise the type itself."""
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def _fields(kind: Any) -> Any:
    """The fields of a pydantic model or dataclass, by name."""
    return kind.model_fields if is_model(kind) else getattr(kind, "__pydantic_fields__", {})


def _computed_fields(model: Any) -> Any:
    fields = type(model).model_computed_fields
    # Early releases define it only for instances, and later ones deprecate that.
    return model.model_computed_fields if isinstance(fields, property) else fields


def is_secret(value: object) -> bool:
    return hasattr(type(value), "get_secret_value")


def is_left_to_default(model: Any, name: str) -> bool:
    """Whether a field is unset, and validation would give it the same value at any later time."""
    field = type(model).model_fields.get(name)
    if field is None or name in model.model_fields_set:
        return False
    value = getattr(model, name, None)
    if field.default_factory is None:
        return value is field.default or are_equal(value, field.default)
    kind: Any = type(value)
    if field.default_factory is kind and is_model(kind):
        return all(is_left_to_default(value, each) for each in kind.model_fields)
    # Any other factory, such as `date.today`, may return another value on the worker.
    if not isinstance(value, list | dict | set | frozenset | tuple) or value:
        return False
    default = field.get_default(call_default_factory=True, validated_data=vars(model))
    return are_equal(value, default)


def are_equal(one: Any, other: Any) -> bool:
    try:
        return bool(one == other)
    except ValueError, TypeError, ArithmeticError:  # such as arrays
        return repr(one) == repr(other)


def as_input(value: Any, dumped: Any) -> Any:
    """Rewrites a dump that was made with `DUMP_OPTIONS`, following the value that it came from."""
    kind = type(value)
    if getattr(kind, "__pydantic_root_model__", False):
        return as_input(value.root, dumped)
    if isinstance(dumped, dict) and (is_model(kind) or dataclasses.is_dataclass(kind)):
        written: dict[str, Any] = {}
        for name, item in dumped.items():
            if is_model(kind) and (
                name in _computed_fields(value) or is_left_to_default(value, name)
            ):
                continue
            put_field(written, kind, name, as_input(getattr(value, name, None), item))
        return written
    if isinstance(value, dict) and isinstance(dumped, dict) and len(value) == len(dumped):
        return dict(zip(dumped, map(as_input, value.values(), dumped.values()), strict=True))
    is_array = isinstance(value, list | tuple | deque | set | frozenset)
    if is_array and isinstance(dumped, list) and len(value) == len(dumped):
        items = list(map(as_input, value, dumped))
        return sorted(items, key=repr) if isinstance(value, set | frozenset) else items
    return dumped


def put_field(target: dict[str, Any], kind: Any, name: str, item: Any) -> None:
    """Stores a field's value where validation looks for it."""
    alias = getattr(_fields(kind).get(name), "validation_alias", None)
    if getattr(kind, "model_config", {}).get("validate_by_alias") is False:
        alias = None
    alias = getattr(alias, "choices", [alias])[0]
    path = getattr(alias, "path", [alias or name])
    place: Any = target
    for key, following in zip(path, [*path[1:], None], strict=True):
        if isinstance(place, list):
            place.extend([None] * (max(key + 1, -key) - len(place)))
        if following is None:
            place[key] = item
        elif (place[key] if isinstance(place, list) else place.get(key)) is None:
            place[key] = [] if isinstance(following, int) else {}
        place = place[key]


def fields_by_key(value: Any, names: list[str]) -> dict[Any, str | None] | None:
    """The keys that an object accepted when it was built from a mapping, each with its field.

    A key has no field if its item is not stored as it is. Returns None if the class has a
    validator that may read any key.
    """
    kind = type(value)
    decorators = getattr(kind, "__pydantic_decorators__", None)
    if decorators and (
        any(each.info.mode != "after" for each in decorators.model_validators.values())
        or any(each.info.mode == "before" for each in decorators.root_validators.values())
    ):
        return None
    keys: dict[Any, str | None] = dict.fromkeys(getattr(kind, "__dataclass_fields__", ()))
    keys.update(zip(getattr(kind, "__struct_encode_fields__", names), names, strict=True))
    if tag := getattr(getattr(kind, "__struct_config__", None), "tag_field", None):
        keys[tag] = None
    if is_model(kind):
        keys = {name: name for name in names if name in value.model_fields_set}
        keys.update(dict.fromkeys(value.model_extra or ()))
        for name, field in _computed_fields(value).items():
            keys[name] = keys[field.alias or name] = None
    elif getattr(kind, "__pydantic_config__", {}).get("extra") == "allow":
        return None
    for name, field in _fields(kind).items():
        for alias in getattr(field.validation_alias, "choices", [field.validation_alias]):
            path = getattr(alias, "path", [alias])
            keys[path[0]] = name if len(path) == 1 else None
    return keys
