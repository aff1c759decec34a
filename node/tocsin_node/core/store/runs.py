"""Stores and removes runs, and keeps the indexes over runs consistent."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import chain

from msgspec.structs import replace

from tocsin_node.core import allowances, schemas
from tocsin_node.core.model import (
    CONCURRENT,
    Cause,
    Disposal,
    Dropped,
    Extra,
    Overlap,
    Run,
    RunState,
)
from tocsin_node.core.store import used_keys
from tocsin_node.core.store.baselines import keep_baseline
from tocsin_node.core.store.counters import key_of
from tocsin_node.core.store.extras import is_undone
from tocsin_node.core.store.failed_runs import is_listed
from tocsin_node.core.store.history import leave_version
from tocsin_node.core.store.keys import index_stray, unindex_stray
from tocsin_node.core.store.large_dict import STAGGER_EVERY, stagger
from tocsin_node.core.store.last_runs import index_failed, last_stored, note_eviction
from tocsin_node.core.store.results import covering_run_evicted, run_evicted
from tocsin_node.core.store.run_index import RunIndex, added, without
from tocsin_node.core.store.sorted_ints import NamedInts
from tocsin_node.core.store.state import State
from tocsin_node.core.store.usage import without_output

_BACKFILL = Cause.BACKFILL  # a global is faster than an enum attribute
_TRIGGER = Cause.TRIGGER
_SUCCEEDED = RunState.SUCCEEDED
_FAILED = RunState.FAILED
_UNSUCCESSFUL = RunState.FAILED, RunState.CANCELLED
_IN_ORDER = Overlap.IN_ORDER


def put_run(state: State, run: Run) -> None:
    """Stores a new or changed run, and updates the indexes.

    For speed, code that already knows a run's old and new state may instead call the `leave_*` and
    `enter_*` functions of this module directly.
    """
    name = run.name
    own = state.index_for(run)
    before = state.runs.get(name)
    state.usage.change_run(own.namespace, before, run)
    state.runs[name] = state.changed_runs[name] = run
    if run.stage.hand_retry_count:
        state.failed_runs.put_retried(run)
    if run.origin.child is not None:
        state.families.put_child(run)
    elif run.origin.key:
        state.keyed.put(run)
    elif run.origin.event:
        state.successes.put(run)
        state.undelivered.put(run)
    if before is not None and _IN_ORDER in (before.template.overlap, run.template.overlap):
        state.lines.put(run)
    if before is None:
        own.runs = added(own.runs, name)
        if run.origin.cause is _TRIGGER and not len(state.waiting) % STAGGER_EVERY and own.pending:
            stagger(state.runs, state.waiting, own.runs, own.pending, state.keyed.of_job(run.job))
    elif before.stage.state is run.stage.state:
        if name in state.families.started:
            state.families.passed.put(run)
        if run.stage.state in _UNSUCCESSFUL:
            state.failed_runs.put(run)
        elif (run.stage.misfit or before.stage.misfit) and not run.stage.end_index:
            state.misfits.put_run(run)
        return
    else:
        LEAVE[before.stage.state](state, own, before)
    ENTER[run.stage.state](state, own, run)


def put_rescheduled(state: State, run: Run) -> None:
    """Stores an unfinished run whose due time or `is_deferred` may have changed."""
    if state.runs[run.name].state is not RunState.PENDING:  # Only those are indexed as timers.
        put_run(state, run)
        return
    own, before = state.index_for(run), state.runs[run.name].origin
    if own.deferred is not None and before.is_deferred:
        own.deferred.remove(before.due_time_ms, run.name)
    if run.origin.is_deferred:
        own.deferred = own.deferred or NamedInts()
        own.deferred.add(run.origin.due_time_ms, run.name)
        own.among_timers = without(own.among_timers, run.name)
    elif run.name in own.pending:
        own.among_timers = added(own.among_timers, run.name)
    put_run(state, run)


def reindex_active(state: State, run: Run) -> None:
    """Precedes storing a run with another overlap policy, in case it stays active."""
    own = state.index_for(run)
    if run.name in own.active:
        own.keyless = without(own.keyless, run.name)
        if run.template.overlap in CONCURRENT and not run.origin.key:
            own.keyless = added(own.keyless, run.name)


def in_creation_order(state: State, names: Iterable[str]) -> list[str]:
    """Sorts runs by stored values, so that a restored replica gets the same order as a live one."""

    def place(name: str) -> tuple[int, int, str]:
        origin = state.runs[name].origin
        return origin.create_index, origin.nominal_time_ms or 0, name

    return sorted(names, key=place)


def retire_run(state: State, name: str, *, is_replaced: bool = False) -> None:
    """Evicts a finished run, and counts it against this log entry's limit on evictions.

    Every eviction must go through this function. `is_replaced` means that a new run does its work.
    """
    state.run_drops_left -= 1
    run = state.runs[name]
    if (
        allowances.FACTOR * ((run.stage.end_time_ms or 0) - run.origin.due_time_ms)
        > allowances.FLOOR_MS
    ):
        keep_baseline(state, run.job)
    drop_run(state, name)
    if state.schema < schemas.LAST_RESULTS:
        return
    if run.origin.key or run.origin.is_restored:
        used_keys.note_run(state, run)
    job, is_success = run.job, run.stage.state is _SUCCEEDED
    # Most evictions are of a success that has a later one, and leave nothing to record.
    own = state.run_indexes[job]
    if not (is_success and own.done) or job in state.last_runs or _may_be_last(state, own, run):
        note_eviction(state, run)
        if not (is_success or is_replaced) and is_undone(run):
            count_dropped(state, run)


def _may_be_last(state: State, own: RunIndex, run: Run) -> bool:
    """Whether the runs that ended after this one may all be partial.

    An empty `own.children` must count as none, because a snapshot does not restore it.
    """
    family = run.stage.family
    if (family is not None and family.created) or (own.children is not None and own.children.runs):
        return True
    newest = state.runs[next(reversed(own.done))]
    return bool(newest.origin.only) and state.schema >= schemas.RESULT_BEFORE_PARTS


def count_dropped(state: State, run: Run) -> None:
    job = run.job
    before = state.dropped_runs.get(job) or Dropped(job, 0, 0, 0)
    is_undone_work = is_listed(run, state.runs_dismissed_until_ms(job))
    is_settled = run.stage.disposal is not Disposal.USUAL and not is_undone_work
    if state.schema >= schemas.FINAL_DISMISSALS and not is_undone_work:
        # A run that failed before the list existed has no mark, even after it has left the list.
        is_dismissed = (run.end_time_ms or 0) < state.runs_dismissed_until_ms(job)
        is_settled |= is_dismissed or run.origin.is_obsolete(False)
    state.dropped_runs[job] = Dropped(
        job,
        before.count + 1,
        state.time_ms,
        state.index,
        listed_count=before.listed_count + is_undone_work,
        settled_count=before.settled_count + is_settled,
    )


def leave_history(state: State, name: str) -> None:
    """Evicts a run for which history has no room, or keeps it as an extra run if it is undone."""
    run = state.runs[name]
    if run.stage.state is _SUCCEEDED or not _outlives_history(state, run):
        retire_run(state, name)
    else:
        _keep_as_undone(state, run)


def keep_past_retention(state: State, run: Run) -> None:
    """Keeps a listed run whole, and hides it from the age limit."""
    if run.stage.extra:
        state.run_drops_left -= 1
    else:
        _keep_as_undone(state, run)
    run = state.runs[run.name]
    run = replace(run, stage=replace(run.stage, outlives_retention=True))
    put_quietly(state, run)
    state.finished.age(run.name, run.stage.end_index)
    state.extras.add_outlived(run)


def _keep_as_undone(state: State, run: Run) -> None:
    name, own = run.name, state.run_indexes[run.job]
    if run.stage.state is _FAILED:
        own.failed = without(own.failed, name)
    else:
        own.done = without(own.done, name)
        note_eviction(state, run)  # A job's last result is not read from cancelled extra runs.
    if run.stage.end_index < state.usage.finished.next_index:
        state.usage.finished[own.namespace.scope[1]].remove(name)
    # Without a limit on outputs, nothing else would bound the memory that these errors take.
    stage = run.stage if state.byte_limits.outputs else without_output(run.stage, False)
    put_extra(state, replace(run, stage=replace(stage, extra=Extra.UNDONE)))
    index_failed(state, run.job)


def _outlives_history(state: State, run: Run) -> bool:
    """Whether an unsuccessful run is kept beyond its job's history, as a repair needs its input."""
    if state.schema < schemas.EXTRA_RUNS or run.stage.extra:
        return False
    if run.stage.holds_key:
        return True
    if state.jobs[run.job].template.keep_runs:
        return _passes_keep_runs(state, run)
    if is_undone(run):
        return True
    # A policy has cancelled it, or it entered the list before schema 13.
    if run.job not in state.undone or state.schema < schemas.KEEPS_LISTED_RUNS:
        return False
    return run.origin.is_triggered and bool(state.undone.index(run.job).of_run(run.name))


def _passes_keep_runs(state: State, run: Run) -> bool:
    return state.schema >= schemas.RETAINS_LISTED_WORK and has_row(state, run)


def has_row(state: State, run: Run) -> bool:
    """Whether a finished run is triggered work on the list, so that a repair needs its input."""
    if run.stage.state is _SUCCEEDED or run.origin.child or not run.origin.is_triggered:
        return False
    if (job := state.job(run.job)) is None:
        return False
    ends = state.failed_runs.jobs.get(job.name)
    if ends is not None and run.name in ends.by_run:
        return ends.by_run[run.name] >= state.runs_dismissed_until_ms(job.name)
    if job.name not in state.undone or run.stage.disposal is Disposal.DISMISS:
        return False
    index = state.undone.index(job.name)
    return any(not index.entries[at].is_hidden_by(job.template) for at in index.of_run(run.name))


def put_extra(state: State, run: Run) -> None:
    """Stores a run that becomes an extra run. That counts toward the entry's limit on evictions."""
    state.run_drops_left -= 1
    put_quietly(state, run)
    _enter_extra(state, run)


def put_quietly(state: State, run: Run) -> None:
    """Stores a run that keeps its state and revision, so that watches do not report it."""
    state.usage.change_run(state.run_indexes[run.job].namespace, state.runs[run.name], run)
    state.runs[run.name] = run
    if run.stage.state in _UNSUCCESSFUL:
        state.failed_runs.put(run)
    if run.stage.hand_retry_count:
        state.failed_runs.put_retried(run)
    if run.name in state.changed_runs:
        state.changed_runs[run.name] = run
    else:
        state.altered.append(run.name)


def _enter_extra(state: State, run: Run) -> None:
    state.extras.add(run)
    stage = run.stage
    if stage.extra is not Extra.UNDONE or stage.holds_key or stage.outlives_retention:
        state.finished.age(run.name, run.stage.end_index)
    if run.name in state.families.children:
        state.families.orphans[run.name] = None  # A retry needs only the parent.


def _leave_extra(state: State, run: Run) -> None:
    state.extras.remove(run)
    if run.name in state.runs:
        state.families.orphans.pop(run.name, None)


def oldest_aged(state: State, own: RunIndex) -> str | None:
    firsts = [state.runs[next(iter(names))] for names in (own.done, own.failed) if names]
    aged = [run for run in firsts if run.stage.extra]
    return min(aged, key=lambda run: run.end_index).name if aged else None


def retain(state: State, own: RunIndex) -> None:
    """Evicts a job's finished runs beyond its limit, failed ones last.

    One log entry may evict only about `RUNS_DROPPED_MAX` runs. If it reaches that limit, the rest
    are evicted when the job's next run ends.
    """
    spec = state.jobs[own.name].template
    most = spec.keep_runs or state.limits.runs_per_job
    if spec.keep_runs:
        while (kept_count := state.extras.evictable_count(own.name)) and state.run_drops_left > 0:
            if kept_count + len(own.failed) + bool(own.done) <= most:
                most -= kept_count
                break
            oldest = next(state.extras.evictable(own.name))
            if _passes_keep_runs(state, state.runs[oldest]):
                break  # The runs behind it wait too, because a search would have no bound.
            retire_run(state, oldest)
    elif own.name in state.extras.aged:
        while (aged := oldest_aged(state, own)) and state.run_drops_left > 0:
            retire_run(state, aged)
    while len(own.done) + len(own.failed) > most and state.run_drops_left > 0:
        if (
            spec.fan_out is not None
            and own.done
            and state.runs[next(reversed(own.done))].origin.only
        ):
            leave_history(state, _oldest_after_partial(state, own))
            continue
        names = own.done or own.failed
        if len(own.done) == 1 and own.failed and state.schema >= schemas.KEEPS_NEWEST_RUN:
            # Keep the newest run, or a job that has recovered would still appear to fail.
            done, failed = (state.runs[next(reversed(each))] for each in (own.done, own.failed))
            if done.end_index > failed.end_index:
                names = own.failed
        oldest = next(iter(names))
        if spec.notify and names is own.failed and state.schema >= schemas.SUCCESSES_GIVE_WAY:
            # An undelivered success must not displace an undelivered failure or alert.
            events = ((name, state.runs[name].event) for name in names)
            oldest = next((name for name, event in events if event and event.is_success), oldest)
        leave_history(state, oldest)


def _oldest_after_partial(state: State, own: RunIndex) -> str:
    """Chooses the run to evict when the newest run in `own.done` is a partial run.

    A partial run covers only some parts or hosts, so its success does not replace the job's last
    result. This returns the first run that is neither that partial run nor the one that
    `last_stored` reports. If there is no such run, it returns the partial run.
    """
    newest, last = next(reversed(own.done)), last_stored(state, own.name)
    if last is not None and last.state is RunState.CANCELLED and _outlives_history(state, last):
        last = None  # Extra runs must leave in the order of their end, which a snapshot restores.
    kept = newest, last and last.name
    return next((name for name in chain(own.done, own.failed) if name not in kept), newest)


def remove_run(state: State, name: str) -> Run:
    """Removes a run in any state from the indexes and the state, without recording an eviction."""
    run = state.runs.pop(name)
    own = state.run_indexes[run.job]
    if own.outdated:
        release_version(state, run)
    if own.children is not None:
        own = state.index_for(run)
        state.families.drop(run)
    if run.origin.key:
        state.keyed.remove(run)
    elif run.origin.event:
        state.successes.remove(run)
        state.undelivered.remove(run)
    if run.stage.hand_retry_count:
        state.failed_runs.remove_retried(run)
    if not run.stage.end_index or run.stage.holds_key:
        state.lines.remove(name)
    LEAVE[run.stage.state](state, own, run)
    own.runs = without(own.runs, name)
    state.usage.remove_run(own.namespace, run)
    state.changed_runs[name] = None
    return run


def drop_run(state: State, name: str) -> None:
    """Removes a finished run, and records the eviction for watches, exports and ledger results."""
    run = remove_run(state, name)
    if run.stage.revision > state.feed.dropped_revision:  # noqa: PLR1730  # max() is slower
        state.feed.dropped_revision = run.stage.revision
    if state.schema >= schemas.EVICTION_MARKS:
        retention, stage, namespace = state.retention, run.stage, name.partition("/")[0]
        if stage.end_index > retention.evicted.get(namespace, 0):
            retention.note_eviction(namespace, stage.end_index)
        if stage.state is not _SUCCEEDED or (run.origin.nominal_time_ms or 0) <= retention.since_ms:
            run_evicted(state, run)
        if run.origin.covers_count > 1:
            covering_run_evicted(state, run)


def use_version(state: State, run: Run) -> None:
    """Counts a new run's reference to its version, which may be a past one."""
    if run.version != state.jobs[run.job].version:
        state.run_indexes[run.job].outdated += 1
        state.versions[run.job, run.version].uses += 1


def release_version(state: State, run: Run) -> None:
    """Ends a run's reference to the version of its job that it executes."""
    job = state.jobs[run.job]
    if run.version != job.version:
        state.run_indexes[run.job].outdated -= 1
        leave_version(state, job, run.version)


def enter_pending(state: State, own: RunIndex, run: Run) -> None:
    name, stage = run.name, run.stage
    # If this is the job's only run, reuse the tuple in `own.runs` to save memory.
    alone = own.runs if type(own.runs) is tuple else (name,)
    state.waiting[name] = own
    own.namespace.waiting += 1
    if run.origin.event:
        state.usage.deliveries.add(own.namespace.scope[1], 1)
    own.pending = added(own.pending, name) if own.pending else alone
    if run.template.overlap is _IN_ORDER:
        state.lines.put(run)
    if stage.misfit:
        state.misfits.put_run(run)
    origin = run.origin
    if origin.cause is not _TRIGGER:
        own.untriggered = added(own.untriggered, name) if own.untriggered else alone
    if stage.hand_retry_count or origin.cause is _BACKFILL:
        own.pending_reruns += run.is_rerun
    if (
        origin.nominal_time_ms is not None
        and origin.cause is not _BACKFILL
        and not stage.last_token
    ):
        if stage.hand_retry_count:
            own.shuffled = True
        own.scheduled = added(own.scheduled, name) if own.scheduled else alone
    elif origin.is_deferred:
        own.deferred = own.deferred or NamedInts()
        own.deferred.add(origin.due_time_ms, run.name)
    elif own.deferred is not None:
        own.among_timers = added(own.among_timers, name)


def _leave_pending(state: State, own: RunIndex, run: Run) -> None:
    name = run.name
    del state.waiting[name]
    own.namespace.waiting -= 1
    if run.origin.event:
        state.usage.deliveries.add(own.namespace.scope[1], -1)
    if run.stage.misfit:
        state.misfits.remove_run(run)
    if own.pending_reruns:
        own.pending_reruns -= run.is_rerun
    if len(own.pending) == 1:
        own.pending = own.scheduled = own.untriggered = own.among_timers = ()
        own.deferred = None
        if own.shuffled:
            own.shuffled = False
    else:
        own.pending, own.scheduled = without(own.pending, name), without(own.scheduled, name)
        if own.among_timers:
            own.among_timers = without(own.among_timers, name)
        if own.untriggered:
            own.untriggered = without(own.untriggered, name)
        if own.deferred is not None and run.origin.is_deferred:
            own.deferred.remove(run.origin.due_time_ms, run.name)


def enter_leased(state: State, own: RunIndex, run: Run) -> None:
    name, spec = run.name, run.template
    own.active = added(own.active, name) if own.active else (name,)
    if spec.overlap in CONCURRENT and not run.origin.key:
        own.keyless = added(own.keyless, name)
    queue, namespace = state.queue_leases[spec.queue], own.namespace
    queue.leased += 1
    namespace.leased += 1
    own.leased += 1
    state.leases[name] = token = run.stage.last_token
    queue.granted_index = namespace.granted_index = own.granted_index = token
    if spec.notify:
        queue.deliveries += 1
        namespace.deliveries += 1
    if spec.concurrency_key:
        key = state.key_leases[state.lines.key_of(run)]
        key.leased += 1
        key.granted_index = token
        index_stray(state, run)


def leave_leased(state: State, own: RunIndex, run: Run) -> None:
    name, spec = run.name, run.template
    own.active = () if len(own.active) == 1 else without(own.active, name)
    if own.keyless:
        own.keyless = without(own.keyless, name)
    del state.leases[name]
    own.leased -= 1
    own.namespace.leased -= 1
    state.queue_leases[spec.queue].leased -= 1
    if spec.notify:
        state.queue_leases[spec.queue].deliveries -= 1
        own.namespace.deliveries -= 1
    if spec.concurrency_key:
        key = state.key_leases[key_of(run)]
        key.leased -= 1
        state.freed_keys.append(key.scope)
        unindex_stray(state, name)


def _enter_active(own: RunIndex, run: Run) -> None:
    own.active = added(own.active, run.name)
    if run.template.overlap in CONCURRENT and not run.origin.key:
        own.keyless = added(own.keyless, run.name)


def _leave_active(own: RunIndex, run: Run) -> None:
    own.active, own.keyless = without(own.active, run.name), without(own.keyless, run.name)


def _enter_running(state: State, own: RunIndex, run: Run) -> None:
    """Indexes a LEASED run.

    A started parent has no lease. It counts toward its job's concurrency limit, but not toward that
    of a queue, namespace or concurrency key.
    """
    if run.stage.lease is not None:
        enter_leased(state, own, run)
        return
    _enter_active(own, run)
    own.leased += 1
    state.families.started[run.name] = None
    state.families.passed.put(run)
    state.misfits.put_run(run)


def _leave_running(state: State, own: RunIndex, run: Run) -> None:
    if run.stage.lease is not None:
        leave_leased(state, own, run)
        return
    _leave_active(own, run)
    own.leased -= 1
    del state.families.started[run.name]
    state.families.passed.remove(run)
    state.families.ended.append(run)
    state.misfits.remove_run(run)


def _enter_retry_wait(state: State, own: RunIndex, run: Run) -> None:
    _enter_active(own, run)
    state.waiting[run.name] = own
    own.namespace.waiting += 1
    if run.may_wait_forever:
        own.snoozed += 1
        state.snoozed_count += 1
    if run.origin.event:
        state.usage.deliveries.add(own.namespace.scope[1], 1)


def _leave_retry_wait(state: State, own: RunIndex, run: Run) -> None:
    _leave_active(own, run)
    del state.waiting[run.name]
    own.namespace.waiting -= 1
    if run.may_wait_forever:
        own.snoozed -= 1
        state.snoozed_count -= 1
    if run.origin.event:
        state.usage.deliveries.add(own.namespace.scope[1], -1)


def enter_done(state: State, own: RunIndex, run: Run) -> None:
    state.finished.add(run.name, run.stage.end_index)
    state.run_drops_left += 1
    counter = own.namespace
    counter.finished_count += 1
    if counter.is_ranked:
        state.usage.grew(counter)
    if counter.has_spared and own.done:
        _release(state, own, next(reversed(own.done)))
    own.done = own.runs if type(own.runs) is tuple else added(own.done, run.name)
    if run.template.overlap is _IN_ORDER:
        state.lines.put(run)
    if run.origin.key_state:  # A success is not stored through `put_run`.
        state.keyed.put(run)
    elif run.origin.event:
        state.successes.remove(run)
        state.undelivered.remove(run)
    if run.stage.hand_retry_count:
        state.failed_runs.remove_retried(run)
    if run.stage.extra:
        _enter_extra(state, run)


def _leave_done(state: State, own: RunIndex, run: Run) -> None:
    state.finished.drop(run.name, run.stage.end_index)
    own.namespace.finished_count -= 1
    if run.stage.end_index < state.usage.finished.next_index:
        state.usage.finished[own.namespace.scope[1]].remove(run.name)
    own.done = without(own.done, run.name)
    if run.stage.extra:
        _leave_extra(state, run)


def _enter_cancelled(state: State, own: RunIndex, run: Run) -> None:
    if run.stage.extra is Extra.UNDONE:
        _count_finished(state, own, run)
        _enter_extra(state, run)
    else:
        enter_done(state, own, run)
    if run.stage.disposal is Disposal.KEEP:
        state.failed_runs.put(run)


def _leave_cancelled(state: State, own: RunIndex, run: Run) -> None:
    state.failed_runs.remove(run)
    if run.stage.extra is Extra.UNDONE:
        state.finished.drop(run.name, run.stage.end_index)
        own.namespace.finished_count -= 1
        _leave_extra(state, run)
    else:
        _leave_done(state, own, run)


def _count_finished(state: State, own: RunIndex, run: Run) -> None:
    state.finished.add(run.name, run.stage.end_index)
    state.run_drops_left += 1
    counter = own.namespace
    counter.finished_count += 1
    if counter.is_ranked:
        state.usage.grew(counter)


def _enter_failed(state: State, own: RunIndex, run: Run) -> None:
    _count_finished(state, own, run)
    if run.stage.extra is not Extra.UNDONE:
        own.failed = added(own.failed, run.name)
    if run.stage.extra:
        _enter_extra(state, run)
    if run.origin.child is None:  # a failed child does not count as a dead letter
        state.failed[run.job] = own.failed
        state.failed_runs.put(run)
        state.failed_count += 1
        own.namespace.failed += 1


def _leave_failed(state: State, own: RunIndex, run: Run) -> None:
    state.finished.drop(run.name, run.stage.end_index)
    own.namespace.finished_count -= 1
    if run.stage.end_index < state.usage.finished.next_index and run.name in own.failed:
        state.usage.finished[own.namespace.scope[1]].remove(run.name)
    own.failed = without(own.failed, run.name)
    if run.stage.extra:
        _leave_extra(state, run)
    if run.origin.child is not None:
        return
    state.failed_runs.remove(run)
    state.failed_count -= 1
    own.namespace.failed -= 1
    if not own.failed:
        index_failed(state, run.job)


def shelve_runs(state: State, before_index: int) -> int:
    """Adds the next oldest finished runs to their namespaces' lists of eviction candidates.

    One call adds all the runs that one log entry ended, and returns how many. It adds nothing if
    they ended at or after `before_index`. See shelves.py.
    """
    shelves = state.usage.finished
    start_index = shelves.next_index

    def end_index(name: str) -> int:
        return state.runs[name].stage.end_index

    while (bucket := state.finished.bucket_from(start_index)) is not None:
        names, following_index = bucket
        if (at := bisect_left(names, start_index, key=end_index)) < len(names):
            index = end_index(names[at])
            if index >= before_index:
                break
            names = names[at : bisect_right(names, index, key=end_index)]
            shelved = names
            if state.extras.undone or state.extras.cancelled:
                shelved = [n for n in names if state.runs[n].stage.extra is not Extra.UNDONE]
            shelves.shelve(shelved, index)
            return len(names)
        start_index = following_index
    return 0


def _release(state: State, own: RunIndex, name: str) -> None:
    """Removes the eviction protection of a run that is no longer its job's newest."""
    for shelves in state.usage.finished, state.usage.outputs:
        shelf = shelves[own.namespace.scope[1]]
        if name in shelf.spared:
            shelf.release(name)


# By run state, the functions that add a run to its indexes (ENTER) and remove it (LEAVE).
ENTER = {
    RunState.PENDING: enter_pending,
    RunState.LEASED: _enter_running,
    RunState.RETRY_WAIT: _enter_retry_wait,
    RunState.SUCCEEDED: enter_done,
    RunState.CANCELLED: _enter_cancelled,
    RunState.FAILED: _enter_failed,
}
LEAVE = {
    RunState.PENDING: _leave_pending,
    RunState.LEASED: _leave_running,
    RunState.RETRY_WAIT: _leave_retry_wait,
    RunState.SUCCEEDED: _leave_done,
    RunState.CANCELLED: _leave_cancelled,
    RunState.FAILED: _leave_failed,
}
