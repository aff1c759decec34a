"""Counts a job's failures by cause, for the dashboard and the command line alike.

A failure is a failed run, or each failed part of one. Its cause is its kind of error and the
pattern of its message. A viewer may not see messages, and so gets one cause for each kind.

Every open dashboard asks again within seconds, and a job can have 50,000 failures. Counts from an
earlier scan would still show work that has just been repaired. So each request counts afresh, and
only the patterns are remembered. They never reach a response, because retention may have erased
their messages since.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from heapq import nlargest
from typing import NamedTuple

from msgspec import Struct

from tocsin import _advice
from tocsin.diagnostics import Advice
from tocsin.v1 import job_pb2
from tocsin_node.core.model import CHILD_MARK, LISTING, Job, Run, RunState
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.undone_work.undone import count as loud_count
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Kind
from tocsin_node.planning import advice, undone
from tocsin_node.planning.undone import Row
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service import _run_input
from tocsin_node.service._convert import put_time
from tocsin_node.service.access import hidden_work
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.problems.error_patterns import line_of, pattern_of
from tocsin_node.service.problems.undone_advice import SAMPLE_MAX

UNKNOWN = "unknown"  # the kind of error of a part that is not stored
CAUSES_SHOWN = 10
EXAMPLES_SHOWN = 3
REMEMBERED_MAX = 200_000  # failures of all jobs, apart from those of the latest one


class _Cause(NamedTuple):
    kind: str
    pattern: str = ""
    own_pattern: str = ""  # also without the words of the run's own input


class _Known(Struct, frozen=True, gc=False):
    """What was read from one revision of a failed run or part. No collection has to scan it."""

    revision: int
    cause: _Cause
    line_hash: int


@dataclass(slots=True)
class _Group:
    """The failures of one cause."""

    line_hash: int = 0
    pattern: str = ""
    is_varied: bool = False  # their messages differ
    has_own_words: bool = False  # they differ in more than IDs and numbers
    run_count: int = 0  # of those without parts
    part_count: int = 0
    examples: tuple[str, ...] = ()  # the names of the last ones

    @property
    def size(self) -> int:
        return self.run_count + self.part_count

    def absorb(self, other: _Group) -> None:
        self.is_varied |= other.is_varied or other.line_hash != self.line_hash
        self.has_own_words |= other.pattern != self.pattern
        self.run_count += other.run_count
        self.part_count += other.part_count
        self.examples = (*self.examples, *other.examples)[-EXAMPLES_SHOWN:]


class Summary(NamedTuple):
    """The rows of a job that `is_grouped` selects."""

    row: Row  # it replaces them, and has the time 0 so that it comes first
    causes: job_pb2.FailureCauses
    has_other_triggers: bool  # some of the job's listed triggered runs are not among them


class Patterns:
    """Remembers the causes of the failures of the jobs, or the parents, that were read last."""

    def __init__(self) -> None:
        self._by_job: dict[str, dict[str, _Known]] = {}  # least recently used first
        self._count = 0

    def of(self, job: str) -> dict[str, _Known]:
        return self._by_job.get(job, {})

    def keep(self, job: str, known: dict[str, _Known]) -> None:
        self._count -= len(self._by_job.pop(job, ()))
        if not known:
            return
        while self._count > REMEMBERED_MAX:
            self._count -= len(self._by_job.pop(next(iter(self._by_job))))
        self._by_job[job] = known
        self._count += len(known)


def is_grouped(row: Row) -> bool:
    """Whether a row is a failure that needs the same advice as its job's others."""
    return row.kind is Kind.FAILED and not (row.quiet or row.is_earlier or row.is_running)


def _has_failed_parts(row: Row) -> bool:
    """A part that fails during a repair gets a FAILING row. The others have no cause yet."""
    return row.kind in (Kind.FAILED, Kind.FAILING) and not row.is_running


def is_grouped_trigger(state: State, run: Run) -> bool:
    """`is_grouped` for a triggered run that is its own record, without building its row."""
    return run.stage.state is RunState.FAILED and failed_runs.is_listed(state, run)


class Grouping:
    """Groups failures for one response. The state may change whenever it pauses.

    Args:
        above: the most failures that are not grouped. With 0, none are.
    """

    def __init__(
        self, state: State, caller: Caller, pace: TimeSlice, patterns: Patterns, *, above: int
    ) -> None:
        self._state = state
        self._caller = caller
        self._pace = pace
        self._patterns = patterns
        self._above = above
        self._summaries: dict[str, Summary] = {}

    async def of_job(self, job: Job) -> Summary | None:
        """Summarizes a job's failed rows, if it has many."""
        state, caller = self._state, self._caller
        if not self._above or loud_count(state, job.name) <= self._above:
            return None
        tally = await self._tally(job.name, lambda tally: tally.add_job(job, caller))
        if tally.row_count <= self._above:
            return None
        fix = _advice_for(state, job.name, tally.first_rows)
        row = Row(job.name, Kind.FAILED, 0, count=tally.row_count, fix=fix)
        summary = Summary(row, await tally.causes(self._pace), tally.has_other_triggers)
        self._summaries[job.name] = summary
        return summary

    async def put_causes(self, work: job_pb2.UndoneWork, row: Row) -> None:
        """Sets `by_cause` for a summary's row, or for one with many failed parts."""
        summary = self._summaries.get(row.job)
        if summary is not None and row is summary.row:
            work.by_cause.CopyFrom(summary.causes)
            work.ClearField("since_time")
        elif _has_failed_parts(row) and 0 < self._above < row.part_count:
            tally = await self._tally(row.run, lambda tally: tally.add_row(row))
            work.by_cause.CopyFrom(await tally.causes(self._pace))

    async def _tally(self, name: str, steps: Callable[[_Tally], Iterator[None]]) -> _Tally:
        """Counts the failures of a job or a parent."""
        earlier = self._patterns.of(name)
        tally = _Tally(self._state, self._caller.operates(name), earlier)
        try:
            await self._pace.run(steps(tally))
        except asyncio.CancelledError:
            # Otherwise a list that takes longer than its callers' deadline would never be read.
            self._patterns.keep(name, earlier | tally.known)
            raise
        self._patterns.keep(name, tally.known)
        return tally


def _advice_for(state: State, job: str, rows: list[Row]) -> Advice:
    """One repair if that finishes any of the rows, and otherwise the advice for the first."""
    fixes = [advice.for_row(state, row) for row in rows]
    commands = (fix.command for fix in fixes if fix.is_command)
    repairs = [command for command in commands if _advice.is_repair(job, command)]
    return Advice(command=_advice.repair_of_all(job, repairs)) if repairs else fixes[0]


class _Tally:
    def __init__(self, state: State, sees_errors: bool, earlier: dict[str, _Known]) -> None:
        self._state = state
        self._sees_errors = sees_errors
        self._earlier = earlier
        self._groups: dict[_Cause, _Group] = {}
        self._shared: dict[_Cause, _Cause] = {}  # so that equal causes are stored once
        self.known: dict[str, _Known] = {}
        self.row_count = 0
        self.first_rows: list[Row] = []
        self.has_other_triggers = False

    def add_job(self, job: Job, caller: Caller) -> Iterator[None]:
        state, with_entry = self._state, set()
        for row in undone.rows(state, job, failed=()):
            with_entry.add(row.run)
            if is_grouped(row) and not hidden_work.is_hidden(state, row, caller):
                yield from self.add_row(row)
            yield
        for name in failed_runs.names(state, job.name):
            yield
            run = state.runs.get(name)
            if run is None or name in with_entry or caller.is_hidden(state, run):
                continue
            if not is_grouped_trigger(state, run):
                self.has_other_triggers = True
            elif run.is_parent or len(self.first_rows) < SAMPLE_MAX:
                yield from self.add_row(undone.of_trigger(state, run))
            else:
                self.row_count += 1
                self._add(run, is_part=False)

    def add_row(self, row: Row) -> Iterator[None]:
        self.row_count += 1
        if len(self.first_rows) < SAMPLE_MAX:
            self.first_rows.append(row)
        runs = self._state.runs
        run = runs.get(row.run)
        if run is not None and not run.is_parent:
            self._add(run, is_part=False)
            return
        found = 0
        for name in row.parts or (LISTING,):
            if (part := runs.get(row.run + CHILD_MARK + name)) is not None:
                self._add(part, is_part=name != LISTING)
                found += 1
            yield
        # The others were evicted, or never created.
        if found < row.part_count:
            self._groups.setdefault(_Cause(UNKNOWN), _Group()).part_count += row.part_count - found
        elif not found:
            self._groups.setdefault(_Cause(_kind_in(row.reason)), _Group()).run_count += 1

    def _add(self, run: Run, *, is_part: bool) -> None:
        known = self._earlier.get(run.name)
        if known is None or known.revision != run.stage.revision:
            known = self._read(run)
        self.known[run.name] = known
        group = self._groups.get(known.cause)
        if group is None:
            group = self._groups[known.cause] = _Group(known.line_hash, known.cause.pattern)
        group.is_varied |= known.line_hash != group.line_hash
        group.part_count += is_part
        group.run_count += not is_part
        group.examples = (*group.examples, run.name)[-EXAMPLES_SHOWN:]

    def _read(self, run: Run) -> _Known:
        kind, line = _error_of(run)
        pattern = pattern_of(line)
        own_words = {word for word in _run_input.words(run) if word and word in pattern}
        cause = _Cause(kind, pattern, pattern_of(line, own_words) if own_words else pattern)
        return _Known(run.stage.revision, self._shared.setdefault(cause, cause), hash(line))

    async def causes(self, pace: TimeSlice) -> job_pb2.FailureCauses:
        # If runs with different input have the same message, its words do not come from the input.
        variants = Counter[tuple[str, str]]()
        for cause in self._groups:
            variants[cause.kind, cause.pattern] += 1
            await pace.pause_if_expired()
        merged: dict[tuple[str, str], _Group] = {}
        for cause, group in self._groups.items():
            is_shared = variants[cause.kind, cause.pattern] > 1
            pattern = cause.pattern if is_shared else cause.own_pattern
            key = cause.kind, pattern if self._sees_errors else ""
            merged.setdefault(key, _Group(group.line_hash, group.pattern)).absorb(group)
            await pace.pause_if_expired()
        largest: list[tuple[str, str]] = []
        total = 0
        async for keys in pace.parts(merged):
            largest = nlargest(CAUSES_SHOWN, [*largest, *keys], key=lambda key: merged[key].size)
            total += sum(merged[key].size for key in keys)
        response = job_pb2.FailureCauses(other_cause_count=len(merged) - len(largest))
        response.causes.extend(self._message(key[0], merged[key]) for key in largest)
        response.other_count = total - sum(merged[key].size for key in largest)
        return response

    def _message(self, kind: str, group: _Group) -> job_pb2.FailureCause:
        cause = job_pb2.FailureCause(
            error_kind=kind, run_count=group.run_count, part_count=group.part_count
        )
        for run in filter(None, map(self._state.runs.get, group.examples)):
            example = cause.examples.add(run=run.name, part=run.part_name)
            child = run.origin.child
            whole = run if child is None else self._state.runs.get(child.parent, run)
            if (period := whole.origin.period) is not None:
                put_time(example.nominal_time, period.nominal_time_ms)
            if not self._sees_errors:
                continue
            example.key = whole.origin.key
            example.arguments = _run_input.shown(whole)
            if line := _error_of(run)[1]:
                cause.error = _shared_text(group, run, line)
        return cause


def _error_of(run: Run) -> tuple[str, str]:
    """The kind and the line of the error that ended a run or part."""
    if run.stage.state is RunState.CANCELLED:
        return "cancelled", ""
    if not run.attempts:
        return _kind_in(run.reason), ""
    last = run.attempts[-1]
    return last.error_kind or last.outcome.lower(), line_of(last.error_message)


def _kind_in(reason: str) -> str:
    """A failure's reason starts with its kind of error."""
    return reason.partition(":")[0] or "failed"


def _shared_text(group: _Group, run: Run, line: str) -> str:
    """What the messages of a group share, given one of them."""
    if not group.is_varied:
        return line
    return pattern_of(line, _run_input.words(run) if group.has_own_words else ())
