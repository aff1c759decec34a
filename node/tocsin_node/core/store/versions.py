"""Past definitions of jobs, kept while something refers to them.

They are spread over several dicts, because resizing a single one would block the event loop for too
long. The version number selects the dict, so the order is the same on every replica.
"""

from collections.abc import Iterator, MutableMapping
from itertools import chain

import msgspec

from tocsin_node.core.model import JobSpec

PARTS = 64

Key = tuple[str, int]  # name of the job, and the version


class PastVersion(msgspec.Struct, gc=False):
    """A past definition of a job, and how many runs and ledger records refer to it."""

    spec: JobSpec
    uses: int


class PastVersions(MutableMapping[Key, PastVersion]):
    """Past definitions by job name and version, in the same order on every replica."""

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
        """The values in order; faster than `values`, which looks up each key."""
        return chain.from_iterable(part.values() for part in self._parts)
