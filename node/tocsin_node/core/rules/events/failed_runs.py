"""Defines the triggered runs that are still failed, for events, lists and metrics.

Another run's success does not do their work. Each counts until it is retried or dismissed, or its
key is cancelled or gets a newer run. One that is evicted counts as dropped instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from tocsin_node.core.job_traits import same_execution
from tocsin_node.core.model import Job, namespace_of
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.store.state import State

EXAMINED_MAX = 100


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


def are_outdated(state: State, job: Job) -> bool:
    """Whether a plain retry would repeat an earlier definition. It is advice, not for rules."""
    ends = state.failed_runs.jobs.get(job.name)
    if ends is None:
        return False
    first_ms = from_ms(state, job.name)
    newest = islice(reversed(ends.by_run.items()), EXAMINED_MAX)
    runs = (state.runs[name] for name, end_ms in newest if end_ms >= first_ms)
    by_version = {run.version: run for run in runs if run.version != job.version}
    return any(not same_execution(state.spec_of(run), job.spec) for run in by_version.values())


def from_ms(state: State, job: str) -> int:
    """Runs that failed before this time were dismissed, or are an earlier team's."""
    handover_ms = offboarding.handover_ms(state, namespace_of(job))
    return max(unrepaired.runs_from_ms(state, job), handover_ms + 1)
