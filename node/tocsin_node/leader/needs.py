"""Lets runs start once their needs are met, and fails those that have waited too long.

Waiting runs are grouped by what they wait for. When an upstream job changes, it is therefore
checked only once for all runs that need the same period from it. A new leader rebuilds the groups
from the state.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import defaultdict
from collections.abc import Iterator
from itertools import filterfalse

from tocsin_node.core.command import Command, FailUnmet, NeededTimes, ReleaseRuns
from tocsin_node.core.model import Run, RunState
from tocsin_node.core.rerun import Rerun
from tocsin_node.core.rules import needs as rules
from tocsin_node.core.rules import reruns
from tocsin_node.core.store.state import State
from tocsin_node.leader.loop import SLEEP_MS_MAX, LeaderLoop
from tocsin_node.planning.causes import Causes, within_namespace
from tocsin_node.planning.needs import Gap, Judge, Question
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

STEP_RUNS = 250  # most runs that one log entry releases (allows to start) or fails
# Most groups of runs that one log entry releases, where a group is the runs that need the same
# upstream times. It is limited because each group is checked against its upstream jobs' runs.
STEP_GROUPS = 50
# If a check of upstream jobs lets no run start or fail, the loop sleeps this many times as long as
# the check took. That limits the share of the CPU that such checks use.
REST_FACTOR = 4


class Needs(LeaderLoop):
    """Releases or fails the runs that wait for upstream jobs, while this node leads."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("needs")
        self._replica = replica
        self._reset()
        replica.subscribe(self._on_changes)

    def _reset(self) -> None:
        self._inherited: Iterator[str] | None = None
        self._to_check: dict[str, None] = {}  # runs whose needs must be checked
        self._changed: dict[str, None] = {}  # upstream jobs that have changed since the last pass
        # Names of waiting runs, by upstream job and then by what they need from it.
        self._groups: dict[str, dict[Question, dict[str, None]]] = {}
        # For each run whose needs are not met: when its wait times out, and which needs are unmet.
        self._parked: dict[str, tuple[int, list[Question]]] = {}
        self._timeouts: list[tuple[int, str]] = []  # heap of (time, run); some may be outdated
        # the `job repair` operations in progress at the last change
        self._repairs: list[Rerun] = []

    def _on_start(self) -> None:
        self._inherited = iter(list(self._replica.state.waiting))
        self._repairs = reruns.active_repairs(self._replica.state)

    async def _clean_up(self) -> None:
        self._reset()

    def _on_changes(self, changes: Changes) -> None:
        if self._loop is None:
            return
        for run in changes.waiting:
            if run.template.needs and (run.awaits_needs or run.name in self._parked):
                self._to_check[run.name] = None
        if self._repairs or changes.state.wide_active:
            self._follow_repairs(changes.state)
        if groups := self._groups:
            self._changed.update((name, None) for name in changes.jobs if name in groups)
            for name in changes.over:
                if name in self._parked:
                    self._unpark(name)
                if (job := name.rpartition("/")[0]) in groups:
                    self._changed[job] = None
            for job in changes.edited:
                for run in rules.waiting_runs(changes.state, job):
                    self._to_check[run.name] = None
        if self._to_check or self._changed:
            self._wake.set()

    def _follow_repairs(self, state: State) -> None:
        """Rechecks the runs that need a job whose repair has just ended.

        Such runs wait for the times that a repair has yet to rerun, but not once it is cancelled.
        """
        for repair in self._repairs:
            if repair.id not in state.wide_active:
                self._changed.update((part.job, None) for part in repair.jobs)
        self._repairs = reruns.active_repairs(state)

    async def _pass(self) -> None:
        clock = self._replica.clock
        time_slice, causes = TimeSlice(clock), Causes(self._replica.state)
        if self._inherited is not None:
            await time_slice.run(map(self._inherit, self._inherited))
            self._inherited = None
        began_ms = clock.elapsed_ms()
        await time_slice.run(self._follow_upstream(causes.judge))
        spent_ms = clock.elapsed_ms() - began_ms
        await time_slice.run(self._follow_timeouts())
        step = _Step()
        try:
            await time_slice.run(self._check_runs(causes, step))
            if step.runs:
                await self._replica.execute_many(step.commands(), reserved=True)
        finally:
            # Check these runs again: they still wait if their command was rejected or lost.
            self._to_check.update(dict.fromkeys(step.runs))
        if self._to_check:
            await time_slice.pause()
            return
        if spent_ms > 1 and not step.runs:
            await asyncio.sleep(min(REST_FACTOR * spent_ms, SLEEP_MS_MAX) / 1_000)
        sleep_ms = None
        if self._timeouts:
            sleep_ms = max(1, min(self._timeouts[0][0] - clock.now_ms(), SLEEP_MS_MAX))
        await self._wake.wait(sleep_ms)

    def _inherit(self, name: str) -> None:
        if self._waiting(name) is not None:
            self._to_check[name] = None

    def _waiting(self, name: str) -> Run | None:
        state = self._replica.state
        run = state.runs.get(name)
        if run is None or not run.awaits_needs or run.state is not RunState.PENDING:
            return None
        return None if state.jobs[run.job].deleted or state.moves.halts(name) else run

    def _follow_upstream(self, judge: Judge) -> Iterator[None]:
        changed, self._changed = self._changed, {}
        for name in filterfalse(self._replica.state.moves.halts, changed):
            for question, runs in list(self._groups.get(name, {}).items()):
                answer = judge.answer(question)
                if not answer.gaps or answer.is_final_failure:
                    self._to_check.update(runs)
                yield

    def _follow_timeouts(self) -> Iterator[None]:
        now_ms = self._replica.clock.now_ms()
        while self._timeouts and self._timeouts[0][0] <= now_ms:
            time_ms, name = heapq.heappop(self._timeouts)
            if name in self._parked and self._parked[name][0] == time_ms:
                self._to_check[name] = None
            yield
        if len(self._timeouts) > 2 * len(self._parked) + STEP_RUNS:
            self._timeouts = []
            for name, (time_ms, _) in list(self._parked.items()):
                heapq.heappush(self._timeouts, (time_ms, name))
                yield

    def _check_runs(self, causes: Causes, step: _Step) -> Iterator[None]:
        state, judge = self._replica.state, causes.judge
        for name in list(self._to_check):
            if len(step.runs) >= STEP_RUNS or len(step.released) >= STEP_GROUPS:
                return
            del self._to_check[name]
            self._unpark(name)
            if (run := self._waiting(name)) is not None:
                step.runs.append(name)
                answers, timeout_ms = judge.of_run(run), rules.timeout_ms(state, run)
                failures = [answer for answer in answers if answer.is_final_failure]
                if (gap := judge.first_cause(failures or answers)) is None:
                    times = tuple(answer.times for answer in answers)
                    step.released[state.index, times].append(name)
                elif failures or timeout_ms <= self._replica.clock.now_ms():
                    cause = _cause(causes, run, gap, is_timeout=not failures)
                    step.failed.append(FailUnmet(name, state.index, cause))
                else:
                    step.runs.pop()
                    self._park(name, timeout_ms, [each.question for each in answers if each.gaps])
            yield

    def _park(self, name: str, timeout_ms: int, questions: list[Question]) -> None:
        self._parked[name] = timeout_ms, questions
        heapq.heappush(self._timeouts, (timeout_ms, name))
        for question in questions:
            self._groups.setdefault(question.need.job, {}).setdefault(question, {})[name] = None

    def _unpark(self, name: str) -> None:
        _, questions = self._parked.pop(name, (0, []))
        for question in questions:
            groups = self._groups[question.need.job]
            groups[question].pop(name, None)
            if not groups[question]:
                del groups[question]
            if not groups:
                del self._groups[question.need.job]


def _cause(causes: Causes, run: Run, gap: Gap, *, is_timeout: bool) -> str:
    """Describes the unmet need that fails a run, with its root cause if it has one."""
    blockage = causes.of_run(run, within_namespace(run))
    if blockage is not None and (is_timeout or blockage.first == gap):
        return causes.describe(blockage)
    return causes.judge.describe(gap)


class _Step:
    """Collects the runs to release or fail in one log entry."""

    def __init__(self) -> None:
        self.runs: list[str] = []
        self.released: dict[tuple[int, tuple[NeededTimes, ...]], list[str]] = defaultdict(list)
        self.failed: list[FailUnmet] = []

    def commands(self) -> list[Command]:
        releases = [ReleaseRuns(tuple(runs), *seen) for seen, runs in self.released.items()]
        return [*releases, *self.failed]
