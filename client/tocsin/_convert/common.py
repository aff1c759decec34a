"""Conversions shared by all proto files: times, durations and enums."""

from __future__ import annotations

import enum
import functools
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar, cast

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from tocsin.schedule import instant

_E = TypeVar("_E", bound=enum.StrEnum)

INSTANTS_KEPT = 1_024  # that were read lately

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def timestamp(value: datetime) -> Timestamp:
    """An instant for the wire; refuses datetimes without a zone (ValueError)."""
    micros = (instant(value) - _EPOCH) // timedelta(microseconds=1)
    return Timestamp(seconds=micros // 1_000_000, nanos=micros % 1_000_000 * 1000)


def from_timestamp(value: Timestamp) -> datetime:
    return _utc(value.seconds, value.nanos // 1000)


@functools.lru_cache(maxsize=INSTANTS_KEPT)
def _utc(seconds: int, microseconds: int) -> datetime:
    """Runs that are told of together mostly have their times in common."""
    return _EPOCH + timedelta(seconds=seconds, microseconds=microseconds)


def optional_time(message: Any, name: str) -> datetime | None:
    """The instant in a message's field, or None if it is not set."""
    return from_timestamp(getattr(message, name)) if message.HasField(name) else None


def wire_duration(value: timedelta) -> Duration:
    result = Duration()
    result.FromTimedelta(value)
    return result


def from_duration(value: Duration) -> timedelta:
    return timedelta(seconds=value.seconds, microseconds=value.nanos // 1000)


def seconds(value: Duration) -> float:
    return value.seconds + value.nanos / 1e9


def optional_duration(message: Any, name: str) -> timedelta | None:
    return from_duration(getattr(message, name)) if message.HasField(name) else None


def to_enum(wrapper: Any, value: enum.StrEnum) -> Any:
    """The protocol's number for a value; the first member stands for "unset"."""
    return _numbers(wrapper, type(value))[value]


def from_enum(wrapper: Any, number: int, kind: type[_E]) -> _E:
    known: dict[int, _E] = _members(wrapper, kind)
    return known[number] if number in known else known[0]


@functools.cache
def _numbers(wrapper: Any, kind: type[enum.StrEnum]) -> dict[enum.StrEnum, int]:
    """Numbers by member: to look for them in the wrapper each time costs more than all else."""
    prefix = str(wrapper.Name(0)).removesuffix("UNSPECIFIED")
    unset, *others = kind
    return {unset: 0} | {each: wrapper.Value(f"{prefix}{each.value}") for each in others}


@functools.cache
def _members(wrapper: Any, kind: type[_E]) -> dict[int, _E]:
    """Members by number; a number that a newer node may send is not among them."""
    return {number: cast("_E", each) for each, number in _numbers(wrapper, kind).items()}
