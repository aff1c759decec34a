"""Counts a job's pending runs that were triggered for a time that has not come yet."""

from __future__ import annotations

from heapq import heappop, heappush


class Deferred:
    """Derived from the runs. No entry marks a run as due, so the count depends on the time."""

    __slots__ = ("_counts", "_times", "_total")

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}  # by due time; 0 after cancellations
        self._times: list[int] = []  # heap of the keys of `_counts`
        self._total = 0

    def add(self, due_ms: int) -> None:
        if due_ms not in self._counts:
            heappush(self._times, due_ms)
        self._counts[due_ms] = self._counts.get(due_ms, 0) + 1
        self._total += 1

    def remove(self, due_ms: int) -> None:
        if self._counts.get(due_ms):  # otherwise `count` has dropped it
            self._counts[due_ms] -= 1
            self._total -= 1
        if len(self._times) > 2 * self._total:
            self._counts = {time_ms: count for time_ms, count in self._counts.items() if count}
            self._times = sorted(self._counts)

    def count(self, now_ms: int) -> int:
        """How many are due after the state's time, which must never go back."""
        while self._times and self._times[0] <= now_ms:
            self._total -= self._counts.pop(heappop(self._times))
        return self._total
