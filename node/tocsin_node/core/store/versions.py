"""Definitions that jobs had, for as long as something refers to them.

Owns how they are kept: in parts, since a dict that grows is copied, and one with all of them would
keep the event loop waiting for longer than anything else does. The parts follow from the log alone.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping
from itertools import chain

import msgspec

from tocsin_node.core.model import JobSpec

PARTS = 64

Key = tuple[str, int]  # name of the job, and the version


class PastVersion(msgspec.Struct, gc=False):
    """A definition that a job had, and how many runs, ranges and spans refer to it."""

    spec: JobSpec
    uses: int


class PastVersions(MutableMapping[Key, PastVersion]):
    """By job and version, in an order that is the same on every replica."""

    __slots__ = ("_parts",)

    def __init__(self) -> None:
        self._parts: list[dict[Key, PastVersion]] = [{} for _ in range(PARTS)]

    def __getitem__(self, key: Key) -> PastVersion:
        return self._parts[key[1] % PARTS][key]

    def __setitem__(self, key: Key, past: PastVersion) -> None:
        self._parts[key[1] % PARTS][key] = past

    def __delitem__(self, key: Key) -> None:
        del self._parts[key[1] % PARTS][key]

    def __iter__(self) -> Iterator[Key]:
        return chain.from_iterable(self._parts)

    def __len__(self) -> int:
        return sum(map(len, self._parts))

    def each(self) -> Iterator[PastVersion]:
        """The values, in the same order: `values` would look each up."""
        return chain.from_iterable(part.values() for part in self._parts)
