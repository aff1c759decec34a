"""Pairs stored enums with proto enums by name: `Overlap.SKIP` is `OVERLAP_POLICY_SKIP`."""

from collections.abc import Iterable
from enum import Enum
from typing import Any, TypeVar

_T = TypeVar("_T", bound=Enum | str)


def to_proto(values: Iterable[_T], proto: Any) -> dict[_T, Any]:
    """The proto number of each value. Raises ValueError if the proto enum lacks one."""
    prefix = proto.Name(0).removesuffix("UNSPECIFIED")
    return {
        value: proto.Value(prefix + (value.name if isinstance(value, Enum) else str(value).upper()))
        for value in values
    }


def from_proto(values: Iterable[_T], proto: Any) -> dict[int, _T]:
    """The value of each proto number, in the proto's order."""
    return dict(sorted((number, value) for value, number in to_proto(values, proto).items()))
