"""Finds the waiting times that an edit of a calendar would exclude.

A pause or a backlog leaves due times undecided, and the new calendar then decides them. Nothing
lists an excluded time afterwards, so the person who edits the calendar must hear of it first.
"""

from collections.abc import Iterator

from tocsin_node.core.model import SECOND_MS, CalendarSpec, Job, OnExcluded
from tocsin_node.core.store.state import State
from tocsin_node.planning import planner
from tocsin_node.schedule import Timetable, exclusion_of

SEARCH_S = 200 * 86_400  # how far one step searches for an excluded instant


def first_excluded_ms(
    state: State, job: Job, calendar: CalendarSpec, now_ms: int
) -> Iterator[int | None]:
    """Yields None between steps, and then the job's first such time, if it has one."""
    spec = job.template
    if spec.on_excluded is not OnExcluded.SKIP or not planner.keeps_mark(state, job):
        return
    table = Timetable.build(spec.schedules, anchor_time_ms=job.anchor_time_ms)
    old, new = exclusion_of(state.calendars_of(spec)), exclusion_of([calendar])
    time_ms = job.next_time_ms
    while time_ms is not None and time_ms <= now_ms:
        time_s = time_ms // SECOND_MS
        if old.excluded(time_s):
            from_s = old.next_allowed(time_s)
        elif new.excluded(time_s):
            yield time_ms
            return
        else:
            until_s = time_s + SEARCH_S
            from_s = new.next_excluded(time_s, until_s) or until_s
        time_ms = None if from_s is None else table.next_after(from_s * SECOND_MS - 1)
        yield None
