"""What the end, cancellation or retry of a run does to the list of undone work.

    The run                           Latest-only time    Any other time      Triggered run
    succeeds                          settles             settles             settles
    succeeds without listed parts     settles             TOLERATED, quiet    settles
    fails                             FAILED              FAILED              kept
    is cancelled while it is stuck    CANCELLED           CANCELLED           kept
    is cancelled during a retry       stays               stays               kept
    is cancelled by a policy          nothing             SKIPPED             SKIPPED, hidden
    is otherwise cancelled            nothing             CANCELLED           nothing
    is dismissed or withdrawn         settles             settles             settles

A word in capitals is the `Kind` of a new entry. "Settles" removes the run's work from the list.
A time adds nothing if it, or in a latest-only job a later time, has already succeeded. The
exception is a backfill or retry that fails, because a person asked for that work.

A triggered run needs its input for a retry, so a "kept" one has no entry. The run itself is its
record (events/failed_runs.py), which outlives the job's history and counts toward no bound on
entries. During its retry, an entry or the mark `Disposal.RETRY` stands in for it.
"""

from itertools import islice

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import Behind
from tocsin_node.core.model import (
    Cause,
    Disposal,
    Period,
    Run,
    RunState,
    changed,
    is_rerun_name,
)
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.rules.undone_work import (
    dismissals,
    run_entries,
    same_work,
    undone,
    undone_skips,
)
from tocsin_node.core.store import after_results
from tocsin_node.core.store.results import ResultReader
from tocsin_node.core.store.runs import put_quietly, retire_run
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind, Policy, with_parts

RETRIES_MAX = 100  # a job with this many entries only counts the triggered runs that it retries
SEARCHED_MAX = 20  # finished runs that are searched for the success of a later time
STOPPED = "it was stopped while stuck"
NOT_NEEDED = Disposal.DISMISS, Disposal.WITHDRAW, Disposal.ABANDON

_KINDS = {RunState.FAILED: Kind.FAILED, RunState.CANCELLED: Kind.CANCELLED}


def run_ended(state: State, run: Run, *, policy: Policy | None) -> None:
    """Updates the list for a run that is no child. Call it before the run's result is stored.

    Args:
        policy: what has cancelled the run, if it was the overlap policy or the start deadline.
    """
    if state.schema < schemas.UNDONE_WORK or run.cause is Cause.EVENT:
        return
    if run.state is not RunState.SUCCEEDED:
        unrepaired.note_first_failure(state, run)
    if run.stage.disposal in NOT_NEEDED or run.stage.is_handled:
        run_entries.settle(state, run)
    elif run.state is RunState.SUCCEEDED:
        _succeeded(state, run)
    elif offboarding.is_foreign(state, run):
        return
    elif run.origin.is_triggered:
        _trigger_ended(state, run, policy)
    elif (old := run_entries.find(state, run)) is not None:
        _retry_ended(state, run, old)
    elif _is_failed_request(state, run):
        run_entries.enter(state, run, _KINDS[run.state])
    elif not _repeats_success(state, run):
        _time_ended(state, run, by_policy=policy is not None)


# -- a success


def _succeeded(state: State, run: Run) -> None:
    has_parts = run.origin.only or run.template.is_listed
    old = run_entries.find(state, run) if has_parts else None
    if run.origin.only and old is not None:
        _parts_ended(state, run, old, old.kind)
        return
    run_entries.settle(state, run)
    if _owes_tolerated_parts(state, run, old):
        tolerated = run_entries.build(state, run, Kind.TOLERATED)
        undone.add(state, run.job, replace(tolerated, quiet=True))
    if run.origin.parts:  # `children.with_family` has kept the list only for this step.
        put_quietly(state, replace(run, origin=replace(run.origin, parts="")))


def _owes_tolerated_parts(state: State, run: Run, old: Entry | None) -> bool:
    if not run.template.is_listed or run.origin.period is None:
        return False
    if old is None and _repeats_success(state, run):
        return False
    if undone.is_latest_only(state, state.jobs[run.job]):
        return False
    return bool(children.unfinished_names(run))


# -- a triggered run that has not succeeded


def _trigger_ended(state: State, run: Run, policy: Policy | None) -> None:
    if same_work.is_settled_by_key(state, run):
        run_entries.settle(state, run)
    elif run.state is RunState.FAILED or _is_on_list(state, run):
        _keep(state, run)
    elif policy is not None:
        _hide(state, run, policy)


def _is_on_list(state: State, run: Run) -> bool:
    """Whether a triggered run is stuck, or is listed during its retry."""
    if run.stage.disposal is Disposal.LIST or failed_runs.is_retried(state, run):
        return True
    if run.is_unassigned and not run.hand_retry_count:
        return False  # A deletion cancels thousands of timers, so this must not search the entries.
    return run_entries.find(state, run) is not None


def _keep(state: State, run: Run) -> None:
    """Makes a run its own record. A deleted job's runs are about to go, so they get entries."""
    if state.schema >= schemas.KEEPS_LISTED_RUNS and state.job(run.job) is not None:
        dismissals.spare_later_runs(state, run.job)
        run_entries.settle(state, run)
        put_quietly(state, changed(run, disposal=Disposal.KEEP))
    elif (run.state, run.cause) == (RunState.FAILED, Cause.TRIGGER):  # Schema 12 kept only these.
        run_entries.settle(state, run)
        put_quietly(state, changed(run, disposal=Disposal.LIST))
    else:
        run_entries.enter(state, run, _KINDS[run.state])


def _hide(state: State, run: Run, policy: Policy) -> None:
    """Adds an entry that shows once the job has lost the policy. Its run is kept as long as it."""
    new = replace(run_entries.build(state, run, Kind.SKIPPED), quiet=True, policy=policy)
    index = state.undone.index(run.job)
    before = index.entries[: index.policy_count]
    undone.put_changes(state, run.job, dict.fromkeys(index.of_run(run.name), ()), new)
    if state.schema >= schemas.KEEPS_LISTED_RUNS:
        _evict_displaced(state, run.job, [entry for entry in before if entry.run != run.name])


def _evict_displaced(state: State, job: str, before: list[Entry]) -> None:
    """Evicts the runs that were kept only for entries which have become a count."""
    index = state.undone.index(job)
    named = {entry.run for entry in index.entries[: index.policy_count]}
    for entry in before:
        is_displaced = entry.run not in named and not index.of_run(entry.run)
        if is_displaced and entry.run in state.extras.cancelled.get(job, ()):
            retire_run(state, entry.run)


# -- a scheduled time that has not succeeded


def _is_failed_request(state: State, run: Run) -> bool:
    """Whether a backfill or retry has failed, or was stuck. No earlier success makes up for it."""
    if state.schema < schemas.LISTS_FAILED_REQUESTS:
        return False
    has_failed = run.state is RunState.FAILED or run.stage.disposal is Disposal.LIST
    return has_failed and (run.is_rerun or is_rerun_name(run.name))


def _time_ended(state: State, run: Run, *, by_policy: bool) -> None:
    """For a time that is not on the list yet."""
    job = state.jobs[run.job]
    is_stuck = run.stage.disposal is Disposal.LIST
    if undone.makes_up_later(state, job):
        if (is_stuck or run.state is RunState.FAILED) and not _has_later_success(state, run):
            run_entries.enter(state, run, _KINDS[run.state])
    elif is_stuck or not by_policy:
        run_entries.enter(state, run, _KINDS[run.state])
    elif run.is_unassigned and run.nominal_time_ms is not None:
        times = Behind(run.covers_from_ms or 0, run.covers_to_ms or 0, run.covers_count)
        undone_skips.add_times(state, job, times, "deadline")
    else:
        entry = run_entries.build(state, run, Kind.SKIPPED)
        undone.add(state, job.name, replace(entry, quiet=undone.is_skip_quiet(state, job)))


def _retry_ended(state: State, run: Run, old: Entry) -> None:
    """A run that never started changes nothing, and a skip must not quieten a failure."""
    if run.state is RunState.FAILED or not run.is_unassigned:
        kind = Kind.TOLERATED if old.kind is Kind.TOLERATED else _KINDS[run.state]
        _parts_ended(state, run, old, kind)
    elif old.run == run.name:
        # The count is part of the keys of the runs that follow each end, so it must not repeat.
        undone.change(state, run.job, old, replace(old, hand_retry_count=run.hand_retry_count))


def _parts_ended(state: State, run: Run, old: Entry, kind: Kind) -> None:
    """Replaces an entry with what a further run for it has left undone."""
    new = run_entries.build(state, run, kind)
    new = replace(new, quiet=kind is Kind.TOLERATED, latest_only=old.latest_only)
    if run.origin.only and old.part_count:
        if old.lacks_names:
            return
        new = _with_other_parts(new, old, run)
    run_entries.settle(state, run)
    if run.state is not RunState.SUCCEEDED or new.part_count:
        undone.add(state, run.job, new)


def _with_other_parts(new: Entry, old: Entry, run: Run) -> Entry:
    """A partial run's entry, with the parts of the old entry that the run has not finished."""
    done = set(run.origin.only).difference(new.part_names)
    names = [name for name in old.part_names if name not in done]
    gained_count = old.part_count - len(names)
    new = with_parts(new, names, old.done_count + gained_count)
    return replace(new, success_count=old.success_count + gained_count)


def _repeats_success(state: State, run: Run) -> bool:
    """Whether a run without an entry is `--again` for a time that has succeeded."""
    period = run.origin.period
    if period is None or not is_rerun_name(run.name):
        return False
    time_ms = period.nominal_time_ms
    result = _earlier_result(state, run, period)
    if result is not RunState.FAILED:
        return result is RunState.SUCCEEDED
    # Only an earlier `--again` can have left a failure that was neither listed nor dismissed.
    is_recent = time_ms > state.unlisted_until.get(run.job, time_ms)
    return is_recent and not unrepaired.is_dismissed(state, run.job, time_ms)


def _earlier_result(state: State, run: Run, period: Period) -> RunState | None:
    if run.origin.inherited is None:
        return ResultReader(state, state.jobs[run.job]).even_if_deleted(period.nominal_time_ms)
    kept = after_results.of(state, run.job, after_results.upstream_job(run))
    series = kept.at(period.nominal_time_ms)
    if period.count > 1 or series is None:
        return RunState.SUCCEEDED if after_results.has_succeeded(kept, period) else None
    return series.result


def _has_later_success(state: State, run: Run) -> bool:
    period = run.origin.period
    if period is None:
        return False
    for name in islice(reversed(state.run_indexes[run.job].done), SEARCHED_MAX):
        other = state.runs[name]
        later = other.origin.period
        if other.state is RunState.SUCCEEDED and later is not None and later.to_ms > period.to_ms:
            return True
    return False


# -- cancellations and retries


def marked(state: State, run: Run, disposal: Disposal) -> Run:
    """Decides what a run's cancellation adds to the list. A stuck child marks its parent."""
    if state.schema < schemas.UNDONE_WORK:
        return run
    if run.origin.child is None:
        run = changed(run, disposal=disposal)
        put_quietly(state, run)
    elif disposal is Disposal.LIST and (parent := children.awaiting(state, run)) is not None:
        marked(state, parent, disposal)
    return run


def skipped(state: State, run: Run) -> Run:
    """Marks a run that `resume --skip` cancels. It adds no entry, and a retry keeps its own."""
    if run.origin.is_triggered:
        is_listed = _is_on_list(state, run)
    else:
        is_listed = run_entries.find(state, run) is not None
    return run if is_listed else marked(state, run, Disposal.DISMISS)


def add_stuck(state: State, run: Run) -> None:
    """Lists an unfinished run whose stuck attempt is being stopped, until the run succeeds."""
    whole = run if run.origin.child is None else children.awaiting(state, run)
    if whole is None or whole.cause is Cause.EVENT:  # The delivery of an event never has an entry.
        return
    if run_entries.find(state, whole) is None:
        if _is_only_counted(state, whole):
            put_quietly(state, changed(whole, disposal=Disposal.RETRY))
            return
        run_entries.enter(state, whole, Kind.CANCELLED, STOPPED)
    if whole.stage.disposal is Disposal.RETRY:
        put_quietly(state, changed(whole, disposal=Disposal.USUAL))


def add_failed_part(state: State, child: Run) -> None:
    """Keeps a running parent on the list while a repair retries its failed part."""
    parent = children.awaiting(state, child)
    if parent is None or run_entries.find(state, parent) is not None:
        return
    if _is_only_counted(state, parent):
        put_quietly(state, changed(parent, disposal=Disposal.RETRY))
        return
    run_entries.enter(state, parent, Kind.FAILED)
    if (entry := undone.entry_of_run(state, parent.job, parent.name)) is not None:
        # The time of the failure stays, because a later time would page the team again.
        undone.change(state, parent.job, entry, replace(entry, time_ms=child.end_time_ms or 0))
    if parent.stage.disposal is Disposal.RETRY:
        put_quietly(state, changed(parent, disposal=Disposal.USUAL))


def _is_only_counted(state: State, run: Run) -> bool:
    """Whether a stuck run gets no entry, so that thousands of them cannot displace others."""
    if state.schema < schemas.KEEPS_LISTED_RUNS or not run.origin.is_triggered:
        return False
    return len(undone.entries(state, run.job)) >= RETRIES_MAX


def retrying(state: State, run: Run) -> Disposal:
    """Keeps a listed triggered run on the list during its retry. Returns its new disposal."""
    if not run.end_index and failed_runs.is_retried(state, run):
        return Disposal.RETRY
    if not failed_runs.is_listed(state, run):
        return Disposal.USUAL
    if len(undone.entries(state, run.job)) >= RETRIES_MAX:
        return Disposal.RETRY
    # The time of its end stays, because a later time would page the team again.
    entry = run_entries.build(state, run, _KINDS[run.state])
    undone.add(state, run.job, replace(entry, time_ms=run.end_time_ms or 0))
    return Disposal.USUAL
