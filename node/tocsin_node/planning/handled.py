"""Finds the work that a lost cluster can have handled, given the instant until which it worked.

Work that was not due by then, was paused, or needed an input that was not due, is left to run.
core/rules/handled.py applies the commands.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from tocsin_node.core.command import Behind, Plan, RequestKey, SkipHandled
from tocsin_node.core.model import (
    SCHEDULED_CAUSES,
    Job,
    Outcome,
    PauseCause,
    Range,
    Run,
    ScopeKind,
    namespace_of,
)
from tocsin_node.core.rules import holds
from tocsin_node.core.rules.handled import is_waiting
from tocsin_node.core.rules.runs import DEADLINE
from tocsin_node.core.store.ledger import HANDLED
from tocsin_node.core.store.state import State
from tocsin_node.planning import pause_causes, planner, windows
from tocsin_node.planning.exclusions import COUNT_EXACT_MAX
from tocsin_node.schedule import Timetable

STEP = 20  # runs or ledger ranges in one command
_BY_POLICY = ("misfire", "overlap", DEADLINE)
_RAN = (Outcome.RUN, Outcome.COALESCED)
_Spans = dict[Range, list[tuple[int, int]]]  # the handled intervals of each range, ends inclusive


class Step(NamedTuple):
    """One command, the times that it skips, and how many of them a policy had dropped."""

    command: SkipHandled
    times: Sequence[Range | Behind]
    dropped_count: int = 0


class Handled:
    """Plans against the live state. Its generators yield None where the caller may pause."""

    def __init__(self, state: State, until_ms: int) -> None:
        self._state, self._until_ms = state, until_ms
        # A shard that was added after the restore does not know which decisions followed it.
        self._restore_index = (state.restored.index if state.restored else 0) or state.index
        self._cuts: dict[str, int] = {}  # the last nominal time of each job that can be handled
        self._open: dict[str, int | None] = {}  # the first nominal time of each that is not

    def steps(self, name: str) -> Iterator[Step | None]:
        """The steps for one job. The caller may apply each before it asks for the next."""
        state = self._state
        yield from self._find_cuts(name)
        if (job := state.job(name)) is None or self._was_stopped(job):
            return
        cut_ms, own = self._cuts[name], state.run_indexes.get(name)
        # Children come last, because they follow what was decided for their parents.
        for index in filter(None, (own, own and own.children)):
            names = [*index.active, *index.pending]
            for at in range(0, len(names), STEP):
                yield self._of_runs(name, names[at : at + STEP], cut_ms)
        ranges = state.ledger[name].ranges if state.job(name) else ()
        dropped = [each for each in ranges if self._is_dropped(each) and each.from_ms <= cut_ms]
        for at in range(0, len(dropped), STEP):
            yield self._of_dropped(name, dropped[at : at + STEP], cut_ms)
        yield from self._of_undecided(name, cut_ms)

    def _was_stopped(self, job: Job) -> bool:
        """Whether a job's runs wait for anything but the review, or no longer wait for that."""
        gates = self._state.gates
        queue = gates.get((ScopeKind.QUEUE, job.template.queue))
        team = gates.get((ScopeKind.NAMESPACE, namespace_of(job.name)))
        if queue is None or (team and team.paused) or holds.is_holding(self._state, job.name):
            return True
        queue = pause_causes.with_cause(queue)
        is_reviewed = queue.paused and queue.cause is PauseCause.RESTORE
        return not is_reviewed or queue.earlier_until_ms > self._until_ms

    def _find_cuts(self, name: str) -> Iterator[None]:
        """Fills in `_cuts` and `_open` for a job, and first for the jobs that it needs."""
        stack = [name]
        while stack:
            job = self._state.job(stack[-1])
            needs = job.template.needs if job else ()
            if first := next((each.job for each in needs if each.job not in self._cuts), None):
                stack.append(first)
                continue
            cut_ms = self._cuts[stack[-1]] = self._cut_ms(job) if job else 0
            is_needed = stack[-1] in self._state.needed_by
            self._open[stack.pop()] = self._open_ms(job, cut_ms) if job and is_needed else None
            yield

    def _cut_ms(self, job: Job) -> int:
        spec = job.template
        cut_ms = planner.due_until_ms(job, self._until_ms, self._state.calendars_of(spec))
        for need in spec.needs:
            if (open_ms := self._open[need.job]) is not None:
                cut_ms = min(cut_ms, windows.reaching_ms(spec, need, open_ms) - 1)
        if job.used_up:  # A late run can cover times beyond the last that `max_runs` allowed.
            _, later = self._rest(job, cut_ms, job.mark_time_ms)
            if job.run_count - later >= spec.max_runs:
                return max(cut_ms, job.mark_time_ms)
        return cut_ms

    def _open_ms(self, job: Job, cut_ms: int) -> int | None:
        state, is_stopped = self._state, self._was_stopped(job)
        plan = planner.plan_after(
            job.name,
            job.template,
            anchor_time_ms=job.anchor_time_ms,
            mark_time_ms=min(cut_ms, job.mark_time_ms) if job.paused or is_stopped else cut_ms,
            calendars=state.calendars_of(job.template),
        )
        names = (*state.untriggered.get(job.name, ()), *state.active.get(job.name, ()))
        left = (
            run.covers_from_ms
            for run in map(state.runs.__getitem__, names)
            if not run.is_rerun and (is_stopped or not self._could_start(run))
        )
        return min(filter(None, (plan.next_time_ms, *left)), default=None)

    def _could_start(self, run: Run) -> bool:
        """False for a retry that was due later. An attempt that the restore ended was running."""
        has_failed = run.attempts and run.attempts[-1].end_index < self._restore_index
        return not (has_failed or run.hand_retry_count) or run.ready_time_ms <= self._until_ms

    def _is_dropped(self, kept: Range) -> bool:
        return kept.reason in _BY_POLICY and kept.index > self._restore_index

    def _is_handled(self, run: Run, cut_ms: int) -> bool:
        if run.cause in SCHEDULED_CAUSES:
            return (run.covers_to_ms or 0) <= cut_ms
        period = run.origin.inherited
        return (period.to_ms if period else run.due_time_ms) <= self._until_ms

    def _of_runs(self, name: str, names: list[str], cut_ms: int) -> Step | None:
        state = self._state
        if (job := state.job(name)) is None:
            return None
        skipped, shortened, owners = [], [], set[str]()
        spans: _Spans = defaultdict(list)
        for run in filter(is_waiting, filter(None, map(state.runs.get, names))):
            whole = state.runs[run.origin.child.parent] if run.origin.child else run
            if whole.is_rerun or not self._could_start(whole):
                continue
            time_ms = run.nominal_time_ms or 0
            if self._is_handled(whole, cut_ms):
                skipped.append(run.name)
                kept = state.ledger[name].range_at(time_ms)
                if run is whole and kept and kept.outcome is Outcome.RUN:
                    spans[kept].append((time_ms, time_ms))
            elif (run.covers_from_ms or 0) <= cut_ms < time_ms:
                from_ms, count = self._rest(job, cut_ms, run.covers_to_ms or time_ms)
                shortened.append((run.name, from_ms or time_ms, count or 1))
            else:
                continue
            owners.add(run.name)
        if not owners:
            return None
        for kept in state.ledger[name].ranges:
            if kept.outcome is Outcome.COALESCED and kept.run in owners and kept.from_ms <= cut_ms:
                spans[kept].append((kept.from_ms, min(kept.to_ms, cut_ms)))
        command, times, _ = self._step(job, spans)
        return Step(replace(command, runs=tuple(skipped), shortened=tuple(shortened)), times)

    def _of_dropped(self, name: str, ranges: list[Range], cut_ms: int) -> Step | None:
        if (job := self._state.job(name)) is None:
            return None
        current = filter(None, (self._state.ledger[name].range_at(one.from_ms) for one in ranges))
        dropped = filter(self._is_dropped, current)
        spans = {kept: [(kept.from_ms, min(kept.to_ms, cut_ms))] for kept in dropped}
        command, times, _ = self._step(job, spans)
        count = sum(each.count for each in times)
        return Step(replace(command, added_count=count), times, count)

    def _of_undecided(self, name: str, cut_ms: int) -> Iterator[Step]:
        """Skips the times that have not fired, as in safe mode."""
        plan = None
        while (job := self._state.job(name)) and not (job.paused or job.used_up):
            if plan and plan.mark_time_ms > job.mark_time_ms:  # The last step was not applied.
                job = replace(job, mark_time_ms=plan.mark_time_ms, next_time_ms=plan.next_time_ms)
            if job.next_time_ms is None or job.next_time_ms > cut_ms:
                return
            decisions, plan = planner.skip(
                job, self._until_ms, cut_ms, HANDLED, self._state.calendars_of(job.template)
            )
            times = [
                each
                for one in decisions
                for each in one.stretches
                or [Behind(one.behind_from_ms, one.behind_to_ms, one.behind_count)]
                if one.behind_reason == HANDLED and not each.excluded
            ]
            count, command = sum(each.count for each in times), self._step(job, {}).command
            yield Step(replace(command, decisions=decisions, plan=plan, added_count=count), times)

    def _rest(self, job: Job, cut_ms: int, last_ms: int) -> tuple[int, int]:
        """The first of the times in (cut_ms, last_ms] that have a run, and their number."""
        parts = [
            part
            for kept in self._state.ledger[job.name].ranges
            if kept.outcome in _RAN and kept.to_ms > cut_ms and kept.from_ms <= last_ms
            for part in _part(self._table(job, kept), kept, cut_ms + 1, last_ms)
        ]
        return parts[0].from_ms if parts else 0, sum(each.count for each in parts)

    def _step(self, job: Job, spans: _Spans) -> Step:
        ranges = tuple(
            (kept, parts)
            for kept, own in spans.items()
            if (parts := tuple(_divided(self._table(job, kept), kept, own)))
        )
        seen = job.name, job.uid, job.version, job.mark_time_ms
        plan = Plan(job.mark_time_ms, job.next_time_ms, job.due_time_ms)
        times = [each for _, parts in ranges for each in parts if each.reason == HANDLED]
        return Step(SkipHandled(RequestKey("", b""), *seen, plan, ranges), times)

    def _table(self, job: Job, kept: Range) -> Timetable:
        return windows.range_timetable(self._state, job, kept)


def _divided(table: Timetable, kept: Range, spans: list[tuple[int, int]]) -> Iterator[Range]:
    handled = replace(kept, outcome=Outcome.SKIPPED, run="", reason=HANDLED, index=0)
    next_ms = kept.from_ms
    for first_ms, last_ms in sorted(spans):
        yield from _part(table, kept, next_ms, first_ms - 1)
        yield from _part(table, handled, first_ms, last_ms)
        next_ms = last_ms + 1
    yield from _part(table, kept, next_ms, kept.to_ms)


def _part(table: Timetable, kept: Range, first_ms: int, last_ms: int) -> Iterator[Range]:
    """Yields the part of a range between two instants, inclusive, if it has any times."""
    first_ms, last_ms = max(first_ms, kept.from_ms), min(last_ms, kept.to_ms)
    if (first_ms, last_ms) == (kept.from_ms, kept.to_ms):
        yield kept
    elif (from_ms := table.next_after(first_ms - 1)) is not None and from_ms <= last_ms:
        to_ms = table.latest_at_or_before(last_ms, from_ms) or from_ms
        count, _ = table.count_between(from_ms - 1, to_ms, COUNT_EXACT_MAX)
        yield replace(kept, from_ms=from_ms, to_ms=to_ms, count=count)
