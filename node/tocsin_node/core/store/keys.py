"""Indexes the limits that jobs declare for each concurrency key.

A "stray" is a leased run whose job was deleted or has changed its key. Until the lease ends, the
limit in the run's own definition still applies to the old key.
"""

from collections import Counter

from tocsin_node.core.model import Job, Run, Scope
from tocsin_node.core.store.counters import PLACEHOLDER, key_scope
from tocsin_node.core.store.state import State


def index_key(state: State, job: Job) -> None:
    """Adds the concurrency key limits of a job and its leased runs to `State.key_limits`.

    A leased run is counted only if the job was deleted or no longer has the run's key.
    """
    scope = key_scope(job.name, job.template)
    if scope is not None and not job.deleted:
        _count_key_limit(state, scope, job.template.max_concurrent_per_key, +1)
        if PLACEHOLDER in job.template.concurrency_key:
            state.prefix_jobs.setdefault(scope, set()).add(job.name)
    for name in _leased_runs(state, job):
        index_stray(state, state.runs[name])


def unindex_key(state: State, job: Job) -> None:
    scope = key_scope(job.name, job.template)
    if scope is not None and not job.deleted:
        _count_key_limit(state, scope, job.template.max_concurrent_per_key, -1)
        if scope in state.prefix_jobs:
            state.prefix_jobs[scope].discard(job.name)
            if not state.prefix_jobs[scope]:
                del state.prefix_jobs[scope]
    for name in _leased_runs(state, job):
        unindex_stray(state, name)


def _leased_runs(state: State, job: Job) -> list[str]:
    """Returns the names of a job's leased runs, in no fixed order.

    These are the runs that are both in the job's `active` set and in `state.leases`. Either can be
    large, since `active` includes runs that wait for a retry, so the smaller one is scanned.
    """
    own, found = state.run_indexes.get(job.name), []
    for each in filter(None, (own, own and own.children)):
        fewer, more = sorted((each.active, state.leases.keys()), key=len)
        found += [name for name in fewer if name in more]
    return found


def index_stray(state: State, run: Run) -> None:
    spec, job = run.template, state.jobs[run.job]
    scope = key_scope(run.job, spec)
    if scope is not None and (job.deleted or key_scope(job.name, job.template) != scope):
        state.strays[run.name] = (scope, spec.max_concurrent_per_key)
        _count_key_limit(state, scope, spec.max_concurrent_per_key, +1)


def unindex_stray(state: State, name: str) -> None:
    stray = state.strays.pop(name, None)
    if stray is not None:
        _count_key_limit(state, *stray, -1)


def _count_key_limit(state: State, scope: Scope, limit: int, step: int) -> None:
    counts = state.key_limits.setdefault(scope, Counter())
    counts[limit] += step
    if not counts[limit]:
        del counts[limit]
    if not counts:
        del state.key_limits[scope]
