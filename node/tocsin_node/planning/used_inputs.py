"""Finds the successes that need times which a repair is about to run, and so ran without them.

That happens under `if_skipped: ignore`, and after a retry that ignored its needs. A repair repeats
no success, so its plan can only name them.
"""

from bisect import bisect_right
from collections.abc import Generator, Sequence
from itertools import islice

from tocsin_node.core.model import Job, Need
from tocsin_node.core.store.state import State
from tocsin_node.planning import graph, windows
from tocsin_node.planning.graph import Span
from tocsin_node.planning.states import JobStates

EXAMINED_MAX = 20_000  # times of one job, for each of its needs


def successes(
    state: State, job: Job, upstream: Job, repaired: Sequence[int]
) -> Generator[None, None, list[int]]:
    """The successful times of a job that need one of the sorted, `repaired` times of `upstream`."""
    found = set[int]()
    for need in job.template.needs:
        if need.job != upstream.name or not graph.is_current(state, job):
            continue
        span = graph.needing(state, job, need, upstream, Span(repaired[0], repaired[-1]))
        if span is None:
            continue
        states = JobStates(state, job)
        yield from states.load(*span)
        for each in islice(states.times(*span), EXAMINED_MAX):
            if not (graph.is_current(state, job) and graph.is_current(state, upstream)):
                return []
            is_success = each.state == "succeeded"
            if is_success and _needs_any(state, job, need, each.time_ms, repaired):
                found.add(each.time_ms)
            yield
    return sorted(found)


def _needs_any(state: State, job: Job, need: Need, own_ms: int, times: Sequence[int]) -> bool:
    """Whether a time's window has one of the sorted upstream times, or falls back on one."""
    before_ms = windows.previous_ms(state, job, own_ms)
    after_ms, until_ms = windows.window(job.template, need, before_ms, own_ms)
    if not (at := bisect_right(times, until_ms)):
        return False
    time_ms = times[at - 1]
    if time_ms > after_ms and not need.only_last:
        return True
    return time_ms == graph.newest_ms(state, state.jobs[need.job], until_ms)
