"""Counts a job's pending runs that were triggered for a time that has not come yet."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from operator import itemgetter

CHUNK_MAX = 2_000  # times in one list, so that an insertion moves little memory

_last = itemgetter(-1)


class Deferred:
    """The due times of those runs, as a sorted list in chunks.

    No log entry marks a run as due, so the count depends on the time. Counting changes nothing,
    because readers count with their node's clock, and rules with the time of their entry.
    """

    __slots__ = ("_chunks",)

    def __init__(self) -> None:
        self._chunks: list[list[int]] = []  # none is empty

    def add(self, due_ms: int) -> None:
        chunks = self._chunks
        if not chunks:
            chunks.append([due_ms])
            return
        at = bisect_left(chunks, due_ms, hi=len(chunks) - 1, key=_last)
        insort(chunk := chunks[at], due_ms)
        if len(chunk) > CHUNK_MAX:
            chunks[at : at + 1] = chunk[: CHUNK_MAX // 2], chunk[CHUNK_MAX // 2 :]

    def remove(self, due_ms: int) -> None:
        """Removes a time that was added."""
        at = bisect_left(self._chunks, due_ms, key=_last)
        chunk = self._chunks[at]
        del chunk[bisect_left(chunk, due_ms)]
        if not chunk:
            del self._chunks[at]

    def count(self, now_ms: int) -> int:
        """How many are due after an instant."""
        later = self._chunks[bisect_right(self._chunks, now_ms, key=_last) :]
        return sum(map(len, later)) - bisect_right(later[0], now_ms) if later else 0
