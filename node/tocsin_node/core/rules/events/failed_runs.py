"""Reads the triggered runs that are their own record of undone work, for events, lists and metrics.

Another run's success does not do their work. Each counts until it is retried or dismissed, or its
key settles it (undone_work/same_work.py). One that is evicted counts as dropped instead.
"""

from collections.abc import Iterator
from itertools import chain

from tocsin_node.core.model import Disposal, Run, namespace_of
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.store import failed_runs as index
from tocsin_node.core.store.state import State


def count(state: State, job: str) -> int:
    """How many of them are "still failed", so that a retry by filter repeats them."""
    ends = state.failed_runs.jobs.get(job)
    return 0 if ends is None else ends.failed.times.count_above(from_ms(state, job) - 1)


def listed_count(state: State, job: str) -> int:
    """How many of them ended since the list of undone work exists."""
    ends = state.failed_runs.jobs.get(job)
    return 0 if ends is None else ends.listed.times.count_above(from_ms(state, job) - 1)


def earlier_count(state: State, job: str) -> int:
    """How many of them failed before that."""
    ends = state.failed_runs.jobs.get(job)
    return 0 if ends is None else ends.earlier.times.count_above(from_ms(state, job) - 1)


def is_listed(state: State, run: Run) -> bool:
    return index.is_listed(run, state.runs_dismissed_until_ms(run.job))


def retried_count(state: State, job: str) -> int:
    """How many listed runs are being retried without an entry on the list of undone work."""
    retries = state.failed_runs.retries.get(job)
    return 0 if retries is None else retries.times.count_above(from_ms(state, job) - 1)


def is_retried(state: State, run: Run) -> bool:
    """Whether `retried_count` includes a run, or did until the run ended."""
    is_marked = run.stage.disposal is Disposal.RETRY
    return is_marked and index.retried_ms(run) >= from_ms(state, run.job)


def dropped_count(state: State, job: str) -> int:
    """How many runs were dropped while they were on the list of undone work."""
    dropped = state.dropped_runs.get(job)
    if dropped is None or offboarding.precedes_handover(state, job, dropped.time_ms):
        return 0
    return dropped.listed_count


def last_end_ms(state: State, job: str) -> int:
    """When the newest that is still failed ended; 0 if there is none."""
    return state.failed_runs.jobs[job].failed.times.last() if count(state, job) else 0


def names(state: State, job: str) -> list[str]:
    """In no defined order."""
    if (ends := state.failed_runs.jobs.get(job)) is None:
        return []
    first_ms = from_ms(state, job)
    return [name for name, end_ms in ends.by_run.items() if end_ms >= first_ms]


def after(state: State, job: str, end_ms: int, name: str) -> Iterator[str]:
    """Yields those after a position, by end time and name. The state may change meanwhile."""
    position = max((end_ms, name), (from_ms(state, job), ""))
    while (ends := state.failed_runs.jobs.get(job)) is not None:
        if (following := ends.in_order.after(position)) is None:
            return
        position = following
        if has(state, job, following[1]):
            yield following[1]


def at_instant(state: State, job: str, time_ms: int) -> list[str]:
    """The sorted names of the runs that ended, or were retried, then. Dismissed ones count too."""
    tables = state.failed_runs.jobs.get(job), state.failed_runs.retries.get(job)
    times = chain.from_iterable(table.by_run.items() for table in tables if table is not None)
    return sorted(name for name, own_ms in times if own_ms == time_ms)


def has(state: State, job: str, run: str) -> bool:
    found = state.failed_runs.jobs.get(job)
    return found is not None and found.by_run.get(run, -1) >= from_ms(state, job)


def from_ms(state: State, job: str) -> int:
    """Runs that failed before this time were dismissed, or are an earlier team's."""
    handover_ms = offboarding.handover_ms(state, namespace_of(job))
    return max(state.runs_dismissed_until_ms(job), handover_ms + 1)
