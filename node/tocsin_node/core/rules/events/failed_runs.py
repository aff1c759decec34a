"""Defines the triggered runs that are still failed, for events, lists and metrics.

Another run's success does not do their work. Each counts until it is retried or dismissed, or its
key is cancelled or gets a newer run. One that is evicted counts as dropped instead.
"""

from __future__ import annotations

from collections.abc import Iterator

from tocsin_node.core.model import namespace_of
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.store.state import State


def count(state: State, job: str) -> int:
    ends = state.failed_runs.jobs.get(job)
    return 0 if ends is None else ends.times.count_above(from_ms(state, job) - 1)


def last_end_ms(state: State, job: str) -> int:
    """When the newest of them failed; 0 if there is none."""
    return state.failed_runs.jobs[job].times.last() if count(state, job) else 0


def names(state: State, job: str) -> Iterator[str]:
    """Yields them in no defined order. The state may change meanwhile."""
    if (ends := state.failed_runs.jobs.get(job)) is not None:
        first_ms = from_ms(state, job)
        yield from (name for name, end_ms in ends.by_run.copy().items() if end_ms >= first_ms)


def first_end_ms(state: State, job: str) -> int | None:
    ends = state.failed_runs.jobs.get(job)
    return None if ends is None else ends.times.first_from(from_ms(state, job))


def from_ms(state: State, job: str) -> int:
    """Runs that failed before this time were dismissed, or are an earlier team's."""
    handover_ms = offboarding.handover_ms(state, namespace_of(job))
    return max(unrepaired.runs_from_ms(state, job), handover_ms + 1)
