"""Keeps the list of each job's undone work. No other module writes `State.undone`.

An entry leaves when its work succeeds or a person dismisses it. The exceptions are that a
"latest-only" job keeps only its newest time, and that a key settles its earlier triggered runs.

A failed triggered run needs its input for a retry, so the run itself is its record
(events/failed_runs.py). It has an entry only while it is retried, or once it is cancelled.
docs/internals/undone.md has the design.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import islice

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import Behind, Decision, DismissFailures
from tocsin_node.core.model import (
    DAY_MS,
    Cause,
    Disposal,
    Job,
    Misfire,
    Outcome,
    Overlap,
    Range,
    Run,
    RunState,
    changed,
    is_rerun_name,
    namespace_of,
)
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.events import failed_runs, outcomes
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.kernel import checks
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.store import after_results
from tocsin_node.core.store.ledger import EXCLUDED, HANDLED
from tocsin_node.core.store.results import ResultReader
from tocsin_node.core.store.runs import put_quietly
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import (
    TIMES_MAX,
    Entry,
    Kind,
    Undone,
    outside,
    overlaps,
    single,
    span,
    split_of,
    without,
)

ENTRIES_MAX = 1_000  # of one job; older entries become one count
RETRIES_MAX = 100  # a job with this many entries adds none for the triggered runs that it retries
REASON_CHARS_MAX = 300
SEARCHED_MAX = 20  # finished runs that are searched for the success of a later time
DELETED_KEPT_MS = 30 * DAY_MS
DELETED_MAX = 100_000  # deleted jobs that keep their entries
EXPIRED_MAX = 20  # jobs whose names or entries one log entry erases

STOPPED = "it was stopped while stuck"
_EDIT = "edit"  # The ledger has "pause" for these times, as for those of `resume --skip`.
# The reasons of skipped times, by the ledger's reason. The ledger's other reasons add no entry.
_SKIPS = {
    "misfire": "missed, and dropped by the misfire policy",
    "overlap": "an earlier run was unfinished",
    "deadline": "the start deadline passed",
    _EDIT: "the job was edited while it was paused",
}
_END_MS = 2**53


# -- reading


def entries(state: State, job: str) -> tuple[Entry, ...]:
    """A job's entries, oldest first, without those of an earlier team."""
    stored = _stored(state, job)
    if not stored or not (handover_ms := offboarding.handover_ms(state, namespace_of(job))):
        return stored
    return tuple(entry for entry in stored if entry.time_ms > handover_ms)


def entry_of_run(state: State, job: str, run: str) -> Entry | None:
    return next((entry for entry in entries(state, job) if entry.run == run), None)


def entry_at(state: State, job: str, time_ms: int, upstream_job: str = "") -> Entry | None:
    """The entry that leaves a nominal time undone. An inherited time needs its `upstream_job`."""
    own = (entry for entry in entries(state, job) if _is_of_series(entry, upstream_job))
    return next((entry for entry in own if entry.has(time_ms)), None)


def count(state: State, job: str) -> int:
    """How many entries, failed triggered runs and dropped runs of a job need attention."""
    stored = sum(entry.weight for entry in entries(state, job) if not entry.quiet)
    return stored + failed_runs.listed_count(state, job) + failed_runs.dropped_count(state, job)


def is_latest_only(state: State, job: Job) -> bool:
    """Whether a success makes up for the job's earlier times."""
    if job.template.latest_only is not None:
        return job.template.latest_only
    return not (_wants_each_time(job) or unrepaired.is_in_pipeline(state, job, own_namespace=True))


def _wants_each_time(job: Job) -> bool:
    spec = job.template
    runs_all = spec.misfire is Misfire.ALL or spec.overlap is Overlap.QUEUE_ALL
    return runs_all or spec.is_listed or spec.latest_only is False


def _is_skip_quiet(state: State, job: Job) -> bool:
    """A pipeline's default policies skip times routinely. That matters if a run needs them."""
    needs = (
        need
        for name in state.needed_by.get(job.name, ())
        for need in state.jobs[name].template.needs
        if need.job == job.name
    )
    is_needed = any(not (need.ignore_skipped or need.only_last) for need in needs)
    return not (_wants_each_time(job) or is_needed)


def _is_of_series(entry: Entry, upstream_job: str) -> bool:
    """Whether an entry's times are the job's own, or those inherited from `upstream_job`."""
    if entry.period is None or entry.kind is Kind.OLDER:
        return False
    return entry.kind is Kind.GAP or entry.upstream_job == upstream_job


def _stored(state: State, job: str) -> tuple[Entry, ...]:
    record = state.undone.get(job)
    return () if record is None else record.entries


# -- the end of a run


def run_ended(state: State, run: Run, *, by_policy: bool) -> None:
    """Updates the list for a run that is no child. Call it before the run's result is stored.

    Args:
        by_policy: the overlap policy or the start deadline has cancelled the run.
    """
    if state.schema < schemas.UNDONE_WORK or run.cause is Cause.EVENT:
        return
    if run.state is RunState.FAILED and run.origin.period is not None:
        _note_first_failure(state, run)
    if run.stage.disposal is Disposal.DISMISS or run.stage.is_handled:
        _settle(state, run)
    elif run.state is RunState.SUCCEEDED:
        _succeeded(state, run)
    elif offboarding.is_foreign(state, run):
        return
    elif run.origin.period is None and run.cause is not Cause.FIXED_DELAY:
        _trigger_ended(state, run)
    else:
        _time_ended(state, run, by_policy=by_policy)


def _note_first_failure(state: State, run: Run) -> None:
    """Stores how far a job's failed times from before the list reach, before it adds its own."""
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
    if tolerated and tolerated.part_count and not (adds_nothing or is_latest_only(state, job)):
        _add(state, run.job, replace(tolerated, quiet=True))
    if run.origin.parts:  # `children.with_family` has kept the list only for this step.
        put_quietly(state, replace(run, origin=replace(run.origin, parts="")))


def _settle(state: State, run: Run) -> None:
    """Removes the work that a run has done, or that is now another entry's."""
    stored, period = _stored(state, run.job), run.origin.period
    upstream_job = after_results.upstream_job(run)
    is_whole = run.state is RunState.SUCCEEDED and not run.origin.only
    left = []
    for entry in stored:
        if entry.run == run.name or (entry.latest_only and is_whole and _outdoes(run, entry)):
            continue
        is_touched = period and entry.period and overlaps(period, entry.period)
        if not (period and is_touched and _is_of_series(entry, upstream_job)):
            left.append(entry)
        elif (rest := without(entry, period)) is not None:
            left.append(rest)
    if tuple(left) != stored:
        _put(state, run.job, left)


def _outdoes(run: Run, entry: Entry) -> bool:
    """Whether a run is for the entry's time or a later one, or was triggered since."""
    if entry.period is None:
        return True
    period = run.origin.period
    return (run.due_time_ms if period is None else period.to_ms) >= entry.period.to_ms


def _trigger_ended(state: State, run: Run) -> None:
    is_failed = run.state is RunState.FAILED
    if run.origin.is_obsolete(False):
        _settle(state, run)
    elif is_failed and run.cause is Cause.TRIGGER:
        _settle(state, run)
        put_quietly(state, changed(run, disposal=Disposal.LIST))
    elif is_failed or run.stage.disposal is Disposal.LIST or _entry_for(state, run):
        _enter(state, run, Kind.FAILED if is_failed else Kind.CANCELLED)


def _time_ended(state: State, run: Run, *, by_policy: bool) -> None:
    job, old = state.jobs[run.job], _entry_for(state, run)
    is_failed, is_stuck = run.state is RunState.FAILED, run.stage.disposal is Disposal.LIST
    kind = Kind.FAILED if is_failed else Kind.CANCELLED
    if old is not None:
        # A run that never started changes nothing, and a skip must not quieten a failure.
        if is_failed or not run.is_unassigned:
            _parts_ended(state, run, old, old.kind if old.kind is Kind.TOLERATED else kind)
    elif _repeats_success(state, run):
        return
    elif is_latest_only(state, job):
        if (is_failed or is_stuck) and not _has_later_success(state, run):
            _enter(state, run, kind)
    elif is_stuck or not by_policy:
        _enter(state, run, kind)
    elif run.is_unassigned and run.nominal_time_ms is not None:
        times = Behind(run.covers_from_ms or 0, run.covers_to_ms or 0, run.covers_count)
        _skip(state, job, times, "deadline")
    else:
        entry = _of_run(state, run, Kind.SKIPPED)
        _add(state, job.name, replace(entry, quiet=_is_skip_quiet(state, job)))


def _entry_for(state: State, run: Run) -> Entry | None:
    """The entry that a run retries or repairs."""
    entry, period = entry_of_run(state, run.job, run.name), run.origin.period
    if entry is not None or period is None:
        return entry
    return entry_at(state, run.job, period.nominal_time_ms, after_results.upstream_job(run))


def _parts_ended(state: State, run: Run, old: Entry, kind: Kind) -> None:
    """Replaces an entry with what a further run for it has left undone."""
    new = _of_run(state, run, kind)
    if run.origin.only and old.part_count:
        if old.lacks_names:
            return
        done = set(run.origin.only).difference(new.part_names)
        names = [name for name in old.part_names if name not in done]
        new = _with_parts(new, names, old.done_count + old.part_count - len(names))
    _settle(state, run)
    if run.state is not RunState.SUCCEEDED or new.part_count:
        _add(
            state, run.job, replace(new, quiet=kind is Kind.TOLERATED, latest_only=old.latest_only)
        )


def _repeats_success(state: State, run: Run) -> bool:
    """Whether a run without an entry is `--again` for a time that has succeeded."""
    period = run.origin.period
    if period is None or not is_rerun_name(run.name):
        return False
    time_ms = period.nominal_time_ms
    if run.origin.inherited is None:
        result = ResultReader(state, state.jobs[run.job]).at(time_ms)
    else:
        series = after_results.of(state, run.job, after_results.upstream_job(run)).at(time_ms)
        result = series.result if series else None
    if result is not RunState.FAILED:
        return result is RunState.SUCCEEDED
    # Only an earlier `--again` can have left a failure that was neither listed nor dismissed.
    is_recent = time_ms > state.unlisted_until.get(run.job, _END_MS)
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
    latest_only = is_time and is_latest_only(state, state.jobs[run.job])
    _settle(state, run)
    _add(state, run.job, replace(entry, reason=reason or entry.reason, latest_only=latest_only))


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
        key=run.origin.key,
        split=split_of(run.template),
        is_exact=period is None or period.count < TIMES_MAX,
    )
    done_count = children.done_count(family) if family else 0
    return _with_parts(entry, children.unfinished_names(run), done_count)


def reason_of(run: Run) -> str:
    """Why a run has ended. It has no error message,
    which viewers may not see and retention must be able to erase."""
    family = run.stage.family
    return family.problem if family and family.problem and not run.cancel_requested else run.reason


def _with_parts(entry: Entry, names: Sequence[str], done_count: int) -> Entry:
    return replace(entry, parts=" ".join(names), part_count=len(names), done_count=done_count)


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


def add_stuck(state: State, run: Run) -> None:
    """Lists an unfinished run whose stuck attempt is being stopped, until the run succeeds."""
    whole = run if run.origin.child is None else children.awaiting(state, run)
    if whole is None or whole.cause is Cause.EVENT:  # The delivery of an event never has an entry.
        return
    if _entry_for(state, whole) is None:
        _enter(state, whole, Kind.CANCELLED, STOPPED)


def retrying(state: State, run: Run) -> Disposal:
    """Keeps a failed triggered run on the list during its retry. Returns its new disposal."""
    if not failed_runs.is_listed(state, run):
        return Disposal.USUAL
    if len(_stored(state, run.job)) >= RETRIES_MAX:
        return Disposal.LIST  # It returns to the list unless it succeeds.
    _enter(state, run, Kind.FAILED)
    return Disposal.USUAL


def key_used(state: State, job: str, key: str) -> None:
    """Follows a key's cancellation, or a new run for it."""
    if key and job in state.undone:
        _put(state, job, [entry for entry in _stored(state, job) if entry.key != key])


# -- times without a run


def times_dropped(state: State, job: Job, decision: Decision, reason: str) -> None:
    """Lists the times before a decision's occurrence, which the ledger is about to drop."""
    if not _lists_skips(state, job, reason):
        return
    if decision.behind_count:
        times = Behind(decision.behind_from_ms, decision.behind_to_ms, decision.behind_count)
        _skip(state, job, times, reason)
    for times in decision.stretches:
        if not times.excluded:
            _skip(state, job, times, reason)


def job_edited(state: State, job: Job, decisions: Iterable[Decision]) -> None:
    """Lists the times of a pause that an edit has skipped, as nobody chose to drop them."""
    for decision in decisions if job.paused else ():
        if decision.behind_outcome is Outcome.SKIPPED and not decision.behind_reason:
            times_dropped(state, job, decision, _EDIT)


def time_skipped(state: State, job: Job, time_ms: int, reason: str) -> None:
    if _lists_skips(state, job, reason):
        _skip(state, job, Behind(time_ms, time_ms, 1), reason)


def _lists_skips(state: State, job: Job, reason: str) -> bool:
    is_listed = state.schema >= schemas.UNDONE_WORK and reason in _SKIPS
    return is_listed and not is_latest_only(state, job)


def _skip(state: State, job: Job, times: Behind, reason: str) -> None:
    new = Entry(
        Kind.SKIPPED,
        span(times.from_ms, times.to_ms, times.count),
        state.time_ms,
        reason=_SKIPS[reason],
        uid=job.uid,
        quiet=_is_skip_quiet(state, job),
        is_exact=times.count < TIMES_MAX,
    )
    stored = _stored(state, job.name)
    if stored and (both := _joined(state, job, stored[-1], new)) is not None:
        _put(state, job.name, [*stored[:-1], both])
    else:
        _add(state, job.name, new)


def _joined(state: State, job: Job, last: Entry, new: Entry) -> Entry | None:
    """One entry for two skips, if the job had no other time between them."""
    left, right = last.period, new.period
    if left is None or right is None or left.to_ms >= right.from_ms:
        return None
    is_alike = replace(last, period=right, time_ms=new.time_ms) == new
    total = left.count + right.count
    if (
        not is_alike
        or total >= TIMES_MAX
        or offboarding.precedes_handover(state, job.name, last.time_ms)
    ):
        return None
    ledger = state.ledger[job.name]
    later = ledger.ranges_after(left.to_ms, len(ledger.older) + 1)
    between = (kept for kept in later if kept.from_ms < right.from_ms and kept.reason != EXCLUDED)
    # The only range that may reach between them is the one that records both.
    if ledger.floor_ms > left.to_ms or any(kept.from_ms > left.to_ms for kept in between):
        return None
    if (kept := ledger.range_at(left.to_ms)) is None or left.to_ms < kept.to_ms < right.to_ms:
        return None
    if _is_dismissed_between(state, job.name, left.to_ms, right.from_ms):
        return None
    return replace(new, period=span(left.from_ms, right.to_ms, total))


def _is_dismissed_between(state: State, job: str, after_ms: int, before_ms: int) -> bool:
    edges = state.dismissed.get(job, ())
    return bisect_right(edges, after_ms) != bisect_right(edges, before_ms)


def divide(state: State, job: str, times: Sequence[int], before_ms: int, after_ms: int) -> None:
    """Gives consecutive times that now have runs an entry of their own, with an exact count.

    An entry whose count is only a lower bound could not tell when its last time has succeeded.

    Args:
        before_ms, after_ms: the job's neighbouring times; 0 if there is none.
    """
    stored, started = _stored(state, job), span(times[0], times[-1], len(times))
    divided: list[Entry] = []
    for entry in stored:
        is_divisible = not (entry.is_exact or entry.run or entry.kind is Kind.OLDER)
        if not (is_divisible and entry.period and overlaps(entry.period, started)):
            divided.append(entry)
            continue
        divided += outside(entry, before_ms, after_ms or _END_MS)
        if own := [time_ms for time_ms in times if entry.has(time_ms)]:
            period = span(own[0], own[-1], len(own))
            divided.append(replace(entry, period=period, settled=(), is_exact=True))
    if tuple(divided) != stored:
        _put(state, job, divided)


def backfilled(state: State, job: str, times: Sequence[int]) -> None:
    """Calls `divide` for times that a backfill has just recorded as a range of the ledger."""
    if job in state.undone:
        ranges = [kept for kept in state.ledger[job].ranges if kept.reason != EXCLUDED]
        before = (min(kept.to_ms, times[0] - 1) for kept in ranges if kept.from_ms < times[0])
        after = (max(kept.from_ms, times[-1] + 1) for kept in ranges if kept.to_ms > times[-1])
        divide(state, job, times, max(before, default=0), min(after, default=0))


def handled(state: State, job: str, ranges: Iterable[Range]) -> None:
    """Settles skipped times that turn out to have run before a restore."""
    for kept in ranges:
        if kept.reason == HANDLED:
            _remove_period(state, job, kept.from_ms, kept.to_ms)


# -- dismissals


def dismiss(state: State, command: DismissFailures) -> Result:
    if (known := checks.known_request(state, command.request, {}, command.name)) is not None:
        return known
    if (job := state.job(command.name)) is None:
        return checks.no_job(command.name)
    if command.from_ms is None and command.to_ms is None:
        state.dropped_runs.pop(job.name, None)
    from_ms = command.from_ms or 0
    to_ms = state.time_ms if command.to_ms is None else command.to_ms
    unrepaired.mark(state, job.name, from_ms, to_ms, is_dismissed=True)
    outcomes.dismiss(state, job.name, from_ms, to_ms)
    _remove_period(state, job.name, from_ms, to_ms)
    checks.remember(state, command.request, job.name)
    return Applied()


def _remove_period(state: State, job: str, from_ms: int, to_ms: int) -> None:
    if job in state.undone:
        pieces = (_left_by(entry, from_ms, to_ms) for entry in _stored(state, job))
        _put(state, job, [piece for each in pieces for piece in each])


def _left_by(entry: Entry, from_ms: int, to_ms: int) -> list[Entry]:
    """What is left of an entry once a period is dismissed."""
    period = entry.period
    if period is None:  # As for a failed triggered run, only a period without a start covers it.
        return [] if not from_ms and entry.time_ms <= to_ms else [entry]
    if entry.run:
        return [] if from_ms <= period.nominal_time_ms <= to_ms else [entry]
    if from_ms <= period.from_ms and period.to_ms <= to_ms:
        return []
    if entry.kind is Kind.OLDER or not overlaps(period, span(from_ms, to_ms, 1)):
        return [entry]
    return outside(entry, from_ms - 1, to_ms + 1)


def remove(state: State, job: str, entry: Entry) -> None:
    """Dismisses one entry."""
    _put(state, job, [each for each in _stored(state, job) if each != entry])
    if entry.period is not None and entry.kind is not Kind.OLDER:
        unrepaired.mark(state, job, entry.period.from_ms, entry.period.to_ms, is_dismissed=True)


def set_parts(state: State, job: str, entry: Entry, names: Sequence[str]) -> None:
    """Dismisses all parts of an entry but `names`."""
    new = _with_parts(entry, names, entry.done_count + entry.part_count - len(names))
    _put(state, job, [new if each == entry else each for each in _stored(state, job)])


# -- jobs


def job_deleted(state: State, job: str) -> None:
    if job in state.undone:
        _put(state, job, _stored(state, job))


def job_created(state: State, job: Job, gap: Sequence[Entry]) -> None:
    """Returns a deleted job's entries to the list, and adds the times that it has missed since."""
    if gap:
        new = [replace(entry, time_ms=state.time_ms, uid=job.uid) for entry in gap]
        _put(state, job.name, [*_stored(state, job.name), *new])
    elif job.name in state.undone:
        _put(state, job.name, _stored(state, job.name))


def erase(state: State, name: str) -> None:
    """Forgets the entries of a deleted job, or of every job in `namespace/`."""
    if name.endswith("/"):
        for job in list(state.undone.within(namespace_of(name))):
            del state.undone[job]
    elif state.job(name) is None:
        state.undone.pop(name)


# -- bounds


def expire(state: State, bytes_max: int) -> None:
    """Erases part names and keys that are too old or too large, and long deleted jobs' entries."""
    table = state.undone
    for _ in range(EXPIRED_MAX):
        deleted, named = table.deleted.oldest(), table.named.oldest()
        oldest_ms = state.time_ms - state.limits.run_retention_ms
        if deleted and (
            deleted[0] + DELETED_KEPT_MS < state.time_ms or len(table.deleted) > DELETED_MAX
        ):
            # A job that was created in a batch has returned without a call of `job_created`.
            job = deleted[1]
            _put(state, job, _stored(state, job) if state.job(job) else ())
        elif named and named[0] < oldest_ms:
            _erase_names(state, named[1], oldest_ms - 1)
        elif table.name_bytes.total > bytes_max:
            job = table.name_bytes.largest_job()
            times = (entry.time_ms for entry in _stored(state, job) if entry.parts or entry.key)
            _erase_names(state, job, min(times))
        else:
            return


def _erase_names(state: State, job: str, until_ms: int) -> None:
    erased = (
        replace(entry, parts="", key="") if entry.time_ms <= until_ms else entry
        for entry in _stored(state, job)
    )
    state.undone[job] = replace(state.undone[job], entries=tuple(erased))


def _add(state: State, job: str, new: Entry) -> None:
    stored = _stored(state, job)
    if new.latest_only:
        if any(each.latest_only and _order(each) > _order(new) for each in stored):
            return
        stored = tuple(each for each in stored if not each.latest_only)
    _put(state, job, [*stored, new])


def _put(state: State, job: str, unsorted: Iterable[Entry]) -> None:
    kept = sorted(unsorted, key=_order)
    if not kept:
        state.undone.pop(job)
        return
    owner = state.jobs.get(job)  # A new job is not stored yet.
    deleted_ms = owner.update_time_ms if owner is not None and owner.deleted else 0
    state.undone[job] = Undone(job, _bounded(kept), deleted_ms)


def _order(entry: Entry) -> int:
    if entry.kind is Kind.OLDER:
        return 0
    return entry.time_ms if entry.period is None else entry.period.from_ms


def _bounded(kept: list[Entry]) -> tuple[Entry, ...]:
    """Replaces the oldest entries beyond the bound with one count. Quiet ones go first."""
    older = [kept.pop(0)] if kept[0].kind is Kind.OLDER else []
    if len(kept) <= ENTRIES_MAX:
        return (*older, *kept)
    while len(kept) > ENTRIES_MAX:
        older.append(kept.pop(next((at for at, each in enumerate(kept) if each.quiet), 0)))
    periods = [entry.period or single(entry.time_ms) for entry in older]
    period = span(
        min(each.from_ms for each in periods),
        max(each.to_ms for each in periods),
        sum(entry.weight for entry in older),
    )
    is_quiet = all(entry.quiet for entry in older)
    time_ms = max(entry.time_ms for entry in older if is_quiet or not entry.quiet)
    return (Entry(Kind.OLDER, period, time_ms, quiet=is_quiet), *kept)
