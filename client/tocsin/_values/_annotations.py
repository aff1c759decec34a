"""Questions about type annotations."""

import functools
import sys
import typing
from typing import Any


def is_union(annotation: Any) -> bool:
    return typing.get_origin(annotation) is typing.Union


def without_aliases(annotation: Any, within: tuple[Any, ...] = ()) -> Any:
    """Replaces each `type` alias with its value. A recursive one is expanded once."""
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    alias = origin or annotation
    if _is_alias(alias):
        if alias in within:
            return annotation
        value = alias.__value__
        if given := dict(zip(alias.__type_params__, parts, strict=False)):
            if isinstance(value, typing.TypeVar):
                value = given[value]
            elif free := getattr(value, "__parameters__", ()):
                value = value[tuple(given.get(each, each) for each in free)]
        return without_aliases(value, (*within, alias))
    resolved = tuple(without_aliases(part, within) for part in parts)
    if all(new is old for new, old in zip(resolved, parts, strict=True)):
        return annotation
    generic: Any = typing.Union if is_union(annotation) else origin
    return generic[resolved]


def has_alias(annotation: Any) -> bool:
    if _is_alias(getattr(annotation, "__origin__", annotation)):
        return True
    return any(map(has_alias, getattr(annotation, "__args__", ())))


def _is_alias(annotation: Any) -> bool:
    return type(annotation).__name__ == "TypeAliasType"  # from `typing` or `typing_extensions`


def needs_pydantic(annotation: Any) -> bool:
    """Whether it uses one of pydantic's own types or constraints, such as `PositiveInt`."""
    package = str(getattr(annotation, "__module__", "")).partition(".")[0]
    if package in ("pydantic", "pydantic_core", "annotated_types"):
        return "pydantic" in sys.modules
    return any(map(needs_pydantic, typing.get_args(annotation)))


def pydantic_adapter(annotation: Any) -> Any:
    # Unions with the same members in another order are equal, but decode differently.
    return _adapter(annotation, repr(annotation))


@functools.lru_cache(maxsize=1_024)
def _adapter(annotation: Any, text: str) -> Any:
    return sys.modules["pydantic"].TypeAdapter(annotation)


def has_only_json_scalars(annotation: Any) -> bool:
    """Whether it is built only from text, numbers and None, such as `list[str] | None`."""
    parts = typing.get_args(annotation)
    if typing.get_origin(annotation) is typing.Annotated:
        parts = parts[:1]
    if parts:
        return all(map(has_only_json_scalars, parts))
    return annotation in (str, int, float, bool, type(None), ...)
