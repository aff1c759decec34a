"""Counts the occurrences due in each of the coming minutes.

Jobs that fire at the same times form a group, whose schedule is evaluated once and then shifted
by each job's jitter.
"""

import math
from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, field

from tocsin_node.core.jitter import jitter_ms
from tocsin_node.core.model import SECOND_MS, CalendarSpec, Job, JobSpec, OnExcluded
from tocsin_node.core.store.state import State
from tocsin_node.planning.exclusions import MOVED_MAX, separates_moved_times
from tocsin_node.schedule import BadSchedule, Timetable, exclusion_of

MINUTE_MS = 60_000
GROUPS_MAX = 20_000  # held in memory at once


@dataclass(slots=True)
class _Group:
    job: Job
    calendars: tuple[CalendarSpec, ...]
    members: Counter[tuple[str, int]] = field(default_factory=Counter)  # by label and jitter_s


class OccurrenceCounter(ABC):
    """Covers a number of minutes, starting with the current one. Subclasses store the counts."""

    def __init__(self, state: State, now_ms: int, minutes: int) -> None:
        self._state, self._minutes = state, minutes
        self.start_ms = now_ms - now_ms % MINUTE_MS
        self.end_ms = self.start_ms + minutes * MINUTE_MS

    @abstractmethod
    def _label(self, job: Job) -> str:
        """Jobs with the same label are counted together."""

    @abstractmethod
    def _count(self, label: str, minute: int, count: int, example: Job) -> None:
        """Adds occurrences of one group. Minutes count from `start_ms`."""

    def scan(self, jobs: Iterable[Job | None]) -> Iterator[None]:
        """Yields after each small step; the state may change meanwhile. None is an empty step."""
        groups: dict[Hashable, _Group] = {}
        for job in jobs:
            if job is not None and not (job.paused or job.used_up or job.next_time_ms is None):
                spec, key = job.template, _group_key(job)
                if (group := groups.get(key)) is None:
                    group = groups[key] = _Group(job, self._state.calendars_of(spec))
                jitter_s = jitter_ms(job.name, spec.jitter_ms) // SECOND_MS
                group.members[self._label(job), jitter_s] += 1
            yield
            if len(groups) >= GROUPS_MAX:
                yield from self._drain(groups)
        yield from self._drain(groups)

    def _drain(self, groups: dict[Hashable, _Group]) -> Iterator[None]:
        while groups:
            yield
            try:
                yield from self._add(groups.popitem()[1])
            except BadSchedule:
                continue  # A job that cannot be planned does not fire, and has an alert.

    def _add(self, group: _Group) -> Iterator[None]:
        minutes_by_second: defaultdict[int, list[int]] = defaultdict(list)
        for due_s in _due_times_s(group, self.start_ms, self.end_ms):
            if due_s is not None:
                minute, second = divmod(due_s - self.start_ms // SECOND_MS, 60)
                minutes_by_second[second].append(minute)
            yield
        for second, minutes in minutes_by_second.items():
            shifts = Counter[tuple[str, int]]()
            for (label, jitter_s), count in group.members.items():
                shifts[label, (second + jitter_s) // 60] += count
                yield
            for (label, shift), count in shifts.items():
                for minute in minutes:
                    if 0 <= (at := minute + shift) < self._minutes:
                        self._count(label, at, count, group.job)
                    yield


def _group_key(job: Job) -> Hashable:
    spec = job.template
    return (
        spec.schedules,
        job.next_time_ms,  # which also fixes the phase of a single interval
        len(spec.schedules) > 1 and job.anchor_time_ms // SECOND_MS,
        spec.exclusions and (spec.exclusions, spec.calendars, _moved_max(spec)),
        spec.max_runs and spec.max_runs - job.run_count,
        spec.jitter_ms,
    )


def _moved_max(spec: JobSpec) -> float:
    """How many of the times that a calendar moves to one instant get a run."""
    if spec.on_excluded is not OnExcluded.NEXT:
        return 0
    return math.inf if separates_moved_times(spec) else min(spec.catchup_limit, MOVED_MAX)


def _due_times_s(group: _Group, start_ms: int, end_ms: int) -> Iterator[int | None]:
    """Due times before jitter. None marks work that found none, so that the caller can pause."""
    job, spec = group.job, group.job.template
    table = Timetable.build(spec.schedules, anchor_time_ms=job.anchor_time_ms)
    exclusion = exclusion_of(group.calendars) if group.calendars else None
    moved_max = _moved_max(spec)
    earliest_ms = start_ms - spec.jitter_ms
    time_ms, run_count, moved = job.next_time_ms, job.run_count, Counter[int]()
    while time_ms is not None and time_ms < end_ms:
        time_s = time_ms // SECOND_MS
        due_s = time_s if exclusion is None else exclusion.next_allowed(time_s)
        if due_s is None or 0 < spec.max_runs <= run_count:
            return
        if due_s != time_s:
            moved[due_s] += 1
        if due_s * SECOND_MS < earliest_ms or (due_s != time_s and moved[due_s] > moved_max):
            time_ms = max(earliest_ms, due_s * SECOND_MS) - 1
            yield None
        else:
            run_count += 1
            yield due_s
        time_ms = table.next_after(time_ms)
