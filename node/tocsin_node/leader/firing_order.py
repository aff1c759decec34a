"""The order in which due jobs fire, when more are due than the leader can fire at once.

The jobs that come due in the same second form a "wave". Waves take turns, so a job never waits for
the whole herd of an earlier second. Within a wave, each namespace first fires one job. After that,
higher priorities go first, and namespaces take turns. Within a namespace and priority, queues take
turns, and the jobs that are soonest due again go first. Every wave is finite, so no job starves.

Jitter makes jobs due between whole seconds, each at its own instant, and a log entry for each would
cost far more than the runs. Such a job therefore waits for those that are due just after it, and
they fire together when the last of them is due. A job with no such neighbour does not wait.

The order holds job names and is only a hint: a name may repeat or be outdated, so the caller checks
each against the state. The order is not replicated.
"""

from collections import deque
from collections.abc import Callable, Iterable
from heapq import heappop, heappush

from tocsin_node.core.model import SECOND_MS, Job
from tocsin_node.planning import planner
from tocsin_node.runtime.gathering import GATHER_MS

PRIORITIES = 10
RARITY_MAX = 64  # of a job that is due for the last time
# After this many jobs that came due in one second have fired, those of another second get a turn.
WAVE_TURN = 50
GROUP_MS = 250  # the longest that a job with jitter waits for others
# After GATHER_MS, a group of this size waits no longer. It is then still granted in the entry that
# fires it, even if a few more jobs come due before the ticker wakes.
GROUP_JOBS = 40
# If more jobs with jitter than this are due in one second, workers' reports and retries wait
# briefly for a shared log entry; see runtime/gathering.py.
GATHER_ABOVE = 200


class _Lane:
    """The jobs of one wave, namespace and priority."""

    __slots__ = ("_round", "queues")

    def __init__(self) -> None:
        self.queues: dict[str, dict[int, deque[str]]] = {}  # by queue and `_rarity`; none is empty
        self._round: list[str] = []  # the queues that still have a turn in this round, next last

    def add(self, name: str, queue: str, rarity: int) -> None:
        fifos = self.queues.get(queue) or self.queues.setdefault(queue, {})
        (fifos.get(rarity) or fifos.setdefault(rarity, deque())).append(name)

    def pop(self) -> str:
        queues = self.queues
        if len(queues) > 1 and not self._round:
            self._round = sorted(queues, key=lambda queue: min(queues[queue]))[::-1]
        queue = self._round.pop() if self._round else next(iter(queues))
        fifos = queues[queue]
        names = fifos[rarity := min(fifos)]
        if len(names) == 1:
            del fifos[rarity]
            if not fifos:
                del queues[queue]
        return names.popleft()


def _rarity(job: Job) -> int:
    """The order of magnitude of the time from a job's next occurrence to the one after it."""
    try:
        interval_ms = planner.interval_ms(job)
    except Exception:
        return 0  # The ticker reports the error when it plans the job.
    return RARITY_MAX if interval_ms is None else interval_ms.bit_length()


class _Wave:
    """The jobs due in one second."""

    __slots__ = ("_first", "_lanes", "_top", "_turns", "count")

    def __init__(self) -> None:
        self.count = 0
        self._lanes: dict[str, dict[int, _Lane]] = {}  # by namespace and priority
        # The lanes, by priority, of each namespace that has not fired a job in this wave yet. Each
        # of these namespaces fires one job before any other namespace gets a turn.
        self._first: deque[dict[int, _Lane]] = deque()
        self._turns: list[deque[_Lane]] = [deque() for _ in range(PRIORITIES)]
        self._top = 0  # no priority above this one has jobs left in `_turns`

    def add(self, name: str, namespace: str, priority: int, queue: str, rarity: int) -> None:
        lanes = self._lanes.get(namespace)
        if lanes is None:
            lanes = self._lanes[namespace] = {}
            self._first.append(lanes)
        lane = lanes.get(priority)
        if lane is None or not lane.queues:  # an emptied lane may have been dropped from `_turns`
            lane = lanes[priority] = _Lane()
            self._turns[priority].append(lane)
            self._top = max(self._top, priority)
        lane.add(name, queue, rarity)
        self.count += 1

    def pop(self) -> str:
        """Removes and returns the name of the next job to fire. The wave must not be empty."""
        self.count -= 1
        if self._first:
            lanes = self._first.popleft()
            return lanes[max(lanes)].pop()
        while True:
            turns = self._turns[self._top]
            if not turns:
                self._top -= 1
            elif (lane := turns.popleft()).queues:
                name = lane.pop()
                if lane.queues:
                    turns.append(lane)
                return name


class FiringOrder:
    """Orders the jobs that are due, or will be within seconds, for firing.

    Args:
        priority_of: returns the effective priority, given a namespace and a job's own priority.

    Attributes:
        gathers_until_ms: the end of the latest second in which over `GATHER_ABOVE` jobs were due.
    """

    def __init__(self, priority_of: Callable[[str, int], int]) -> None:
        self._priority_of = priority_of
        self._waves: dict[int, _Wave] = {}  # the jobs due in each second; no wave is empty
        self._future: list[int] = []  # heap of the seconds in `_waves` that are not due yet
        self._rotation: deque[int] = deque()  # the seconds in `_waves` that are due, taking turns
        self._turn_left = WAVE_TURN
        # Jobs that are due between whole seconds, as a heap of (due time, latest time to fire,
        # name, namespace, priority, queue, rarity). They move to `_waves` in groups.
        self._jittered: list[tuple[int, int, str, str, int, str, int]] = []
        self._group_ms: int | None = None  # caches `_next_group_ms`
        # How many jobs were added to `_jittered` for each second, including those already taken
        # out.
        self._jittered_counts: dict[int, int] = {}
        self.gathers_until_ms = 0

    def due_count(self) -> int:
        return sum(self._waves[second].count for second in self._rotation)

    def add(self, jobs: Iterable[Job], now_ms: int) -> None:
        """Adds jobs. Those that are overdue or have a backlog count as due in this second."""
        priority_of, counts = self._priority_of, self._jittered_counts
        for job in jobs:
            name, due_ms = job.name, job.due_time_ms or 0
            namespace = name.partition("/")[0]
            priority = priority_of(namespace, job.template.priority)
            entry = name, namespace, priority, job.template.queue, _rarity(job)
            second = max(due_ms, now_ms) // SECOND_MS
            if due_ms > now_ms and due_ms % SECOND_MS:
                # The wait must not turn the occurrence into a misfire.
                wait_ms = min(GROUP_MS, job.template.misfire_grace_ms // 4)
                heappush(self._jittered, (due_ms, due_ms + wait_ms, *entry))
                if self._group_ms is not None and due_ms <= self._group_ms + GROUP_MS:
                    self._group_ms = None
                counts[second] = counts.get(second, 0) + 1
            else:
                (self._waves.get(second) or self._new_wave(second)).add(*entry)

    def _new_wave(self, second: int) -> _Wave:
        wave = self._waves[second] = _Wave()
        heappush(self._future, second)
        return wave

    def advance(self, now_ms: int) -> None:
        """Makes the jobs that are due at an instant available to `pop`."""
        jittered, second = self._jittered, now_ms // SECOND_MS
        if self._jittered_counts.get(second, 0) > GATHER_ABOVE:
            self.gathers_until_ms = (second + 1) * SECOND_MS
        if jittered and self._next_group_ms() <= now_ms:
            self._group_ms = None
            while jittered and jittered[0][0] <= now_ms:
                item = heappop(jittered)
                own = item[0] // SECOND_MS
                (self._waves.get(own) or self._new_wave(own)).add(*item[2:])
        while self._future and self._future[0] <= second:
            self._rotation.append(heappop(self._future))
        for past in [each for each in self._jittered_counts if each < second]:
            del self._jittered_counts[past]

    def _next_group_ms(self) -> int:
        """The due time of the last job that all jobs before it in `_jittered` may wait for."""
        if self._group_ms is None:
            jittered = self._jittered
            group = [heappop(jittered)]
            first_ms, latest_ms = group[0][:2]
            while jittered and jittered[0][0] <= latest_ms:
                group.append(heappop(jittered))
                latest_ms = min(latest_ms, group[-1][1])
                if len(group) == GROUP_JOBS:
                    latest_ms = min(latest_ms, first_ms + GATHER_MS)
            for item in group:
                heappush(jittered, item)
            self._group_ms = group[-1][0]
        return self._group_ms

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
            times.append(self._next_group_ms())
        return min(times, default=None)
