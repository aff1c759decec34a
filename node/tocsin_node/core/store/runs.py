"""Stores and removes runs, and keeps the indexes over runs consistent."""

from __future__ import annotations

from tocsin_node.core.model import (
    Cause,
    Job,
    Overlap,
    Run,
    RunState,
    Scope,
    ScopeKind,
)
from tocsin_node.core.store.counters import key_name, key_scope
from tocsin_node.core.store.history import leave_version
from tocsin_node.core.store.keys import index_stray, unindex_stray
from tocsin_node.core.store.run_index import RunIndex, added, without
from tocsin_node.core.store.state import State

# Looking up a member of an enumeration costs more than what is done with it.
_PENDING, _LEASED, _RETRY_WAIT = RunState.PENDING, RunState.LEASED, RunState.RETRY_WAIT
_FAILED, _BACKFILL, _ALLOW = RunState.FAILED, Cause.BACKFILL, Overlap.ALLOW


def put_run(state: State, run: Run) -> None:
    """Stores any new or changed run."""
    own = state.run_indexes.get(run.job) or new_index(state, state.jobs[run.job])
    before = state.runs.get(run.name)
    state.usage.change_run(before, run)
    if before is None:
        add_run(state, own, run)
    elif before.stage.state is run.stage.state:
        state.runs[run.name] = state.changed_runs[run.name] = run
    else:
        move_run(state, own, before, run)


def add_run(state: State, own: RunIndex, run: Run) -> None:
    """Stores a new run. The caller accounts for its bytes, if it has any."""
    name = run.name
    state.runs[name] = state.changed_runs[name] = run
    own.runs = added(own.runs, name) if own.runs else (name,)
    index_run(state, own, run)


def move_run(state: State, own: RunIndex, before: Run, run: Run) -> None:
    """Stores a run in a new state. The caller accounts for its bytes, if they changed."""
    state.runs[run.name] = state.changed_runs[run.name] = run
    unindex_run(state, own, before)
    index_run(state, own, run)


def retire_run(state: State, name: str) -> None:
    """Drops a finished run for retention, which counts how many it drops in an entry."""
    state.run_drops_left -= 1
    drop_run(state, name)


def retain(state: State, own: RunIndex) -> None:
    """Drops finished runs of a job beyond their number; failed ones go last.

    What the entry may not drop any more goes when the job's next run ends.
    """
    most = state.limits.runs_per_job
    while len(own.done) + len(own.failed) > most and state.run_drops_left > 0:
        names = own.done or own.failed
        if len(own.done) == 1 and own.failed and state.schema >= 5:
            # Keep the newest run, or a job that has recovered would still appear to fail.
            done, failed = (state.runs[next(reversed(each))] for each in (own.done, own.failed))
            if done.end_index > failed.end_index:
                names = own.failed
        retire_run(state, next(iter(names)))


def drop_run(state: State, name: str) -> None:
    run = state.runs.pop(name)
    own = state.run_indexes[run.job]
    unindex_run(state, own, run)
    own.runs = without(own.runs, name)
    state.usage.change_run(run, None)
    if own.outdated:
        release_version(state, run)
    state.changed_runs[name] = None
    if run.stage.revision > state.feed.dropped_revision:  # noqa: PLR1730  # max() is slower
        state.feed.dropped_revision = run.stage.revision


def release_version(state: State, run: Run) -> None:
    """Ends a run's reference to the version of its job that it executes."""
    job = state.jobs[run.job]
    if run.version != job.version:
        state.run_indexes[run.job].outdated -= 1
        leave_version(state, job, run.version)


def index_run(state: State, own: RunIndex, run: Run) -> None:
    """Adds a run to the indexes of its state."""
    name, stage = run.name, run.stage
    run_state = stage.state
    alone = own.runs if type(own.runs) is tuple else (name,)  # a job's only run shares its tuple
    if run_state is _PENDING:
        state.waiting[name] = None
        own.namespace.waiting += 1
        own.pending = added(own.pending, name) if own.pending else alone
        scheduled = run.origin.nominal_time_ms is not None and run.origin.cause is not _BACKFILL
        if scheduled and not stage.last_token:
            if stage.hand_retry_count:
                own.shuffled = True
            own.scheduled = added(own.scheduled, name) if own.scheduled else alone
    elif run_state is _LEASED or run_state is _RETRY_WAIT:
        spec = run.template
        own.active = added(own.active, name) if own.active else alone
        if spec.overlap is not _ALLOW:
            own.excluding = added(own.excluding, name) if own.excluding else alone
        if run_state is _RETRY_WAIT:
            state.waiting[name] = None
            own.namespace.waiting += 1
            return
        state.leases[name] = token = stage.last_token
        queue, namespace = state.queue_leases[spec.queue], own.namespace
        queue.held += 1
        namespace.held += 1
        own.held += 1
        queue.granted_index = namespace.granted_index = own.granted_index = token
        if spec.concurrency_key:
            key = state.key_leases[key_name(run.job, spec)]
            key.held += 1
            key.granted_index = token
            index_stray(state, run)
    else:
        state.finished.add(name, stage.end_index)
        state.run_drops_left += 1
        if run_state is _FAILED:
            own.failed = state.failed[run.job] = added(own.failed, name)
            state.failed_count += 1
            own.namespace.failed += 1
        else:
            own.done = added(own.done, name) if own.done else alone


def unindex_run(state: State, own: RunIndex, run: Run) -> None:
    """Removes a run from the indexes of its state."""
    name, run_state = run.name, run.stage.state
    if run_state is _PENDING:
        del state.waiting[name]
        own.namespace.waiting -= 1
        if len(own.pending) == 1:
            own.pending = own.scheduled = ()
            own.shuffled = False
        else:
            own.pending, own.scheduled = without(own.pending, name), without(own.scheduled, name)
    elif run_state is _LEASED or run_state is _RETRY_WAIT:
        if len(own.active) == 1:
            own.active = own.excluding = ()
        else:
            own.active, own.excluding = without(own.active, name), without(own.excluding, name)
        if run_state is _RETRY_WAIT:
            del state.waiting[name]
            own.namespace.waiting -= 1
            return
        del state.leases[name]
        spec = run.template
        own.held -= 1
        state.queue_leases.release(spec.queue)
        own.namespace.held -= 1
        if spec.concurrency_key:
            state.key_leases.release(key_name(run.job, spec))
            unindex_stray(state, name)
    else:
        state.finished.drop(name, run.stage.end_index)
        if run_state is not _FAILED:
            own.done = without(own.done, name)
            return
        own.failed = without(own.failed, name)
        state.failed_count -= 1
        own.namespace.failed -= 1
        if not own.failed:
            del state.failed[run.job]


def new_index(state: State, job: Job) -> RunIndex:
    """Creates a job's run index, which lasts until the job is removed."""
    name = job.name
    namespace = state.namespace_leases[name.partition("/")[0]]
    namespace.references += 1
    own = state.run_indexes[name] = RunIndex(name, namespace, job.template.max_concurrent_runs)
    return own


def drop_index(state: State, job: str) -> None:
    if (own := state.run_indexes.pop(job, None)) is not None:
        own.namespace.references -= 1
        state.namespace_leases.maybe_unused.append(own.namespace.scope[1])


def scopes_of(state: State, run: Run) -> tuple[Scope, ...]:
    """What a run is counted in while it is held: the same from its making to its end."""
    own, key = state.run_indexes[run.job], key_scope(run.job, run.template)
    scopes = (ScopeKind.QUEUE, run.template.queue), own.namespace.scope, own.scope
    return scopes if key is None else (*scopes, key)
