"""Limits how many workers the leader waits for at once, by how fast they have been answering.

Answers that queue for seconds cause heartbeats, releases and reconnects, which delay them further.
So only as many turns may be open as have ended in the last `MEASURED_MS`. An answer then takes
about that long at most, however much CPU the leader has.

A dead worker never answers, and a timeout could not tell it from an overloaded leader. But a queue
keeps moving, and roughly in order. A turn therefore stops counting once a much later one has been
answered, or none at all for a while. This module reads no clock.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from typing import Generic, TypeVar

SIZE_MIN = 64
MEASURED_MS = 400
LOST_AFTER_MS = 300  # of silence, or between a turn and a later one that was answered

_Key = TypeVar("_Key")


class Window(Generic[_Key]):
    """Turns that await an answer. Times are on the monotonic clock.

    Attributes:
        turns: when each began or was last answered, oldest first.
    """

    def __init__(self, size_max: int) -> None:
        self.turns: OrderedDict[_Key, int] = OrderedDict()
        self._size_max = size_max
        self._ended_ms: deque[int] = deque(maxlen=size_max)
        self._heard_ms = -math.inf
        self._newest_answered_ms = -math.inf  # when that turn began

    def room(self) -> int:
        """How many more turns may begin, as of the last `expire`."""
        size = min(max(SIZE_MIN, len(self._ended_ms)), self._size_max)
        return max(0, size - len(self.turns))

    def begin(self, key: _Key, now_ms: int) -> None:
        self.turns.setdefault(key, now_ms)

    def extend(self, key: _Key, now_ms: int) -> None:
        """Records an answer after which the turn needs another."""
        if self._take_answer(key, now_ms):
            self.turns[key] = now_ms

    def end(self, key: _Key, now_ms: int) -> None:
        if self._take_answer(key, now_ms):
            self._ended_ms.append(now_ms)

    def expire(self, now_ms: int) -> None:
        while self._ended_ms and self._ended_ms[0] <= now_ms - MEASURED_MS:
            self._ended_ms.popleft()
        is_silent = now_ms - self._heard_ms >= LOST_AFTER_MS
        lost_ms = (now_ms if is_silent else self._newest_answered_ms) - LOST_AFTER_MS
        while self.turns and next(iter(self.turns.values())) <= lost_ms:
            self.turns.popitem(last=False)

    def _take_answer(self, key: _Key, now_ms: int) -> bool:
        began_ms = self.turns.pop(key, None)
        if began_ms is None:
            return False
        self._heard_ms = now_ms
        self._newest_answered_ms = max(self._newest_answered_ms, began_ms)
        return True
