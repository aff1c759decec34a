"""Finds the times of a period that lack a success, although the list has no entry for them.

The list leaves out what a later success has made up for, what a person has skipped, and what
failed before the list existed. A repair of a period takes those times as further rows.

Without an entry, only the run itself knows its idempotency key and its finished parts. A time can
therefore be repaired if its run is still stored, or if it never had one. Any other row gets a `fix`
that says why it cannot. The run of an earlier team counts as not stored.

Generators yield between small steps, and the state may change during each pause.
"""

import enum
from collections.abc import Generator
from dataclasses import dataclass

from tocsin.diagnostics import Advice
from tocsin_node.core.model import Condition, Job, Period, Run
from tocsin_node.core.model.periods import single, span
from tocsin_node.core.rules.by_request.finishing import Busy
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.kernel import checks
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.pipelines import repairs
from tocsin_node.core.rules.undone_work import run_entries, undone
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Kind
from tocsin_node.planning import advice, deletions, exclusions, gaps
from tocsin_node.planning.downstream import TooLarge
from tocsin_node.planning.graph import Span
from tocsin_node.planning.states import END_MS, JobStates, is_dismissed, stale_times
from tocsin_node.planning.timeline import TimeState
from tocsin_node.planning.undone import Row, is_another_teams

TIMES_MAX = 100_000  # without a success, that one request examines in all of its jobs

_NEED_NOTHING = ("succeeded", "handled", "excluded", "not_due")
_ENDED = ("failed", "cancelled", "skipped", "missed")


class _Case(enum.Enum):
    """What a time without a stored run needs. Consecutive times of one case share a row."""

    SKIPPED = enum.auto()
    GAP = enum.auto()  # the job was retired, so another one may have done its work
    QUEUED = enum.auto()  # a repair has yet to start it
    DISMISSED = enum.auto()
    EVICTED = enum.auto()
    UNKNOWN = enum.auto()
    PAUSED = enum.auto()
    OUT_OF_DATE = enum.auto()


@dataclass(slots=True)
class _Stretch:
    case: _Case
    states: list[TimeState]

    @property
    def times(self) -> list[int]:
        return [each.time_ms for each in self.states]

    @property
    def period(self) -> Period:
        """It includes the other times of a follower's merged runs, which have no states."""
        first, last = self.states[0], self.states[-1]
        (before_ms, _), (_, after_ms) = first.reach_ms, last.reach_ms
        count = sum(each.covers if any(each.reach_ms) else 1 for each in self.states)
        return span(first.time_ms - before_ms, last.time_ms + after_ms, count)


class Unlisted:
    """Reads one period for the jobs of one request, which share the limit on times."""

    def __init__(self, state: State, period: Span) -> None:
        self._state, self._period = state, period
        self._examined_count = 0

    def rows(self, job: Job) -> Generator[None, None, list[Row]]:
        """Returns a job's rows, oldest first. Raises TooLarge."""
        runs: dict[str, Row] = {}
        stretches: list[_Stretch] = []
        previous: Run | _Case | None = None
        # This comes first, so that a time which gets its run meanwhile is not taken for skipped.
        busy = Busy(self._state, job)
        states = JobStates(self._state, job)
        yield from states.load(*self._period)
        yield from states.mark_out_of_date(*self._period)
        # A run that `after` started can cover the period, although its own time is outside.
        bounds = self._period if job.template.schedules else (0, END_MS)
        for each in states.times(*bounds, skips_successes=True):
            found = self._judge(job, each, busy)
            if isinstance(found, Run):
                runs.setdefault(found.name, _of_run(found))
            elif found and found is previous and each.state == stretches[-1].states[0].state:
                stretches[-1].states.append(each)
            elif found:
                stretches.append(_Stretch(found, [each]))
            previous = found
            yield
        rows = [*runs.values(), *self._of_gap(job)]
        for stretch in stretches:
            rows.append(self._of_stretch(job, stretch))
            yield
        return sorted(rows, key=lambda row: row.time_ms)

    def _judge(self, job: Job, each: TimeState, busy: Busy) -> Run | _Case | None:
        """The run that decides a time, or else its case. None if the time needs no further row."""
        state = self._state
        if each.state in _NEED_NOTHING or not _is_input(job, each) or state.job(job.name) is None:
            return None
        self._examined_count += 1
        if self._examined_count > TIMES_MAX:
            raise TooLarge(f"more than {TIMES_MAX:,} times without a success")
        if undone.entry_at(state, job.name, each.time_ms, each.upstream) is not None:
            return None
        if (running := busy.run_at(each.time_ms, each.upstream)) is not None:
            return self._unless_listed(running)
        if busy.has(each.time_ms, each.upstream):
            return _Case.QUEUED
        if each.state in _ENDED:
            return self._judge_ended(job, each)
        if each.state == "paused":
            return None if holds.is_removed(state, job.name) else _Case.PAUSED
        if each.state == "out_of_date":
            return _Case.OUT_OF_DATE
        if each.state == "unknown":
            return _Case.UNKNOWN
        return None if each.run is None else self._unless_listed(each.run)

    def _judge_ended(self, job: Job, each: TimeState) -> Run | _Case | None:
        state, spec = self._state, job.template
        if is_dismissed(state, job, each):
            return _Case.DISMISSED
        if each.state in ("skipped", "missed"):
            return _of_skipped(state, job, each.time_ms)
        is_own_cancellation = each.state == "cancelled" and bool(spec.schedules)
        if is_own_cancellation and exclusions.is_excluded(state, spec, each.time_ms):
            return None  # It had a run only under earlier calendars.
        run = state.runs.get(each.run.name) if each.run else None
        if run is None or is_another_teams(state, run):
            return _Case.EVICTED
        return self._unless_listed(run)

    def _unless_listed(self, run: Run) -> Run | None:
        return None if undone.entry_of_run(self._state, run.job, run.name) else run

    def _of_stretch(self, job: Job, stretch: _Stretch) -> Row:
        case, times, period = stretch.case, stretch.times, stretch.period
        word = stretch.states[0].state
        kind = Kind.FAILED if word == "failed" else Kind.SKIPPED
        return Row(
            job.name,
            Kind.GAP if case is _Case.GAP else kind,
            times[0],
            word,
            period,
            count=period.count,
            quiet=case is _Case.DISMISSED,
            is_running=case is _Case.QUEUED,
            fix=self._fix(job, stretch),
            is_unlisted=True,
            times=times,
        )

    def _fix(self, job: Job, stretch: _Stretch) -> Advice:
        """Why a repair does not run these times. It is empty if a repair does."""
        match stretch.case:
            case _Case.DISMISSED:
                return Advice("it was dismissed")
            case _Case.EVICTED:
                return advice.for_evicted_times(job)
            case _Case.UNKNOWN:
                return advice.for_unknown_times(job)
            case _Case.PAUSED:
                return advice.for_paused_times(job.name)
            case _Case.OUT_OF_DATE:
                upstream = self._out_of_date_upstream(job)
                return advice.for_out_of_date(
                    job.name, stretch.times[0], stretch.times[-1], upstream
                )
            case _:
                return Advice()

    def _out_of_date_upstream(self, job: Job) -> str:
        needed = filter(None, (self._state.job(need.job) for need in job.template.needs))
        return next((up.name for up in needed if stale_times(self._state, up, 0, END_MS)), "")

    def _of_gap(self, job: Job) -> list[Row]:
        """Rows that only report a gap which the list lacks, such as that of a latest-only job."""
        first_ms, last_ms = self._period
        listed = (each for each in undone.entries(self._state, job.name) if each.kind is Kind.GAP)
        if any(entry.touches(span(first_ms, last_ms, 1)) for entry in listed):
            return []
        return [
            Row(job.name, Kind.GAP, first_ms, quiet=True, fix=Advice(note), is_unlisted=True)
            for note in gaps.report(self._state, job, first_ms, last_ms).notes
        ]


def _of_skipped(state: State, job: Job, time_ms: int) -> _Case | None:
    kept = state.ledger[job.name].range_at(time_ms)
    if kept is None or not repairs.is_skipped(state, job.name, time_ms):
        return None
    return _Case.GAP if kept.reason == deletions.DELETED else _Case.SKIPPED


def _is_input(job: Job, each: TimeState) -> bool:
    """Whether a time is the job's own or an input's. Triggers and `after: failure` are neither."""
    if job.template.schedules:
        return True
    if each.run is not None and each.run.origin.period is None:
        return False
    inputs = (after for after in job.template.after if after.condition is not Condition.FAILURE)
    return any(after.job == each.upstream for after in inputs)


def _of_run(run: Run) -> Row:
    period = run.origin.period or single(run.due_time_ms)
    has_ended = checks.ended(run)
    parts = tuple(children.unfinished_names(run)) if has_ended else ()
    return Row(
        run.job,
        Kind.FAILED,
        period.from_ms,
        run_entries.reason_of(run) if has_ended else "",
        period,
        run.name,
        parts,
        len(parts),
        count=period.count,
        is_running=not has_ended,
        is_unlisted=True,
    )
