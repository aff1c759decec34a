"""The base of all records, and helpers for names and instants."""

import functools
from datetime import UTC, datetime

import msgspec

DEFAULT_NAMESPACE = "default"
SECOND_MS = 1_000
DAY_MS = 24 * 3_600 * SECOND_MS


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An immutable record. It forms no reference cycles, so the garbage collector ignores it."""


def namespace_of(name: str) -> str:
    """The namespace in the name of a job or a run."""
    return name.partition("/")[0]


@functools.lru_cache(maxsize=10_000)
def utc_name(time_ms: int) -> str:
    """Formats a whole-second instant for a run name: 20261129T070000Z."""
    return datetime.fromtimestamp(time_ms // SECOND_MS, UTC).strftime("%Y%m%dT%H%M%SZ")


def utc_text(time_ms: int) -> str:
    """An instant for people: 2026-11-29T07:00:00.250Z."""
    at = datetime.fromtimestamp(time_ms // SECOND_MS, UTC)
    return f"{at:%Y-%m-%dT%H:%M:%S}.{time_ms % SECOND_MS:03}Z"
