"""The audit: recomputes a job's nominal times and compares them with its ledger.

The state records which version of the definition was in effect for each span of time, and the
outcome of each occurrence. The audit evaluates each version's schedules again, so a lost or
duplicate outcome shows as a fault. It repairs nothing. It works on a copy, because the state
changes while it runs.
"""

import enum
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain

from tocsin_node.core.model import (
    SECOND_MS,
    CalendarSpec,
    Job,
    JobSpec,
    OnExcluded,
    Outcome,
    Range,
    RunState,
    Span,
    utc_name,
)
from tocsin_node.core.store.ledger import EXCLUDED
from tocsin_node.core.store.state import State
from tocsin_node.planning import planner
from tocsin_node.planning.exclusions import COUNT_EXACT_MAX
from tocsin_node.schedule import Exclusion, exclusion_of

_RAN = (Outcome.RUN, Outcome.COALESCED)
_UNSUCCESSFUL = (RunState.FAILED, RunState.CANCELLED)
_PASSED_OVER = ("pause", "backlog", "max_runs", "deleted")
FAULTS_MAX = 1_000  # most faults that are listed; all are counted


class FaultKind(enum.StrEnum):
    HOLE = "HOLE"  # nominal times without an outcome
    EXTRA = "EXTRA"  # an outcome for a time that is not on the schedule
    REPEATED = "REPEATED"  # two outcomes for one time
    VERSION = "VERSION"  # decided under a version that was not in effect
    COUNT = "COUNT"  # a range's count differs from its number of nominal times
    EXCLUSION = "EXCLUSION"  # the ledger and the calendars disagree about an exclusion
    MATCHER = "MATCHER"  # the cron matcher and croniter disagree; see cross_check.py


@dataclass(frozen=True, slots=True)
class Fault:
    """One difference between the schedule and the ledger; instants are UTC milliseconds."""

    kind: FaultKind
    from_ms: int
    to_ms: int
    count: int  # nominal times affected, possibly 0
    message: str


@dataclass(slots=True)
class Audit:
    """The findings for the nominal times in (after_ms, through_ms]."""

    after_ms: int
    through_ms: int
    occurrence_count: int = 0
    fault_count: int = 0
    faults: list[Fault] = field(default_factory=list)  # the first `FAULTS_MAX`
    not_cross_checked: list[str] = field(default_factory=list)
    results: Counter[RunState | None] = field(default_factory=Counter)  # None: no longer known
    unsuccessful: list[tuple[int, RunState]] = field(default_factory=list)  # the first `FAULTS_MAX`

    def add_result(self, time_ms: int, outcome: Outcome, result: RunState | None) -> None:
        if result is not None or outcome in _RAN:
            self.results[result] += 1
        if result is not None and result in _UNSUCCESSFUL and len(self.unsuccessful) < FAULTS_MAX:
            self.unsuccessful.append((time_ms, result))

    def add(self, kind: FaultKind, from_ms: int, to_ms: int, count: int, message: str) -> None:
        self.fault_count += 1
        if len(self.faults) < FAULTS_MAX:
            self.faults.append(Fault(kind, from_ms, to_ms, count, message))


@dataclass(frozen=True, slots=True)
class JobHistory:
    """A copy of one job's ledger and definitions, which stays valid while the state changes."""

    job: Job
    floor_ms: int  # the history is complete after this time
    ranges: tuple[Range, ...]
    spans: tuple[Span, ...]  # when each version was in effect; the current one is last
    specs: Mapping[int, JobSpec]  # by version
    calendars: Mapping[int, tuple[CalendarSpec, ...]]  # by version

    def exclusion(self, version: int) -> Exclusion | None:
        """The times that a version's calendars exclude; None if it has no calendars."""
        calendars = self.calendars[version]
        return exclusion_of(calendars) if calendars else None


def copy_history(state: State, name: str) -> JobHistory:
    """Copies a job's history from the state."""
    job, ledger = state.jobs[name], state.ledger[name]
    spans = (*ledger.spans, Span(job.version, job.version_mark_time_ms, job.mark_time_ms))
    # The first version also covers `at` times that were already past when the job was created.
    is_first = spans[0].version == job.uid
    floor_ms = ledger.floor_ms if is_first else max(ledger.floor_ms, spans[0].from_ms)
    specs = {each: state.definition(name, each) for each in {*ledger.versions(), job.version}}
    calendars = {version: state.calendars_of(spec) for version, spec in specs.items()}
    return JobHistory(job, floor_ms, ledger.ranges, spans, specs, calendars)


def span_of(history: JobHistory, time_ms: int) -> Span | None:
    """The span of the version in effect at a time; None below the floor or after the mark."""
    if not history.floor_ms < time_ms <= history.job.mark_time_ms:
        return None
    for span in history.spans:
        if time_ms <= span.until_ms:
            return span
    return None


def audit(
    history: JobHistory,
    *,
    after_ms: int | None = None,
    until_ms: int | None = None,
    most: int | None = None,
    result_at: Callable[[int, Range], RunState | None] | None = None,
) -> Iterator[Audit]:
    """Compares the nominal times in (after_ms, until_ms] with the ledger, between floor and mark.

    Args:
        after_ms, until_ms: default to the ledger's floor and the job's mark.
        most: stop after about this many nominal times; `through_ms` is then the last one.
        result_at: gives the result of a nominal time in its range; without it, none are counted.

    Yields:
        The same Audit after each nominal time and each range, so that the caller can pause. It is
            complete when the iterator ends.
    """
    after_ms = history.floor_ms if after_ms is None else max(after_ms, history.floor_ms)
    until_ms = (
        history.job.mark_time_ms if until_ms is None else min(until_ms, history.job.mark_time_ms)
    )
    found = Audit(after_ms, max(after_ms, until_ms))
    yield found
    times = _Times(history, after_ms, until_ms, most)
    last_to_ms = after_ms
    for kept in history.ranges:
        if kept.to_ms <= after_ms:
            continue
        if last_to_ms > after_ms and kept.from_ms <= min(last_to_ms, found.through_ms):
            message = f"{utc_name(kept.from_ms)} has an outcome in two ranges"
            found.add(FaultKind.REPEATED, kept.from_ms, min(kept.to_ms, last_to_ms), 0, message)
        yield from _hole(found, times, before_ms=kept.from_ms)
        if kept.from_ms > found.through_ms:
            break
        compared = yield from _compare(found, times, kept)
        if result_at is not None:
            for time_ms, _ in compared:
                found.add_result(time_ms, kept.outcome, result_at(time_ms, kept))
                yield found
        last_to_ms = max(last_to_ms, kept.to_ms)
    yield from _hole(found, times, before_ms=found.through_ms + 1)


def _hole(found: Audit, times: _Times, *, before_ms: int) -> Iterator[Audit]:
    """Consumes the nominal times before `before_ms`, and reports them as having no outcome."""
    taken = yield from _take(found, times, before_ms - 1)
    if taken:
        first_ms, count = taken[0][0], len(taken)
        message = f"{count} nominal times starting at {utc_name(first_ms)} have no outcome"
        found.add(FaultKind.HOLE, first_ms, taken[-1][0], count, message)


def _compare(
    found: Audit, times: _Times, kept: Range
) -> Generator[Audit, None, list[tuple[int, int]]]:
    """Consumes and returns the nominal times in a ledger range, and reports any mismatch.

    The ends and count are not checked for a range that extends beyond the audited period.
    """
    taken = yield from _take(found, times, kept.to_ms)
    yield found
    whole = kept.from_ms > found.after_ms and kept.to_ms <= found.through_ms
    name = f"the range from {utc_name(kept.from_ms)} ({kept.outcome})"
    strange = sum(version != kept.version for _, version in taken)
    if strange:
        message = f"{name} was decided under version {kept.version}, which was not in effect then"
        found.add(FaultKind.VERSION, kept.from_ms, kept.to_ms, strange, message)
    ends = (taken[0][0], taken[-1][0]) if taken else None
    if whole and ends != (kept.from_ms, kept.to_ms):
        message = f"{name} does not start and end on the schedule, or contains no nominal time"
        found.add(FaultKind.EXTRA, kept.from_ms, kept.to_ms, 0, message)
    wrong = [time_ms for time_ms, version in taken if not times.agrees(kept, time_ms, version)]
    if wrong:
        message = (
            f"{name} contains {len(wrong)} nominal times whose outcome conflicts with the calendars"
        )
        found.add(FaultKind.EXCLUSION, wrong[0], wrong[-1], len(wrong), message)
    count = len(taken)
    least = min(count, COUNT_EXACT_MAX)
    if whole and not least <= kept.count <= count:
        message = f"{name} records {kept.count} nominal times but contains {count}"
        found.add(FaultKind.COUNT, kept.from_ms, kept.to_ms, count, message)
    return taken


def _take(
    found: Audit, times: _Times, until_ms: int
) -> Generator[Audit, None, list[tuple[int, int]]]:
    """Consumes nominal times, with their versions, up to `until_ms` or the audit's limit."""
    taken: list[tuple[int, int]] = []
    while times.next_ms is not None and times.next_ms <= min(until_ms, found.through_ms):
        taken.append((times.next_ms, times.version))
        found.occurrence_count += 1
        if times.advance():
            found.through_ms = taken[-1][0]
        yield found
    return taken


class _Times:
    """A cursor over the nominal times in (after_ms, until_ms], by the version then in effect."""

    def __init__(self, history: JobHistory, after_ms: int, until_ms: int, most: int | None) -> None:
        self._walk = chain.from_iterable(
            ((time_ms, span.version) for time_ms in times_of(history, span, after_ms, until_ms))
            for span in history.spans
            if span.until_ms > after_ms
        )
        self._left = most
        self._history = history
        self.next_ms: int | None
        self.next_ms, self.version = next(self._walk, (None, 0))

    def agrees(self, kept: Range, time_ms: int, version: int) -> bool:
        """Whether a ledger range and the calendars agree on whether a nominal time is excluded.

        An excluded time may also be recorded as skipped by a pause or `max_runs`.
        """
        exclusion = self._history.exclusion(version)
        said = kept.outcome is Outcome.SKIPPED and kept.reason == EXCLUDED
        if exclusion is None or not exclusion.excluded(time_ms // SECOND_MS):
            return not said
        if self._history.specs[version].on_excluded is OnExcluded.NEXT:
            return not said or exclusion.next_allowed(time_ms // SECOND_MS) is None
        return said or (kept.outcome is Outcome.SKIPPED and kept.reason in _PASSED_OVER)

    def advance(self) -> bool:
        """Moves to the next time. Returns whether the limit `most` ends the audit early."""
        self.next_ms, self.version = next(self._walk, (None, 0))
        if self._left is None:
            return False
        self._left -= 1
        return self._left <= 0 and self.next_ms is not None


def times_of(history: JobHistory, span: Span, after_ms: int, until_ms: int) -> Iterator[int]:
    """The nominal times of one version in its span."""
    spec, until_ms = history.specs[span.version], min(span.until_ms, until_ms)
    if span.version == history.job.uid:
        # Before its creation, a job's only nominal times are its past `at` times.
        past_ms = planner.past_times(spec, span.from_ms)
        yield from (time_ms for time_ms in past_ms if after_ms < time_ms <= until_ms)
    yield from planner.nominal_times(
        spec,
        anchor_time_ms=history.job.anchor_time_ms,
        after_ms=max(span.from_ms, after_ms),
        until_ms=until_ms,
    )
