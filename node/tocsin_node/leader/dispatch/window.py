"""Limits how many workers the leader waits for at once, by how fast they have been answering.

Answers that queue for seconds cause heartbeats, releases and reconnects, which delay them further.
So only as many turns may be open as have ended in the last `MEASURED_MS`. An answer then takes
about that long at most, however much CPU the leader has.

A dead worker never answers, and a fixed timeout could not tell it from an overloaded leader. As in
TCP, a turn stops counting once it has taken several times as long as others do, and sooner if a
later one has been answered. This module reads no clock.
"""

from collections import OrderedDict, deque
from typing import Generic, TypeVar

SIZE_MIN = 32
MEASURED_MS = 400
OVERDUE_FACTOR = 3  # times the usual wait for an answer
OVERDUE_MS_MIN = 500
OVERTAKEN_MS_MIN = 50  # replaces that once a turn that began no earlier has been answered
OVERDUE_MS_MAX = 3_000
FORGOTTEN_MS = 5_000  # by then, the leader has closed a silent worker's session
SMOOTHING = 1 / 8  # the weight of each answer in the usual wait

_Key = TypeVar("_Key")


class Window(Generic[_Key]):
    """Turns that await an answer. Times are on the monotonic clock.

    Args:
        round_trips: how many one turn takes. It multiplies the least size and the measured time.

    Attributes:
        turns: when each began or was last answered, oldest first.
        overdue: the same for those that no longer count. Their answers still show the delay.
    """

    def __init__(self, size_max: int, *, round_trips: int = 1) -> None:
        self._round_trips = round_trips
        self.turns: OrderedDict[_Key, int] = OrderedDict()
        self.overdue: OrderedDict[_Key, int] = OrderedDict()
        self._ended_ms: deque[int] = deque(maxlen=size_max)
        self._usual_ms = OVERDUE_MS_MIN / OVERDUE_FACTOR
        self._newest_answered_ms = -1  # when that turn began

    def room(self) -> int:
        """How many more turns may begin, as of the last `expire`."""
        return max(0, max(SIZE_MIN * self._round_trips, len(self._ended_ms)) - len(self.turns))

    def is_empty(self) -> bool:
        return not (self.turns or self.overdue)

    def begin(self, key: _Key, now_ms: int) -> None:
        self.overdue.pop(key, None)
        self.turns.setdefault(key, now_ms)

    def extend(self, key: _Key, now_ms: int) -> None:
        """Records an answer after which the turn needs another."""
        if self._take_answer(key, now_ms):
            self.turns[key] = now_ms

    def end(self, key: _Key, now_ms: int) -> None:
        if self._take_answer(key, now_ms):
            self._ended_ms.append(now_ms)

    def expire(self, now_ms: int) -> None:
        while self._ended_ms and self._ended_ms[0] <= now_ms - MEASURED_MS * self._round_trips:
            self._ended_ms.popleft()
        while self.turns:
            key, began_ms = next(iter(self.turns.items()))
            if now_ms - began_ms < self._patience_ms(began_ms):
                break
            self.overdue[key] = self.turns.pop(key)
        while self.overdue and next(iter(self.overdue.values())) <= now_ms - FORGOTTEN_MS:
            self.overdue.popitem(last=False)

    def _patience_ms(self, began_ms: int) -> float:
        is_overtaken = began_ms <= self._newest_answered_ms
        least_ms = OVERTAKEN_MS_MIN if is_overtaken else OVERDUE_MS_MIN
        return min(max(least_ms, OVERDUE_FACTOR * self._usual_ms), OVERDUE_MS_MAX)

    def _take_answer(self, key: _Key, now_ms: int) -> bool:
        began_ms = (self.turns if key in self.turns else self.overdue).pop(key, None)
        if began_ms is None or now_ms - began_ms >= FORGOTTEN_MS:
            return False
        self._usual_ms += SMOOTHING * (now_ms - began_ms - self._usual_ms)
        self._newest_answered_ms = max(self._newest_answered_ms, began_ms)
        return True
