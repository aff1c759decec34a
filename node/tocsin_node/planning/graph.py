"""The jobs above and below a job through `needs` and `after`, and which of their times match.

Generators yield between small steps, and the state may change during each pause.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from heapq import nsmallest
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from tocsin_node.core.model import Job, Need
from tocsin_node.core.rules.pipelines.dependants import upstream_jobs
from tocsin_node.core.store.state import State
from tocsin_node.planning import windows
from tocsin_node.schedule import BadSchedule

NAMES_PER_STEP = 500
_END_MS = 2**53


class Span(NamedTuple):
    """Nominal times, both ends inclusive."""

    first_ms: int
    last_ms: int


@dataclass(slots=True)
class Member:
    job: Job
    side: int  # -1: upstream of the chosen job; 0: that job, or any side; 1: downstream
    level: int = 0  # greater than that of each of its upstream members
    omitted: int = 0  # direct neighbours on its side that the limit left out
    span: Span | None = None  # None: no time of it matches
    follows: bool = False  # the times are those that its runs inherit through `after`


@dataclass(slots=True)
class Graph:
    state: State
    root: Job
    members: dict[str, Member] = field(default_factory=dict)  # each after its upstream members
    time_ms: int | None = None  # None: no schedule starts the chosen job
    previous_ms: int | None = None
    next_ms: int | None = None

    def build(self, at_ms: int, sees: Callable[[str], bool], most: int) -> Iterator[None]:
        """Finds the nearest `most` jobs. It does not look through a job that `sees` rejects."""
        root = self.members[self.root.name] = Member(self.root, 0)
        yield from self._walk(-1, sees, most - most // 2 if self._below(root.job) else most)
        yield from self._walk(1, sees, most)
        yield from sort_members(self.members)
        sources = [root]
        for source in sources:  # the schedules that start the chosen job
            if not source.job.template.schedules:
                above = (self.members.get(after.job) for after in source.job.template.after)
                sources += [each for each in above if each and all(each is not s for s in sources)]
            yield
        yield from self._choose_time([each.job for each in sources], at_ms)
        if self.time_ms is not None:
            root.span = Span(self.time_ms, self.time_ms)
            root.follows = not self.root.template.schedules
            yield from self._match_upstream()
            yield from self._match_downstream()

    def connect(self, sees: Callable[[str], bool], most: int) -> Iterator[None]:
        """Finds the nearest `most` jobs of the whole pipeline, without matching their times."""
        self.members[self.root.name] = Member(self.root, 0)
        yield from self._walk(0, sees, most)
        yield from sort_members(self.members)

    def _below(self, job: Job) -> list[str]:
        state = self.state
        return [*state.needed_by.get(job.name, ()), *state.dependants.get(job.name, ())]

    def _walk(self, side: int, sees: Callable[[str], bool], most: int) -> Iterator[None]:
        queue = [self.members[self.root.name]]
        for member in queue:
            names = self._below(member.job) if side >= 0 else []
            names += upstream_jobs(member.job.template) if side <= 0 else ()
            found, nearest = set[str](), list[str]()
            for at in range(0, len(names), NAMES_PER_STEP):
                part = set(filter(sees, names[at : at + NAMES_PER_STEP])) - found
                part = {n for n in part if n not in self.members and self.state.job(n)}
                found |= part
                nearest = nsmallest(most - len(self.members), [*nearest, *part])
                yield
            member.omitted += len(found) - len(nearest)
            for job in filter(None, map(self.state.job, nearest)):
                self.members[job.name] = Member(job, side)
                queue.append(self.members[job.name])

    def _choose_time(self, jobs: list[Job], at_ms: int) -> Iterator[None]:
        found = []
        for job in jobs:
            found.append(newest_ms(self.state, job, at_ms))
            yield
        if (time_ms := max(filter(None, found), default=None)) is None:
            return
        before, after = [], []
        for job in jobs:
            before.append(newest_ms(self.state, job, time_ms - 1))
            after.append(following_ms(self.state, job, time_ms))
            yield
        self.time_ms = time_ms
        self.previous_ms = max(filter(None, before), default=None)
        self.next_ms = min(filter(None, after), default=None)

    def _match_upstream(self) -> Iterator[None]:
        for member in reversed(self.members.values()):
            if member.side > 0 or (span := member.span) is None:
                continue
            for need in member.job.template.needs:
                if (up := self.members.get(need.job)) is not None:
                    _widen(up, needed(self.state, member.job, need, up.job, span))
                    yield
            for after in member.job.template.after:
                if (up := self.members.get(after.job)) is not None:
                    up.follows = not up.job.template.schedules
                    first_ms = newest_ms(self.state, up.job, span.first_ms) or span.first_ms
                    last_ms = newest_ms(self.state, up.job, span.last_ms) or span.last_ms
                    _widen(up, Span(first_ms, last_ms))
                    yield

    def _match_downstream(self) -> Iterator[None]:
        reached = {self.root.name: self.members[self.root.name]}
        for name, member in self.members.items():
            if member.side <= 0:
                continue
            for need in member.job.template.needs:
                if (up := reached.get(need.job)) is not None and up.span is not None:
                    _widen(member, needing(self.state, member.job, need, up.job, up.span))
                    yield
            member.follows = member.span is None
            for after in member.job.template.after if member.follows else ():
                if (up := reached.get(after.job)) is not None:
                    _widen(member, up.span)
            reached[name] = member


def needed(state: State, job: Job, need: Need, upstream: Job, span: Span) -> Span | None:
    """The upstream times that these times of a job need."""
    spec = job.template
    before_ms = newest_ms(state, job, span.first_ms - 1)
    after_ms, until_ms = windows.window(spec, need, before_ms, span.first_ms)
    last_ms = newest_ms(state, upstream, windows.shifted_ms(spec, need, span.last_ms))
    if last_ms is None:
        return None
    first_ms = following_ms(state, upstream, after_ms) or last_ms
    return Span(min(first_ms, newest_ms(state, upstream, until_ms) or first_ms), last_ms)


def needing(state: State, job: Job, need: Need, upstream: Job, span: Span) -> Span | None:
    """The times of a job whose windows hold these upstream times, or that fall back on them."""
    spec = job.template

    def before(time_ms: int) -> int:
        return windows.reaching_ms(spec, need, time_ms) - 1

    if (first_ms := following_ms(state, job, before(span.first_ms))) is None:
        return None
    last_ms = following_ms(state, job, before(span.last_ms)) or first_ms
    if need.same_day:  # every time of a day has the whole day in its window
        day_end_ms = windows.shifted_ms(
            spec, replace(need, offset_ms=-need.offset_ms), span.last_ms
        )
        last_ms = max(last_ms, newest_ms(state, job, day_end_ms) or 0)
    if (next_ms := following_ms(state, upstream, span.last_ms)) is not None:
        last_ms = max(last_ms, newest_ms(state, job, before(next_ms)) or 0)
    return Span(first_ms, last_ms)


def sort_members(members: dict[str, Member]) -> Iterator[None]:
    """Orders the members by level. Edits during the walk could even have made a cycle."""
    waiting = {
        name: {up for up in upstream_jobs(member.job.template) if up in members}
        for name, member in members.items()
    }
    ordered: dict[str, Member] = {}
    level = 0
    while waiting:
        ready = sorted(name for name, above in waiting.items() if above <= ordered.keys())
        for name in ready or [min(waiting)]:
            del waiting[name]
            ordered[name] = members[name]
            ordered[name].level = level
        level += 1
        yield
    members.clear()
    members.update(ordered)


def _widen(member: Member, span: Span | None) -> None:
    if span is not None:
        old = member.span or span
        member.span = Span(min(old.first_ms, span.first_ms), max(old.last_ms, span.last_ms))


def is_current(state: State, job: Job) -> bool:
    """False once the job has been deleted."""
    return (now := state.job(job.name)) is not None and now.uid == job.uid


def newest_ms(state: State, job: Job, until_ms: int) -> int | None:
    """A job's newest time up to an instant: from its ledger, and outside that by its schedules."""
    if not is_current(state, job):
        return None
    try:
        planned_ms = windows.planned_before(job, until_ms)
        if planned_ms is not None and planned_ms > job.mark_time_ms:
            return planned_ms
        return windows.decided_before(state, job, until_ms) or planned_ms
    except BadSchedule:
        return None


def following_ms(state: State, job: Job, after_ms: int) -> int | None:
    return next(iter(times(state, job, after_ms, _END_MS, 1)), None)


def times(state: State, job: Job, after_ms: int, until_ms: int, most: int) -> list[int]:
    """A job's first times in (after, until], from the same sources as `newest_ms`."""
    if not is_current(state, job):
        return []
    try:
        return list(islice(_times(state, job, after_ms, until_ms), most))
    except BadSchedule:
        return []


def _times(state: State, job: Job, after_ms: int, until_ms: int) -> Iterator[int]:
    ledger, table = state.ledger[job.name], windows.timetable(job)
    start_ms = max(ledger.floor_ms, job.anchor_time_ms)
    ranges = ledger.ranges if ledger.count else []
    if ranges:
        start_ms = min(start_ms, ranges[0].from_ms - 1)
    yield from table.between(after_ms, min(start_ms, until_ms))
    for at in range(bisect_right(ranges, after_ms, key=lambda each: each.to_ms), len(ranges)):
        if (kept := ranges[at]).from_ms > until_ms:
            return
        decided = windows.range_timetable(state, job, kept)
        yield from decided.between(max(after_ms, kept.from_ms - 1), min(until_ms, kept.to_ms))
    end_ms = max(job.mark_time_ms, ranges[-1].to_ms) if ranges else start_ms
    yield from table.between(max(after_ms, end_ms), until_ms)
