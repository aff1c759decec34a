"""What the end, cancellation or retry of a run does to the list of undone work (undone.py).

A failed triggered run needs its input for a retry, so the run itself is its record
(events/failed_runs.py). It has an entry only while it is retried, or once it is cancelled.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import islice

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import Behind
from tocsin_node.core.model import (
    Cause,
    Disposal,
    Run,
    RunState,
    changed,
    is_rerun_name,
)
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.rules.undone_work import undone, undone_skips
from tocsin_node.core.store import after_results, places
from tocsin_node.core.store.results import ResultReader
from tocsin_node.core.store.runs import put_quietly
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import (
    TIMES_MAX,
    Entry,
    Kind,
    Policy,
    overlaps,
    split_of,
    with_parts,
    without,
)

RETRIES_MAX = 100  # a job with this many entries only counts the triggered runs that it retries
REASON_CHARS_MAX = 300
SEARCHED_MAX = 20  # finished runs that are searched for the success of a later time
STOPPED = "it was stopped while stuck"
NOT_NEEDED = Disposal.DISMISS, Disposal.WITHDRAW


# -- the end of a run


def run_ended(state: State, run: Run, *, policy: Policy | None) -> None:
    """Updates the list for a run that is no child. Call it before the run's result is stored.

    Args:
        policy: what has cancelled the run, if it was the overlap policy or the start deadline.
    """
    if state.schema < schemas.UNDONE_WORK or run.cause is Cause.EVENT:
        return
    if run.state is not RunState.SUCCEEDED and run.origin.period is not None:
        _note_first_failure(state, run)
    if run.stage.disposal in NOT_NEEDED or run.stage.is_handled:
        _settle(state, run)
    elif run.state is RunState.SUCCEEDED:
        _succeeded(state, run)
    elif offboarding.is_foreign(state, run):
        return
    elif counts_as_triggered(run):
        _trigger_ended(state, run, policy)
    else:
        _time_ended(state, run, by_policy=policy is not None)


def counts_as_triggered(run: Run) -> bool:
    return run.origin.period is None and run.cause is not Cause.FIXED_DELAY


def _note_first_failure(state: State, run: Run) -> None:
    """Stores how far a job's failed times from before the list reach, before it adds its own.

    A cancellation counts too, so that advice can tell which times have left the list.
    """
    if run.job in state.unlisted_until:
        return
    period = run.origin.period
    own_ms = period.nominal_time_ms if period else 0
    groups = unrepaired.listed(state, state.jobs[run.job])
    others = (time_ms for times in groups for time_ms in times[-2:] if time_ms != own_ms)
    state.unlisted_until[run.job] = max(others, default=0)


def _succeeded(state: State, run: Run) -> None:
    job, old = state.jobs[run.job], _entry_for(state, run)
    if run.origin.only and old is not None:
        _parts_ended(state, run, old, old.kind)
        return
    is_tolerant = run.template.is_listed and run.origin.period is not None
    tolerated = _of_run(state, run, Kind.TOLERATED) if is_tolerant else None
    adds_nothing = old is None and _repeats_success(state, run)
    _settle(state, run)
    if (
        tolerated
        and tolerated.part_count
        and not (adds_nothing or undone.is_latest_only(state, job))
    ):
        undone.add(state, run.job, replace(tolerated, quiet=True))
    if run.origin.parts:  # `children.with_family` has kept the list only for this step.
        put_quietly(state, replace(run, origin=replace(run.origin, parts="")))


def _settle(state: State, run: Run) -> None:
    """Removes the work that a run has done, or that is now another entry's."""
    stored, period = undone.all_entries(state, run.job), run.origin.period
    upstream_job = after_results.upstream_job(run)
    is_whole = run.state is RunState.SUCCEEDED and not run.origin.only
    left = []
    for entry in stored:
        if entry.run == run.name or (entry.latest_only and is_whole and _outdoes(run, entry)):
            continue
        is_touched = period and entry.period and overlaps(period, entry.period)
        if not (period and is_touched and undone.is_of_series(entry, upstream_job)):
            left.append(entry)
        elif (rest := without(entry, period)) is not None:
            left.append(rest)
    if tuple(left) != stored:
        undone.put(state, run.job, left)


def _outdoes(run: Run, entry: Entry) -> bool:
    """Whether a run is for the entry's time or a later one, or was triggered since."""
    if entry.period is None:
        return True
    period = run.origin.period
    return (run.due_time_ms if period is None else period.to_ms) >= entry.period.to_ms


def _trigger_ended(state: State, run: Run, policy: Policy | None) -> None:
    is_failed = run.state is RunState.FAILED
    if run.origin.is_obsolete(False):
        _settle(state, run)
    elif is_failed and run.cause is Cause.TRIGGER:
        _settle(state, run)
        put_quietly(state, changed(run, disposal=Disposal.LIST))
    elif is_failed:
        _enter(state, run, Kind.FAILED)
    elif _stays_listed(state, run):
        _enter(state, run, Kind.CANCELLED)
    elif policy is not None:
        entry = replace(_of_run(state, run, Kind.SKIPPED), quiet=True, policy=policy)
        others = (each for each in undone.all_entries(state, run.job) if each.run != run.name)
        undone.put(state, run.job, [*others, entry])


def _stays_listed(state: State, run: Run) -> bool:
    """Whether a cancelled triggered run was stuck, or was on the list during its retry."""
    if run.stage.disposal is Disposal.LIST or failed_runs.is_retried(state, run):
        return True
    if run.is_unassigned and not run.hand_retry_count:
        return False  # A deletion cancels thousands of timers, so this must not scan the entries.
    return _entry_for(state, run) is not None


def _time_ended(state: State, run: Run, *, by_policy: bool) -> None:
    job, old = state.jobs[run.job], _entry_for(state, run)
    is_failed, is_stuck = run.state is RunState.FAILED, run.stage.disposal is Disposal.LIST
    kind = Kind.FAILED if is_failed else Kind.CANCELLED
    if old is not None:
        # A run that never started changes nothing, and a skip must not quieten a failure.
        if is_failed or not run.is_unassigned:
            _parts_ended(state, run, old, old.kind if old.kind is Kind.TOLERATED else kind)
        elif old.run == run.name:
            # The count is part of the keys of the runs that follow each end, so it must not repeat.
            undone.change(state, run.job, old, replace(old, hand_retry_count=run.hand_retry_count))
    elif _repeats_success(state, run):
        return
    elif undone.is_latest_only(state, job):
        if (is_failed or is_stuck) and not _has_later_success(state, run):
            _enter(state, run, kind)
    elif is_stuck or not by_policy:
        _enter(state, run, kind)
    elif run.is_unassigned and run.nominal_time_ms is not None:
        times = Behind(run.covers_from_ms or 0, run.covers_to_ms or 0, run.covers_count)
        undone_skips.add_times(state, job, times, "deadline")
    else:
        entry = _of_run(state, run, Kind.SKIPPED)
        undone.add(state, job.name, replace(entry, quiet=undone.is_skip_quiet(state, job)))


def _entry_for(state: State, run: Run) -> Entry | None:
    """The entry that a run retries or repairs."""
    entry, period = undone.entry_of_run(state, run.job, run.name), run.origin.period
    if entry is not None or period is None:
        return entry
    return undone.entry_at(state, run.job, period.nominal_time_ms, after_results.upstream_job(run))


def _parts_ended(state: State, run: Run, old: Entry, kind: Kind) -> None:
    """Replaces an entry with what a further run for it has left undone."""
    new = _of_run(state, run, kind)
    if run.origin.only and old.part_count:
        if old.lacks_names:
            return
        done = set(run.origin.only).difference(new.part_names)
        names = [name for name in old.part_names if name not in done]
        gained_count = old.part_count - len(names)
        new = with_parts(new, names, old.done_count + gained_count)
        new = replace(new, success_count=old.success_count + gained_count)
    _settle(state, run)
    if run.state is not RunState.SUCCEEDED or new.part_count:
        undone.add(
            state, run.job, replace(new, quiet=kind is Kind.TOLERATED, latest_only=old.latest_only)
        )


def _repeats_success(state: State, run: Run) -> bool:
    """Whether a run without an entry is `--again` for a time that has succeeded."""
    period = run.origin.period
    if period is None or not is_rerun_name(run.name):
        return False
    time_ms = period.nominal_time_ms
    if run.origin.inherited is None:
        result = ResultReader(state, state.jobs[run.job]).even_if_deleted(time_ms)
    else:
        kept = after_results.of(state, run.job, after_results.upstream_job(run))
        series = kept.at(time_ms)
        if period.count > 1 or series is None:
            return after_results.has_succeeded(kept, period)
        result = series.result
    if result is not RunState.FAILED:
        return result is RunState.SUCCEEDED
    # Only an earlier `--again` can have left a failure that was neither listed nor dismissed.
    is_recent = time_ms > state.unlisted_until.get(run.job, time_ms)
    return is_recent and bisect_right(state.dismissed.get(run.job, ()), time_ms) % 2 == 0


def _has_later_success(state: State, run: Run) -> bool:
    period = run.origin.period
    if period is None:
        return False
    newest = islice(reversed(state.run_indexes[run.job].done), SEARCHED_MAX)
    successes = (state.runs[name] for name in newest)
    later = (each.origin.period for each in successes if each.state is RunState.SUCCEEDED)
    return any(each is not None and each.to_ms > period.to_ms for each in later)


def _enter(state: State, run: Run, kind: Kind, reason: str = "") -> None:
    entry = _of_run(state, run, kind)
    is_time = entry.period is not None or run.cause is Cause.FIXED_DELAY
    latest_only = is_time and undone.is_latest_only(state, state.jobs[run.job])
    _settle(state, run)
    undone.add(
        state, run.job, replace(entry, reason=reason or entry.reason, latest_only=latest_only)
    )


def _of_run(state: State, run: Run, kind: Kind) -> Entry:
    period, family = run.origin.period, run.stage.family
    entry = Entry(
        kind,
        period,
        state.time_ms,
        reason=reason_of(run)[:REASON_CHARS_MAX],
        run=run.name,
        uid=run.origin.key_uid or run.uid,
        cause=run.cause,
        hand_retry_count=run.hand_retry_count,
        upstream=run.upstream,
        upstream_end=run.origin.upstream_end,
        key=run.origin.key,
        success_count=children.success_count(family) if family else 0,
        split=split_of(run.template),
        place=places.to_record(state, run),
        listed_by=family.listed_by if family else "",
        is_exact=period is None or period.count < TIMES_MAX,
    )
    done_count = children.done_count(family) if family else 0
    return with_parts(entry, children.unfinished_names(run), done_count)


def reason_of(run: Run) -> str:
    """Why a run has ended. It has no error message,
    which viewers may not see and retention must be able to erase."""
    family = run.stage.family
    return family.problem if family and family.problem and not run.cancel_requested else run.reason


# -- cancellations, retries and keys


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
    if counts_as_triggered(run):
        is_listed = _stays_listed(state, run)
    else:
        is_listed = _entry_for(state, run) is not None
    return run if is_listed else marked(state, run, Disposal.DISMISS)


def add_stuck(state: State, run: Run) -> None:
    """Lists an unfinished run whose stuck attempt is being stopped, until the run succeeds."""
    whole = run if run.origin.child is None else children.awaiting(state, run)
    if whole is None or whole.cause is Cause.EVENT:  # The delivery of an event never has an entry.
        return
    if _entry_for(state, whole) is None:
        _enter(state, whole, Kind.CANCELLED, STOPPED)
    if whole.stage.disposal is Disposal.RETRY:
        put_quietly(state, changed(whole, disposal=Disposal.USUAL))


def retrying(state: State, run: Run) -> Disposal:
    """Keeps a failed triggered run on the list during its retry. Returns its new disposal."""
    if not run.end_index and failed_runs.is_retried(state, run):
        return Disposal.RETRY
    if not failed_runs.is_listed(state, run):
        return Disposal.USUAL
    if len(undone.entries(state, run.job)) >= RETRIES_MAX:
        return Disposal.RETRY
    # The time of the failure stays, because a later time would page the team again.
    entry = replace(_of_run(state, run, Kind.FAILED), time_ms=run.end_time_ms or 0)
    undone.add(state, run.job, entry)
    return Disposal.USUAL


def key_used(state: State, job: str, key: str) -> None:
    """Follows a key's cancellation, or a new run for it."""
    if not (key and job in state.undone):
        return
    stored = undone.all_entries(state, job)
    left = [entry for entry in stored if entry.key != key]
    if len(left) < len(stored):
        undone.put(state, job, left)
