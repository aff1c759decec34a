"""Records the results of runs that `after` started, for the nominal times that they inherit.

Such runs have no ledger from which a success could be inferred, so every result is stored when its
run ends. Evenly spaced times with the same result share a `Series`, and a healthy job has very few.
"""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice, takewhile

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import Job, Period, Run, RunState, periods
from tocsin_node.core.store import retention
from tocsin_node.core.store.retention import AfterResults, Series
from tocsin_node.core.store.state import State

FORMER_MAX = 4  # how many upstream jobs keep their results after an edit removes them from `after`


def upstream_job(run: Run) -> str:
    return run.upstream.rpartition("/")[0]


def of(state: State, job: str, upstream: str) -> AfterResults:
    """A job's results for one upstream job. Without a record, any past time may be missing."""
    found = (each for each in state.retention.of(job).after if each.upstream == upstream)
    return next(found, None) or AfterResults(upstream, since_ms=state.time_ms)


def job_defined(state: State, before: Job | None, job: Job) -> None:
    """Begins a complete record for each upstream job that a definition adds."""
    if state.schema < schemas.AFTER_RESULTS:
        return
    known = {each.upstream for each in state.retention.of(job.name).after}
    known.update(each.job for each in (before.template.after if before else ()))
    for after in job.template.after:
        if after.job not in known:
            _put(state, job, AfterResults(after.job))


def run_ended(state: State, run: Run, period: Period) -> None:
    """Stores a run's result. A run that was cancelled before it started replaces no other."""
    if state.schema < schemas.AFTER_RESULTS or (job := state.job(run.job)) is None:
        return
    kept, time_ms = of(state, run.job, upstream_job(run)), period.nominal_time_ms
    old = kept.at(time_ms)
    if run.stage.is_handled:
        if state.schema >= schemas.HANDLED_AFTER_RUNS and not old and time_ms > kept.floor_ms:
            new = replace(_single(time_ms, period, RunState.SUCCEEDED), is_handled=True)
            _put(state, job, with_result(kept, new))
        return
    if run.covers_count > 1:  # An older schema does not mark a merge.
        period = replace(period, is_merged=True)
    never_started = run.state is RunState.CANCELLED and run.is_unassigned
    knows_members = state.schema >= schemas.MERGED_TIMES
    is_repeat = never_started and knows_members and has_succeeded(kept, period)
    if never_started and (old or time_ms <= kept.floor_ms):
        if old and not is_repeat and not _contains(old.period(time_ms), period):
            _put(state, job, _with_covered_failure(kept, period, run.state))
        return
    is_repeat |= never_started and _is_within_success(kept, period)
    result = RunState.SUCCEEDED if is_repeat else run.state
    if run.state is RunState.SUCCEEDED and period.count > 1:
        if not period.is_merged:
            kept = _settled(kept, period)
        elif knows_members:
            kept = _with_members_settled(kept, period)
    if old and knows_members:
        kept = _with_displaced_success(kept, old, period)
    new = _single(time_ms, period, result)
    if old and state.schema >= schemas.FORMER_REACH:
        new = _with_former_reach(new, old, job)
    kept = with_result(kept, new)
    if old and old.result is not RunState.SUCCEEDED and not _contains(period, old.period(time_ms)):
        kept = _with_covered_failure(kept, old.period(time_ms), old.result)
    _put(state, job, kept)


def _with_former_reach(new: Series, old: Series, job: Job) -> Series:
    wider = replace(new, former_reach=old.reach)
    is_needed = wider.reach != new.reach and new.first_ms - old.reach[0] <= job.create_time_ms
    return wider if is_needed else new


def repeats_failure(state: State, run: Run) -> bool:
    """Whether a run is for an inherited time whose stored result is not a success."""
    period = run.origin.inherited
    old = of(state, run.job, upstream_job(run)).at(period.nominal_time_ms) if period else None
    return old is not None and old.result is not RunState.SUCCEEDED


def has_succeeded(kept: AfterResults, period: Period) -> bool:
    """Whether each of a run's times has succeeded, in its own run or in one that covered it."""
    covering = [row for row in kept.series if row.shape[2] > 1 and _touching(row, period)]
    for piece in periods.divided(period):
        own = kept.at(piece.nominal_time_ms)
        if own and periods.includes(own.period(piece.nominal_time_ms), piece):
            is_done = own.result is RunState.SUCCEEDED
        else:
            is_done = _is_covered_success(kept, covering, piece)
        if not is_done:
            return False
    return True


def _is_covered_success(kept: AfterResults, covering: list[Series], piece: Period) -> bool:
    is_covered = periods.is_among(piece, kept.displaced)
    for row in covering:
        if not (times := _touching(row, piece)):
            continue
        is_member = periods.includes(row.period(times[0]), piece)
        if row.result is RunState.SUCCEEDED:
            is_covered |= is_member
        elif is_member or not row.members or piece.count > 1:
            return False
    inside = _within(kept, piece)
    return is_covered and all(row.result is RunState.SUCCEEDED for row, _ in inside)


def _touching(row: Series, period: Period) -> range:
    """The nominal times of a series whose runs' spans overlap a period."""
    before_ms, after_ms, _ = row.shape
    return row.between(period.from_ms - after_ms - 1, period.to_ms + before_ms)


def _is_within_success(kept: AfterResults, period: Period) -> bool:
    """Whether a successful run covered all of a period, and no unsuccessful one touches it."""
    is_covered = False
    for row in kept.series:
        if row.shape[2] == period.count == 1:
            continue
        if times := _touching(row, period):
            if row.result is not RunState.SUCCEEDED:
                return False
            is_covered |= not row.is_merged and _contains(row.period(times[0]), period)
    return is_covered


def _contains(outer: Period, inner: Period) -> bool:
    return outer.from_ms <= inner.from_ms and inner.to_ms <= outer.to_ms


def _single(time_ms: int, period: Period, result: RunState) -> Series:
    shape = time_ms - period.from_ms, period.to_ms - time_ms, period.count
    return Series(time_ms, time_ms, 1, result, shape, period.is_merged, members=period.members)


def _within(kept: AfterResults, period: Period) -> Iterator[tuple[Series, range]]:
    """Each series that has runs wholly within a period, with their nominal times."""
    start = bisect_left(kept.series, period.from_ms, key=lambda each: each.last_ms)
    for row in takewhile(lambda each: each.first_ms <= period.to_ms, kept.series[start:]):
        if times := row.between(period.from_ms + row.shape[0] - 1, period.to_ms - row.shape[1]):
            yield row, times


def _settled(kept: AfterResults, period: Period) -> AfterResults:
    """Gives a covering run's success to the unsuccessful times in its period."""
    for row, times in list(_within(kept, period)):
        if row.result is not RunState.SUCCEEDED:
            new = replace(row, first_ms=times[0], last_ms=times[-1], result=RunState.SUCCEEDED)
            kept = with_result(kept, new)
    return kept


def _with_members_settled(kept: AfterResults, merged: Period) -> AfterResults:
    """Gives a merged run's success to the unsuccessful times that it is known to be for."""
    unsuccessful = (
        row.period(time_ms)
        for row, times in _within(kept, merged)
        if row.result is not RunState.SUCCEEDED
        for time_ms in times
    )
    for own in list(islice(unsuccessful, periods.MEMBERS_MAX)):
        if periods.includes(merged, own):
            kept = with_result(kept, _single(own.nominal_time_ms, own, RunState.SUCCEEDED))
    return kept


def _with_displaced_success(kept: AfterResults, old: Series, period: Period) -> AfterResults:
    """Keeps the times of a successful covering run whose nominal time gets another result."""
    former = old.period(period.nominal_time_ms)
    if old.result is not RunState.SUCCEEDED or periods.includes(period, former):
        return kept
    displaced = (*kept.displaced, *periods.known_times(former))
    return replace(kept, displaced=displaced[-periods.MEMBERS_MAX :])


def _with_covered_failure(kept: AfterResults, period: Period, result: RunState) -> AfterResults:
    """Keeps the result of an unsuccessful covering run whose nominal time has another one.

    It is needed until every covered time has a result of its own. The only other times known here
    are the ends of the periods that it was merged from, or else its own ends. It moves to a free
    one, or keeps the nominal time.
    """
    lacking = [piece for piece in periods.divided(period) if not _has_all_results(kept, piece)]
    if period.members:  # Another merged run may have done some of them.
        lacking = [piece for piece in lacking if not has_succeeded(kept, piece)]
    if not lacking:
        return kept
    ends = (end_ms for piece in reversed(lacking) for end_ms in (piece.to_ms, piece.from_ms))
    free = (end_ms for end_ms in ends if kept.at(end_ms) is None)
    return with_result(kept, _single(next(free, period.nominal_time_ms), period, result))


def _has_all_results(kept: AfterResults, period: Period) -> bool:
    return sum(len(times) * row.shape[2] for row, times in _within(kept, period)) >= period.count


def with_result(kept: AfterResults, new: Series) -> AfterResults:
    """Sets the result of one time, or of part of a series. Drops the oldest beyond the limit."""
    rows, time_ms = kept.series, new.first_ms
    start = end = bisect_left(rows, time_ms, key=lambda each: each.last_ms)
    middle = [new]
    if start < len(rows) and (old := rows[start]).first_ms <= time_ms:
        end += 1
        if before := old.between(old.first_ms - 1, time_ms - 1):
            middle.insert(0, replace(old, last_ms=before[-1]))
        if after := old.between(new.last_ms, old.last_ms):
            middle.append(replace(old, first_ms=after[0]))
    merged = list(rows[:start])
    for row in (*middle, *rows[end : end + 1]):
        # Where results may be missing, a series would hide the unknown times between its own.
        is_complete = merged and merged[-1].first_ms > max(kept.since_ms, kept.floor_ms)
        if is_complete and (both := _joined(merged[-1], row)) is not None:
            merged[-1] = both
        else:
            merged.append(row)
    merged += rows[end + 1 :]
    floor_ms = kept.floor_ms
    while len(merged) > retention.RESULTS_MAX:
        floor_ms = max(floor_ms, merged.pop(0).last_ms)
    return replace(kept, floor_ms=floor_ms, series=tuple(merged))


def _joined(left: Series, right: Series) -> Series | None:
    step_ms = right.first_ms - left.last_ms
    if (left.result, left.shape, left.is_merged) != (right.result, right.shape, right.is_merged):
        return None
    if (left.is_handled, left.former_reach) != (right.is_handled, right.former_reach):
        return None
    if left.members or right.members:
        return None
    if any(each.first_ms < each.last_ms and each.step_ms != step_ms for each in (left, right)):
        return None
    return replace(left, last_ms=right.last_ms, step_ms=step_ms)


def _put(state: State, job: Job, new: AfterResults) -> None:
    stored = state.retention.of(job.name)
    records = [*(each for each in stored.after if each.upstream != new.upstream), new]
    current = {each.job for each in job.template.after}
    former = [each for each in records if each.upstream not in current]
    while len(former) > FORMER_MAX:
        records.remove(former.pop(0))
    state.retention.put(replace(stored, after=tuple(records)))
