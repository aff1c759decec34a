"""Accepts one string in place of a list of strings."""

from collections.abc import Iterable
from typing import TypeVar

_T = TypeVar("_T")


def items(values: Iterable[_T]) -> tuple[_T, ...]:
    """The values as a tuple. A string is one value, instead of one for each character."""
    if isinstance(values, str) and values:
        return (values,)  # type: ignore[return-value]
    return tuple(values)
