"""Conversions shared by all proto files: times, durations and enums."""

import enum
import functools
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar, cast

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from tocsin.schedule import instant

_E = TypeVar("_E", bound=enum.StrEnum)

INSTANTS_KEPT = 1_024  # in the cache of decoded timestamps

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def timestamp(value: datetime) -> Timestamp:
    """Converts an aware datetime. Raises ValueError for a naive one."""
    micros = (instant(value) - _EPOCH) // timedelta(microseconds=1)
    return Timestamp(seconds=micros // 1_000_000, nanos=micros % 1_000_000 * 1000)


def from_timestamp(value: Timestamp) -> datetime:
    return _utc(value.seconds, value.nanos // 1000)


@functools.lru_cache(maxsize=INSTANTS_KEPT)
def _utc(seconds: int, microseconds: int) -> datetime:
    """Cached, because the runs in one response usually share their times."""
    return _EPOCH + timedelta(seconds=seconds, microseconds=microseconds)


def optional_time(message: Any, name: str) -> datetime | None:
    """The instant in a message's field, or None if it is not set."""
    return from_timestamp(getattr(message, name)) if message.HasField(name) else None


def wire_duration(value: timedelta) -> Duration:
    result = Duration()
    result.FromTimedelta(value)
    return result


def from_duration(value: Duration) -> timedelta:
    return timedelta(0, value.seconds, value.nanos // 1000)


def seconds(value: Duration) -> float:
    return value.seconds + value.nanos / 1e9


def optional_duration(message: Any, name: str) -> timedelta | None:
    return from_duration(getattr(message, name)) if message.HasField(name) else None


def is_repeated(field: Any) -> bool:
    # `label` is deprecated in newer releases, and `is_repeated` is missing from older ones.
    repeated = getattr(field, "is_repeated", None)
    return bool(field.label == field.LABEL_REPEATED if repeated is None else repeated)


def to_enum(wrapper: Any, value: enum.StrEnum) -> Any:
    """The protocol's number for a value; the first member stands for "unset"."""
    return _numbers(wrapper, type(value))[value]


def from_enum(wrapper: Any, number: int, kind: type[_E]) -> _E:
    known: dict[int, _E] = _members(wrapper, kind)
    return known[number] if number in known else known[0]


@functools.cache
def _numbers(wrapper: Any, kind: type[enum.StrEnum]) -> dict[enum.StrEnum, int]:
    """The protocol number of each member. Cached, because lookups in the wrapper are slow."""
    prefix = str(wrapper.Name(0)).removesuffix("UNSPECIFIED")
    unset, *others = kind
    return {unset: 0} | {each: wrapper.Value(f"{prefix}{each.value}") for each in others}


@functools.cache
def _members(wrapper: Any, kind: type[_E]) -> dict[int, _E]:
    """The member for each protocol number that this release knows."""
    return {number: cast("_E", each) for each, number in _numbers(wrapper, kind).items()}
