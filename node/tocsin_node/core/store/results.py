"""Records and looks up the result of each occurrence, which outlives the record of its run.

Successes are normally not stored, but inferred. An occurrence succeeded if the ledger shows that it
ran, its run has been evicted, it has no stored result, and it is later than the job's "result
floor". That floor is the time up to which results may be missing. It rises when a stored result is
dropped.

An ordinary run's result is stored when the run is evicted. The result of a backfill's run or a
manual retry is stored as soon as it ends, and so is that of a run which ends after one of those.
The last run to end therefore decides an occurrence's result, whatever the order of eviction.

A coalesced occurrence with no result of its own takes the result of the run that covered it. That
can differ from the result of the covering run's own occurrence, because `backfill --again` replaces
the result of a single occurrence. Only the ledger leads from such an occurrence to its run, so a
run that succeeds after the ledger has lost its occurrences stores its period instead.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable
from datetime import UTC, datetime

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import (
    FINAL_STATES,
    SECOND_MS,
    Cause,
    Job,
    Outcome,
    Range,
    Run,
    RunState,
    is_rerun_name,
    utc_name,
)
from tocsin_node.core.store import out_of_date
from tocsin_node.core.store.history import is_covered
from tocsin_node.core.store.retention import RESULTS_MAX
from tocsin_node.core.store.state import State


def last_result(state: State, job: Job, time_ms: int) -> RunState | None:
    """Like `ResultReader.at`, but it ignores unfinished `backfill --again` runs."""
    run = state.runs.get(f"{job.name}/{utc_name(time_ms)}")
    if run is not None and run.state not in FINAL_STATES:
        return run.state
    return _result(state, job, time_ms, run)


class ResultReader:
    """Looks up the results of one job's occurrences.

    It reads the unfinished `backfill --again` runs once, when it is created, and misses later ones.
    """

    def __init__(self, state: State, job: Job) -> None:
        self._state, self._job = state, job
        unfinished = (*state.pending.get(job.name, ()), *state.active.get(job.name, ()))
        runs = (state.runs[name] for name in unfinished if is_rerun_name(name))
        self._again = {run.nominal_time_ms: run.state for run in runs if _is_again(run)}

    def at(self, time_ms: int) -> RunState | None:
        """Returns the state of the run that gives one of the job's nominal times its result.

        For a coalesced time, that is the run that covers it. While a time is being run again, the
        state is not a final one. Returns None if the time never ran, or its result is no longer
        known.
        """
        job = self._state.jobs.get(self._job.name)
        if job is None or job.deleted or job.uid != self._job.uid:
            return None
        return self.even_if_deleted(time_ms)

    def even_if_deleted(self, time_ms: int) -> RunState | None:
        """Like `at`, but also for a deleted job, which keeps its results until its runs end."""
        job = self._state.jobs[self._job.name]
        run = self._state.runs.get(f"{job.name}/{utc_name(time_ms)}")
        if run is not None and run.state not in FINAL_STATES:
            return run.state
        return self._again.get(time_ms) or _result(self._state, job, time_ms, run)

    def of_covering_run(self, kept: Range) -> RunState | None:
        """Returns the result of the run that covers a COALESCED ledger range.

        It applies to each time in the range that has no stored result of its own.
        """
        return _covering_result(self._state, self._job, nominal_ms(kept.run))

    def floor_ms(self) -> int:
        """The time after which an evicted run with no stored result must have succeeded."""
        state = self._state
        return (
            _floor_ms(state, self._job)
            if state.schema >= schemas.STORED_RESULTS
            else self._job.mark_time_ms
        )

    def for_ranges(self) -> Callable[[int, Range], RunState | None]:
        """Returns a faster version of `at`, which also takes the ledger range of the time."""
        state, name = self._state, self._job.name
        looked_up = {run.nominal_time_ms for run in state.ordinary_runs(name)}
        looked_up.update(state.retention.of(name).times())
        floor_ms, unknown_ms = self.floor_ms(), state.retention.of(name).unknown_ms
        covering: dict[str, RunState | None] = {}

        def result_at(time_ms: int, kept: Range) -> RunState | None:
            if time_ms in looked_up or time_ms <= unknown_ms:
                return self.at(time_ms)
            if kept.outcome is Outcome.RUN:
                return RunState.SUCCEEDED if time_ms > floor_ms else None
            if kept.outcome is Outcome.COALESCED and kept.run not in covering:
                covering[kept.run] = self.at(time_ms)
            return covering.get(kept.run)

        return result_at


def _result(state: State, job: Job, time_ms: int, run: Run | None) -> RunState | None:
    """A time's result, apart from reruns in progress. `run` is its scheduled run, if stored."""
    stored = state.retention.of(job.name)
    if (result := stored.get(time_ms)) is not None:
        return result
    if stored.is_in_period(time_ms):
        return RunState.SUCCEEDED
    found = state.ledger[job.name].range_at(time_ms)
    if found is None:
        result = None if run is None or run.stage.is_handled else run.state
    elif found.outcome is Outcome.RUN:
        result = _inferred(state, job, time_ms) if run is None else run.state
    elif found.outcome is Outcome.COALESCED:
        result = _covering_result(state, job, nominal_ms(found.run))
    return None if time_ms <= stored.unknown_ms and result in FINAL_STATES else result


def is_forgotten(state: State, job: Job, time_ms: int) -> bool:
    """Whether a time is in the part of a job's life that its ledger has dropped."""
    return job.anchor_time_ms < time_ms <= state.ledger[job.name].floor_ms


def backfill_floor_ms(state: State, name: str) -> int:
    """The time up to which a job's skipped times may have run without leaving a record."""
    return max(state.ledger[name].floor_ms, state.retention.of(name).unknown_ms)


def failed_times(state: State, name: str, *, beyond_ledger: bool = False) -> list[int]:
    """The nominal times of a job whose last run to end failed, oldest first.

    A run that covers several times is listed once. Times that the ledger has dropped are left out,
    unless `beyond_ledger` is set.
    """
    runs = map(state.runs.__getitem__, state.failed.get(name, ()))
    own = (run for run in runs if run.cause is not Cause.CHILD and not _is_again(run))
    stored = state.retention.of(name)
    known = (run for run in own if (run.nominal_time_ms or 0) > stored.unknown_ms)
    results = {run.nominal_time_ms: run.state for run in known}
    failed = (time_ms for time_ms, result in results.items() if result is RunState.FAILED)
    with_result = set(stored.times())  # A stored result outranks that of a run.
    times = [time_ms for time_ms in failed if time_ms is not None and time_ms not in with_result]
    times = sorted(times + stored.failed_times())
    floor_ms = -1 if beyond_ledger else state.ledger[name].floor_ms
    return times[bisect_right(times, floor_ms) :]


def _inferred(state: State, job: Job, time_ms: int) -> RunState | None:
    """The result of a time that ran, and that has neither a run nor a stored result."""
    return (
        RunState.SUCCEEDED
        if state.schema >= schemas.STORED_RESULTS and time_ms > _floor_ms(state, job)
        else None
    )


def _covering_result(state: State, job: Job, time_ms: int) -> RunState | None:
    """The result that the run of `time_ms` gives to the other occurrences that it covers."""
    if (run := state.runs.get(f"{job.name}/{utc_name(time_ms)}")) is not None:
        return run.state
    stored = state.retention.results.get(job.name)
    for covering_ms, result in stored.covering if stored else ():
        if covering_ms == time_ms:
            return result
    return _stored(state, job.name, time_ms) or _inferred(state, job, time_ms)


def _keep_covering_result(state: State, job: Job, time_ms: int, result: RunState | None) -> None:
    """Stores the result that the run of `time_ms` gives to the other times that it covered.

    Nothing is stored if `_covering_result` already returns `result`. Otherwise the result goes into
    `Results.covering`, where it is kept while the ledger has occurrences that the run covered.
    """
    if (
        state.schema < schemas.REPAIRS
        or job.deleted
        or _covering_result(state, job, time_ms) is result
    ):
        return
    ranges = state.ledger[job.name].ranges
    named = {kept.run for kept in ranges if kept.outcome is Outcome.COALESCED}
    stored = state.retention.of(job.name)
    results = dict(stored.covering) | {time_ms: result}
    covering = tuple(each for each in results.items() if f"{job.name}/{utc_name(each[0])}" in named)
    state.retention.put(replace(stored, covering=covering))


def _floor_ms(state: State, job: Job) -> int:
    """The time after which every run of the job has a known result, stored or inferred."""
    retention = state.retention
    floor = retention.since_ms if job.uid <= retention.since_index else -1
    stored = retention.results.get(job.name)
    return floor if stored is None or stored.floor_ms is None else max(floor, stored.floor_ms)


def begin_results(state: State) -> None:
    """Starts recording results, at schema 6. Runs evicted earlier have unknown results."""
    if state.jobs:
        state.retention.begin((state.index, state.time_ms))


def rerun_ended(state: State, run: Run) -> None:
    """Records the result of a backfill's run, or of a run that was retried by hand."""
    time_ms = run.nominal_time_ms
    if state.schema < schemas.STORED_RESULTS or time_ms is None:
        return
    out_of_date.run_ended(state, run)
    if _is_again(run):
        # A run that was cancelled before it could start leaves the old result in place.
        # A failure replaces the old result even if the run never started.
        is_failed = state.schema >= schemas.REPAIRS and run.state is RunState.FAILED
        is_kept = state.schema >= schemas.LASTING_RESULTS or state.ledger[run.job].range_at(time_ms)
        if (not run.is_unassigned or is_failed) and is_kept:
            job = state.jobs[run.job]
            before = _covering_result(state, job, time_ms)
            _store(state, run.job, time_ms, run.state)
            _keep_covering_result(state, job, time_ms, before)
    elif not _was_skipped(state, run.job, time_ms):
        _store(state, run.job, time_ms, run.state)
        if state.schema >= schemas.REPAIRS and run.covers_count > 1:
            _forget_covered(state, run)
            _keep_period(state, run)


def _keep_period(state: State, run: Run) -> None:
    """Stores a success for the covered times that the ledger has dropped, or lost in a deletion."""
    if state.schema < schemas.KEEPS_REPAIRED_PERIODS or run.state is not RunState.SUCCEEDED:
        return
    first_ms = run.covers_from_ms or 0
    last_ms = min(run.covers_to_ms or 0, state.ledger[run.job].floor_ms)
    if first_ms <= last_ms:
        state.retention.put(state.retention.of(run.job).with_period(first_ms, last_ms))


def first_run_ended(state: State, run: Run) -> None:
    """Records the result of a scheduled run that ends after a `backfill --again` of its times.

    The last run to end decides, so this replaces the results that the backfill stored.
    """
    time_ms = run.nominal_time_ms
    if state.schema < schemas.REPAIRS or time_ms is None or _was_skipped(state, run.job, time_ms):
        return
    stored = state.retention.of(run.job)
    if stored.get(time_ms) is not None or time_ms <= stored.unknown_ms:
        _store(state, run.job, time_ms, run.state)
    if run.covers_count > 1:
        _forget_covered(state, run)


def _forget_covered(state: State, run: Run) -> None:
    """Drops the stored results of the times that a run covers, so that the run's result applies."""
    stored, ledger = state.retention.results.get(run.job), state.ledger[run.job]
    for time_ms in stored.times() if stored else ():
        if is_covered(state, run, time_ms):
            # Only its ledger range leads from a time to the run, so a dropped time needs a copy.
            result = None if ledger.range_at(time_ms) else run.state
            state.retention.put(state.retention.results[run.job].with_result(time_ms, result))


def times_repaired(state: State, run: Run, times: Iterable[int]) -> None:
    """What schemas 11 to 13 have in place of `_keep_period`. It knows only a repair's own times."""
    is_in_use = schemas.COVERS_FORGOTTEN_TIMES <= state.schema < schemas.KEEPS_REPAIRED_PERIODS
    if not is_in_use or run.covers_count < 2:
        return
    floor_ms = state.ledger[run.job].floor_ms
    dropped = sorted(time_ms for time_ms in times if time_ms <= floor_ms)
    for time_ms in dropped[-RESULTS_MAX:]:
        _store(state, run.job, time_ms, RunState.SUCCEEDED)


def covering_run_evicted(state: State, run: Run) -> None:
    """Keeps an evicted run's result for the other times it covered. Call after `run_evicted`."""
    if run.nominal_time_ms is not None and run.cause is not Cause.CHILD:
        _keep_covering_result(state, state.jobs[run.job], run.nominal_time_ms, run.state)


def run_evicted(state: State, run: Run) -> None:
    """Stores the result of an evicted run.

    Callers may skip this for a successful run whose nominal time is after `Retention.since_ms`,
    because such a success can be inferred.
    """
    time_ms = run.nominal_time_ms
    if state.schema < schemas.STORED_RESULTS or time_ms is None or run.cause is Cause.CHILD:
        return
    if _is_again(run) or run.stage.is_handled or state.jobs[run.job].deleted:
        return
    result = _stored(state, run.job, time_ms)
    if result is None and (
        time_ms <= state.retention.of(run.job).unknown_ms
        or _was_skipped(state, run.job, time_ms)
        or _is_old_success(state, run)
    ):
        return
    _store(state, run.job, time_ms, result or run.state)


def _stored(state: State, name: str, time_ms: int) -> RunState | None:
    stored = state.retention.results.get(name)
    return None if stored is None else stored.get(time_ms)


def _store(state: State, name: str, time_ms: int, result: RunState) -> None:
    stored = state.retention.of(name)
    inferred = result is RunState.SUCCEEDED and _reads_as_success(state, name, time_ms)
    new = stored.with_result(time_ms, None if inferred else result)
    state.retention.put(new)
    is_full = not inferred and new.count == stored.count and stored.get(time_ms) is None
    if is_full and state.schema >= schemas.LASTING_RESULTS:
        dropped_ms = min(time_ms, stored.oldest_ms())
        run = state.runs.get(f"{name}/{utc_name(dropped_ms)}")
        uncovered = _result(state, state.jobs[name], dropped_ms, run)
        kept = state.ledger[name].range_at(dropped_ms)
        seems_unrun = kept is not None and kept.outcome in (Outcome.SKIPPED, Outcome.MISSED)
        if seems_unrun or uncovered not in (None, stored.get(dropped_ms) or result):
            state.retention.put(new.unknown_up_to(dropped_ms))


def _reads_as_success(state: State, name: str, time_ms: int) -> bool:
    found = state.ledger[name].range_at(time_ms)
    run = state.runs.get(f"{name}/{utc_name(time_ms)}")
    return (
        found is not None
        and found.outcome is Outcome.RUN
        and time_ms > _floor_ms(state, state.jobs[name])
        and (run is None or run.state is RunState.SUCCEEDED)
    )


def _is_old_success(state: State, run: Run) -> bool:
    """Whether a run succeeded and is not its job's latest, so its result need not be stored.

    This matters for runs from before the cluster began to record results, whose success cannot be
    inferred. Of those, only each job's newest success is stored.
    """
    return (
        run.state is RunState.SUCCEEDED
        and bool(state.run_indexes[run.job].runs)
        and (run.covers_to_ms or 0) < state.ledger[run.job].to_ms
    )


def _was_skipped(state: State, name: str, time_ms: int) -> bool:
    """Whether the ledger shows a time as SKIPPED, as after a missed start deadline."""
    found = state.ledger[name].range_at(time_ms)
    return found is not None and found.outcome is Outcome.SKIPPED


def _is_again(run: Run) -> bool:
    return run.cause is Cause.BACKFILL and is_rerun_name(run.name)


def nominal_ms(run: str) -> int:
    """The time in the name of a scheduled run."""
    at = datetime.fromisoformat(run.rpartition("/")[2]).astimezone(UTC)
    return int(at.timestamp()) * SECOND_MS
