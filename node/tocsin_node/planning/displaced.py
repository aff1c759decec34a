"""Packs the displaced times that surplus.py finds into rows of undone work.

A bad schedule can lack thousands of times, and a job's list holds a thousand rows. A row is
therefore a range of the good schedule, in which the times that both schedules had count as settled.

The state machine cannot evaluate schedules, so it takes any run that ends inside a range for one of
the range's times. A range must therefore not span a time that only the bad schedule had, as long
as that time can still get a result.
"""

from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from tocsin_node.core.model import Job
from tocsin_node.core.model.periods import span
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import TIMES_MAX, Entry, Kind

# Below this schema the leader may be of release 0.10.0, which reads only the first time of a row.
RANGES_SCHEMA = 14
_REASON = "a definition that was rolled back lacked this time"


class Time(NamedTuple):
    """A time of the good schedule."""

    time_ms: int
    is_unlisted: bool  # it is displaced, and has no run, row or dismissal yet
    begins_range: bool  # it may not share a row with the time before it


def room(state: State, job: Job) -> int:
    return max(0, undone.ENTRIES_MAX - len(undone.entries(state, job.name)))


def rows(state: State, job: Job, times: Iterable[Time]) -> Iterator[Entry | None]:
    """Yields the rows to add, and None where the caller can pause.

    Those for which the list has no room become one count. A second request must not count them
    again, so a job that has a count gets no other.
    """
    free_count, beyond = room(state, job), list[Entry]()
    for row in _ranges(state, job, times):
        if row is None:
            yield None
        elif free_count:
            free_count -= 1
            yield row
        else:
            beyond = [undone.counted([*beyond, row])]
    if not any(entry.is_count for entry in undone.entries(state, job.name)):
        yield from beyond


def _ranges(state: State, job: Job, times: Iterable[Time]) -> Iterator[Entry | None]:
    size_max = TIMES_MAX - 1 if state.schema >= RANGES_SCHEMA else 1
    stretch: list[Time] = []
    for each in times:
        if stretch and (each.begins_range or len(stretch) == size_max):
            yield _row(state, job, stretch)
            stretch = []
        if stretch or each.is_unlisted:
            stretch.append(each)
        yield None
    if stretch:
        yield _row(state, job, stretch)


def _row(state: State, job: Job, stretch: list[Time]) -> Entry:
    while not stretch[-1].is_unlisted:
        stretch.pop()
    settled = []
    for is_unlisted, group in groupby(stretch, attrgetter("is_unlisted")):
        if not is_unlisted:
            others = list(group)
            settled.append(span(others[0].time_ms, others[-1].time_ms, len(others)))
    return Entry(
        Kind.SKIPPED,
        span(stretch[0].time_ms, stretch[-1].time_ms, len(stretch)),
        state.time_ms,
        _REASON,
        uid=job.uid,
        settled=tuple(settled),
        is_displaced=True,
    )
