"""What one attempt remembers of its triggers, to derive their keys; see client/_work_ids.py."""

import heapq
import threading


class Tally:
    """Numbers the equal triggers of an attempt, from 1. The attempt's threads share it.

    Attributes:
        checkpoint: the newest one that this attempt has saved, if any.
        failed_calls: the request IDs of the calls that have given numbers back.
    """

    def __init__(self) -> None:
        self.checkpoint: bytes | None = None
        self.failed_calls: set[str] = set()
        self._lock = threading.Lock()
        self._counts: dict[bytes, int] = {}
        self._returned: dict[bytes, list[int]] = {}  # heaps

    def take(self, digest: bytes) -> int:
        """Returns the lowest number that no trigger with this digest has."""
        with self._lock:
            if returned := self._returned.get(digest):
                return heapq.heappop(returned)
            number = self._counts[digest] = self._counts.get(digest, 0) + 1
            return number

    def give_back(self, digest: bytes, number: int) -> None:
        with self._lock:
            heapq.heappush(self._returned.setdefault(digest, []), number)
