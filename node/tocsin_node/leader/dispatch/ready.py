"""The order in which ready runs are given out: priority with aging, fair turns, then age.

Owns the order alone, in memory. Within a queue and handler, runs are kept by priority and by
namespace. Namespaces of equal priority take turns, however much each has waiting; within one, what
was due first goes first. Between priorities, a step weighs as much as `AGING_MS` of waiting: a run
of the lowest priority comes before one of the highest that was due nine such times after it, so
none waits for ever behind a stream of more urgent ones. Refuses to know leases, limits and
sessions: what is ready, and which namespace may have nothing now, it is told.
"""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, KeysView, Sequence
from dataclasses import dataclass, field

from tocsin_node.core.model import Job

AGING_MS = 60_000  # waiting that weighs as much as one step of priority
PASSED_MAX = 1_000  # runs that are found not to be ready, between two turns of the event loop

Key = tuple[str, str]  # queue, handler


@dataclass(slots=True, eq=False)
class _Alike:
    """Runs of a herd that came together, with their jobs."""

    runs: Sequence[str]
    jobs: Sequence[Job]
    taken: int = 0  # of them, from the front


class Line:
    """The ready runs of one queue, handler, priority and namespace, by due time."""

    __slots__ = (
        "_alike",
        "_came",
        "_came_late",
        "_in_order",
        "is_alone",
        "key",
        "namespace",
        "priority",
    )

    def __init__(self, key: Key, priority: int, namespace: str) -> None:
        self.key = key
        self.priority = priority
        self.namespace = namespace
        self.is_alone = False  # no other line has anything for who asked last
        # Heap, by due time and by when they came; of those due at one instant they go first.
        self._alike: list[tuple[int, int, _Alike]] = []
        self._came = itertools.count()
        # Other runs become ready about as they come due, so that hardly any needs the heap.
        self._in_order: deque[tuple[int, str]] = deque()
        self._came_late: list[tuple[int, str]] = []

    def __bool__(self) -> bool:
        return bool(self._alike or self._in_order or self._came_late)

    def push(self, due_time_ms: int, run: str) -> None:
        """Adds a run."""
        if not self._in_order or due_time_ms >= self._in_order[-1][0]:
            self._in_order.append((due_time_ms, run))
        else:
            heapq.heappush(self._came_late, (due_time_ms, run))

    def push_alike(self, due_time_ms: int, runs: Sequence[str], jobs: Sequence[Job]) -> None:
        """Adds runs of a herd, at least one, in their order.

        Args:
            jobs: that of each, defined as it was when the herd began.
        """
        heapq.heappush(self._alike, (due_time_ms, next(self._came), _Alike(runs, jobs)))

    def first(self) -> tuple[int, str]:
        """Due time and name of the next run; there is one."""
        others = self._others()
        if self._is_alike_next(others):
            due_time_ms, _, alike = self._alike[0]
            return due_time_ms, alike.runs[alike.taken]
        return others[0]

    def pop(self) -> str:
        """Takes out the next run; there is one."""
        return next(self.take())

    def _others(self) -> Sequence[tuple[int, str]]:
        """What begins with the next run that did not come with others of its herd."""
        in_order, came_late = self._in_order, self._came_late
        is_late = not in_order or (bool(came_late) and came_late[0] < in_order[0])
        return came_late if is_late else in_order

    def _is_alike_next(self, others: Sequence[tuple[int, str]]) -> bool:
        return bool(self._alike) and not (others and others[0][0] < self._alike[0][0])

    def next_alike(self, most: int) -> Iterable[tuple[str, Job]]:
        """The next runs, as far as they came with others of their herd, with their jobs.

        Args:
            most: at most so many; they stay where they are.
        """
        if not self._is_alike_next(self._others()):
            return ()
        _, _, alike = self._alike[0]
        told = slice(alike.taken, alike.taken + most)
        return zip(alike.runs[told], alike.jobs[told], strict=True)

    def drop(self, count: int) -> None:
        """Takes out so many of what `next_alike` told."""
        if count:
            _, _, alike = self._alike[0]
            alike.taken += count
            if alike.taken == len(alike.runs):
                heapq.heappop(self._alike)

    def take(self) -> Iterator[str]:
        """Takes out one run after the other, for as long as it is asked for more."""
        while self:
            others = self._others()
            if self._is_alike_next(others):
                _, _, alike = self._alike[0]
                run = alike.runs[alike.taken]
                self.drop(1)
                yield run
            elif others is self._in_order:
                yield self._in_order.popleft()[1]
            else:
                yield heapq.heappop(self._came_late)[1]


@dataclass(slots=True)
class _Level:
    """The ready runs of one queue, handler and priority."""

    turns: list[tuple[int, str]] = field(default_factory=list)  # heap; may lag behind `_served`
    lines: dict[str, Line] = field(default_factory=dict)  # by namespace


class ReadyOrder:
    """Ready runs in order.

    Args:
        is_ready: whether a run is still where it was put; others are dropped when they come up.

    Attributes:
        looks_left: how many more may be found not to be ready, before `next_line` tells nothing
            although something may be. Who asks sets it.
    """

    def __init__(self, is_ready: Callable[[str], bool]) -> None:
        self._is_ready = is_ready
        self.looks_left = PASSED_MAX
        self._levels: dict[Key, dict[int, _Level]] = {}
        self._served: dict[tuple[int, str], int] = {}  # when a namespace of a priority had its turn
        self._given: dict[tuple[int, str], int] = {}  # runs of a turn that is not over
        self._parked: dict[str, dict[tuple[Key, int], None]] = {}  # by namespace that is shut
        self._turns = itertools.count(1)

    def clear(self) -> None:
        self._levels.clear()
        self._served.clear()
        self._given.clear()
        self._parked.clear()

    def keys(self) -> KeysView[Key]:
        """Queues and handlers that may have something ready."""
        return self._levels.keys()

    def parked(self) -> list[str]:
        """Namespaces that were shut when their turn came, and have something ready."""
        return list(self._parked)

    def line(self, key: Key, priority: int, namespace: str) -> Line:
        """Where to push runs; it is to be asked for anew after something was taken out."""
        levels = self._levels.get(key)
        if levels is None:
            levels = self._levels[key] = {}
        level = levels.get(priority)
        if level is None:
            level = levels[priority] = _Level()
        line = level.lines.get(namespace)
        if line is None:
            line = level.lines[namespace] = Line(key, priority, namespace)
            # One that was not here before begins at the end of the line.
            turn = self._served.setdefault((priority, namespace), next(self._turns))
            heapq.heappush(level.turns, (turn, namespace))
        return line

    def reopen(self, namespace: str) -> None:
        """Lets a namespace take its turns again."""
        for key, priority in self._parked.pop(namespace, ()):
            level = self._levels.get(key, {}).get(priority)
            if level is not None and namespace in level.lines:
                heapq.heappush(level.turns, (self._served[priority, namespace], namespace))

    def next_line(self, keys: Sequence[Key], is_shut: Callable[[str], bool]) -> Line | None:
        """The line whose turn it is among some queues and handlers.

        None: nothing is ready, or no looks are left.

        Its first run is ready. Whoever takes runs out of it says so by `gave`, and asks again
        after each, unless the line is alone.

        Args:
            is_shut: whether a namespace may have nothing now; it is passed over until `reopen`.
        """
        heads = 0
        best: dict[int, tuple[int, int, str, Key, str]] = {}  # turn, due, run, key, namespace
        for key in keys:
            levels = self._levels.get(key)
            if levels is None:
                continue
            for priority in list(levels):
                head = self._head(key, priority, levels[priority], is_shut)
                if head is None:
                    if not levels[priority].lines:
                        del levels[priority]
                else:
                    heads += len(levels[priority].turns)
                    if priority not in best or head < best[priority]:
                        best[priority] = head
            if not levels:
                del self._levels[key]
        if not (best and self.looks_left):
            return None
        if len(best) == 1:
            (priority,) = best
        else:
            priority = min(best, key=lambda step: (best[step][1] - step * AGING_MS, best[step][2]))
        _, _, _, key, namespace = best[priority]
        line = self._levels[key][priority].lines[namespace]
        line.is_alone = heads == 1
        return line

    def gave(self, line: Line, count: int, *, turn: int = 1) -> None:
        """Notes that runs of a line were given out.

        Args:
            turn: so many, of all lines of that priority and namespace, are a turn.
        """
        key = line.priority, line.namespace
        given = self._given.pop(key, 0) + count
        if given < turn:
            self._given[key] = given
        else:
            self._served[key] = next(self._turns)

    def oldest_due_time_ms(self) -> int | None:
        """The earliest due time of what is next in each line; None: there is nothing.

        Behind very many that are not ready any more, a line is left out until it is asked again.
        """
        self.looks_left = PASSED_MAX
        lines = (
            line
            for levels in self._levels.values()
            for level in levels.values()
            for line in level.lines.values()
        )
        return min((line.first()[0] for line in lines if self._has_ready(line)), default=None)

    def _has_ready(self, line: Line) -> bool:
        """Drops what is not ready any more from the front of a line, while looks are left.

        Returns:
            Whether its first run is ready.
        """
        while line:
            if self._is_ready(line.first()[1]):
                return True
            if not self.looks_left:
                break
            self.looks_left -= 1
            line.pop()
        return False

    def _head(
        self, key: Key, priority: int, level: _Level, is_shut: Callable[[str], bool]
    ) -> tuple[int, int, str, Key, str] | None:
        while level.turns:
            turn, namespace = level.turns[0]
            served = self._served[priority, namespace]
            if turn < served:
                heapq.heapreplace(level.turns, (served, namespace))
                continue
            line = level.lines[namespace]
            if not self._has_ready(line):
                if line:
                    return None
                heapq.heappop(level.turns)
                del level.lines[namespace]
            elif is_shut(namespace):
                heapq.heappop(level.turns)
                self._parked.setdefault(namespace, {})[key, priority] = None
            else:
                due_time_ms, run = line.first()
                return turn, due_time_ms, run, key, namespace
        return None
