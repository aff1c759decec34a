"""The order in which due jobs fire, when more are due than the leader can fire at once.

The jobs that come due in the same second form a "wave". Waves take turns, so a job never waits for
the whole herd of an earlier second. Within a wave, each namespace first fires one job. After that,
higher priorities go first, and namespaces take turns. Every wave is finite, so no job starves.

The order holds job names and is only a hint: a name may repeat or be outdated, so the caller checks
each against the state. The order is not replicated.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from heapq import heappop, heappush

from tocsin_node.core.model import SECOND_MS, Job
from tocsin_node.runtime.gathering import GATHER_MS

PRIORITIES = 10
# After this many jobs that came due in one second have fired, those of another second get a turn.
WAVE_TURN = 50
# If more jobs with jitter than this are due in one second, they fire in batches at multiples of
# GATHER_MS ("gathering"), instead of each at its exact due time. That takes fewer log entries.
GATHER_ABOVE = 200


class _Wave:
    """The jobs due in one second. Each namespace and priority has its own FIFO, called a lane."""

    __slots__ = ("_first", "_lanes", "_top", "_turns", "count")

    def __init__(self) -> None:
        self.count = 0
        self._lanes: dict[str, dict[int, deque[str]]] = {}  # by namespace and priority
        # The FIFOs, by priority, of each namespace that has not fired a job in this wave yet. Each
        # of these namespaces fires one job before any other namespace gets a turn.
        self._first: deque[dict[int, deque[str]]] = deque()
        self._turns: list[deque[deque[str]]] = [deque() for _ in range(PRIORITIES)]
        self._top = 0  # no priority above this one has jobs left in `_turns`

    def add(self, name: str, namespace: str, priority: int) -> None:
        lanes = self._lanes.get(namespace)
        if lanes is None:
            lanes = self._lanes[namespace] = {}
            self._first.append(lanes)
        lane = lanes.get(priority)
        if not lane:  # an emptied FIFO may have been dropped from `_turns`, so start a new one
            lane = lanes[priority] = deque()
            self._turns[priority].append(lane)
            self._top = max(self._top, priority)
        lane.append(name)
        self.count += 1

    def pop(self) -> str:
        """Removes and returns the name of the next job to fire. The wave must not be empty."""
        self.count -= 1
        if self._first:
            lanes = self._first.popleft()
            return lanes[max(lanes)].popleft()
        while True:
            turns = self._turns[self._top]
            if not turns:
                self._top -= 1
            elif lane := turns.popleft():
                name = lane.popleft()
                if lane:
                    turns.append(lane)
                return name


class FiringOrder:
    """Orders the jobs that are due, or will be within seconds, for firing.

    Args:
        priority_of: returns the effective priority, given a namespace and a job's own priority.

    Attributes:
        gathers_until_ms: the end of the latest second in which so many jobs were due that they were
            fired in batches; see `GATHER_ABOVE`.
    """

    def __init__(self, priority_of: Callable[[str, int], int]) -> None:
        self._priority_of = priority_of
        self._waves: dict[int, _Wave] = {}  # the jobs due in each second; no wave is empty
        self._future: list[int] = []  # heap of the seconds in `_waves` that are not due yet
        self._rotation: deque[int] = deque()  # the seconds in `_waves` that are due, taking turns
        self._turn_left = WAVE_TURN
        # Jobs that are due between whole seconds, as a heap of (due time, name, namespace,
        # priority). Each moves to `_waves` when it is due.
        self._jittered: list[tuple[int, str, str, int]] = []
        # How many jobs were added to `_jittered` for each second, including those already taken
        # out.
        self._jittered_counts: dict[int, int] = {}
        self.gathers_until_ms = 0

    def due_count(self) -> int:
        return sum(self._waves[second].count for second in self._rotation)

    def add(self, jobs: Iterable[Job], now_ms: int) -> None:
        """Adds jobs that have a due time. Overdue ones count as due in the current second."""
        priority_of, counts = self._priority_of, self._jittered_counts
        for job in jobs:
            name, due_ms = job.name, job.due_time_ms or 0
            namespace = name.partition("/")[0]
            priority = priority_of(namespace, job.template.priority)
            second = max(due_ms, now_ms) // SECOND_MS
            if due_ms > now_ms and due_ms % SECOND_MS:
                heappush(self._jittered, (due_ms, name, namespace, priority))
                counts[second] = counts.get(second, 0) + 1
            else:
                (self._waves.get(second) or self._new_wave(second)).add(name, namespace, priority)

    def _new_wave(self, second: int) -> _Wave:
        wave = self._waves[second] = _Wave()
        heappush(self._future, second)
        return wave

    def advance(self, now_ms: int) -> None:
        """Makes the jobs that are due at an instant available to `pop`."""
        jittered, second = self._jittered, now_ms // SECOND_MS
        until_ms = now_ms
        if self._gathers(second):
            until_ms -= now_ms % GATHER_MS
            self.gathers_until_ms = (second + 1) * SECOND_MS
        while jittered and jittered[0][0] <= until_ms:
            due_ms, name, namespace, priority = heappop(jittered)
            own = due_ms // SECOND_MS
            (self._waves.get(own) or self._new_wave(own)).add(name, namespace, priority)
        while self._future and self._future[0] <= second:
            self._rotation.append(heappop(self._future))
        for past in [each for each in self._jittered_counts if each < second]:
            del self._jittered_counts[past]

    def _gathers(self, second: int) -> bool:
        return self._jittered_counts.get(second, 0) > GATHER_ABOVE

    def pop(self) -> str | None:
        """The name of the next job to fire; None if none is due."""
        rotation = self._rotation
        if not rotation:
            return None
        wave = self._waves[rotation[0]]
        name = wave.pop()
        self._turn_left -= 1
        if not wave.count:
            del self._waves[rotation.popleft()]
            self._turn_left = WAVE_TURN
        elif not self._turn_left:
            rotation.rotate(-1)
            self._turn_left = WAVE_TURN
        return name

    def next_ms(self) -> int | None:
        """When `advance` must next be called for a job that comes due; None if there is none."""
        times = [self._future[0] * SECOND_MS] if self._future else []
        if self._jittered:
            due_ms = self._jittered[0][0]
            times.append(
                due_ms + (-due_ms % GATHER_MS if self._gathers(due_ms // SECOND_MS) else 0)
            )
        return min(times, default=None)
