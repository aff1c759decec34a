"""Lets reads leave out the shards that cannot answer, and collects those shards."""

import contextlib
from collections.abc import Iterator
from typing import Any

from tocsin._transport.search import headers
from tocsin.shards import _missing

ALLOW_PARTIAL = "tocsin-allow-partial"
MISSING_SHARDS = "tocsin-missing-shards"  # in a response: ids, separated by commas


@contextlib.contextmanager
def collecting(missing: set[int] | None) -> Iterator[None]:
    """Applies to the calls of the block. None requires complete results."""
    previous = _missing.set(missing)
    try:
        yield
    finally:
        _missing.reset(previous)


def metadata() -> tuple[tuple[str, str], ...]:
    return () if _missing.get() is None else ((ALLOW_PARTIAL, "1"),)


def note(trailing: Any) -> None:
    if (missing := _missing.get()) is not None and (
        shards := headers(trailing).get(MISSING_SHARDS)
    ):
        missing.update(map(int, shards.split(",")))
