"""The progress of a request that cancels or retries all runs that match a filter.

Such a request is applied by several commands, each for some of the runs. Only the request's counts
are stored, under its request id. No list of runs is needed, because `runs.concerns` can tell from a
run's own state whether the request has yet to change it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Self

_OPEN, _DONE = "sweeping", "swept"
_COPY = " copy"


@dataclass(frozen=True, slots=True)
class Sweep:
    """How many runs have matched and been changed so far, and whether the request is finished."""

    matched_count: int = 0
    changed_count: int = 0
    done: bool = False
    # True if a namespace's move copied this record from another shard, which did the counted work.
    is_copy: bool = field(default=False, repr=False)

    @classmethod
    def read(cls, text: str) -> Self:
        """Parses the output of `words`. Any other text means that the request has not begun."""
        word, *counts = text.removesuffix(_COPY).split(" ")
        if word not in (_OPEN, _DONE) or len(counts) != 2 or not all(map(str.isdecimal, counts)):
            return cls()
        return cls(int(counts[0]), int(counts[1]), word == _DONE, text.endswith(_COPY))

    def words(self) -> str:
        word = _DONE if self.done else _OPEN
        return f"{word} {self.matched_count} {self.changed_count}{_COPY * self.is_copy}"
