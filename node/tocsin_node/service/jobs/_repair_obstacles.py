"""Finds what a person must remove before the work of a repair can run.

The state still shows every failure that a plan is about to repair. Such a failure is no obstacle,
so the plan records its steps in `Taken`, upstream jobs first.
"""

from collections import defaultdict
from typing import NamedTuple

from tocsin_node.core.model import Job, Period, Run
from tocsin_node.core.rules.hooks import stops
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.policies import order
from tocsin_node.core.store.state import State
from tocsin_node.planning import advice
from tocsin_node.planning.causes import Causes
from tocsin_node.planning.undone import Row
from tocsin_node.service.access.caller import Caller


class Taken:
    """The work that a plan starts."""

    def __init__(self) -> None:
        self.runs: set[str] = set()
        self._times: set[tuple[str, int]] = set()
        self._periods: defaultdict[str, list[Period]] = defaultdict(list)  # of several times

    def add(self, row: Row) -> None:
        if row.run:
            self.runs.add(row.run)
        if row.period is None:
            return
        if row.period.from_ms == row.period.to_ms:
            self._times.add((row.job, row.period.from_ms))
        else:
            self._periods[row.job].append(row.period)

    def has_time(self, job: str, time_ms: int) -> bool:
        if (job, time_ms) in self._times:
            return True
        return any(each.from_ms <= time_ms <= each.to_ms for each in self._periods.get(job, ()))


class Obstacle(NamedTuple):
    why: str
    is_taken: bool = False  # the plan removes it


class Obstacles:
    """The obstacles to one job's work.

    Args:
        has_period: the repair is for a period, so advice must not repair a whole job.
    """

    def __init__(
        self, state: State, job: Job, caller: Caller, taken: Taken, *, has_period: bool
    ) -> None:
        self._state, self._job, self._caller, self._taken = state, job, caller, taken
        self._causes = Causes(state, advises_periods=has_period)

    def of_run(self, run: Run | None) -> Obstacle | None:
        """For an unfinished run, or for work that an active repair will give one (None)."""
        state = self._state
        is_held = holds.is_holding(state, self._job.name)
        if is_held and (run is None or holds.has_waiting_work(state, run)):
            return Obstacle(self._held())
        if run is None or run.name not in state.waiting:
            return None
        if (stop := stops.first(state, run)) is not None and stop.needs_person:
            return Obstacle(stop.message(state, run))
        return self._of_needs(run) or self._of_key(run)

    def of_planned(self, row: Row) -> str:
        """What will keep a row's work waiting after the repair has started it; "" if nothing."""
        if holds.is_holding(self._state, self._job.name):
            return self._held()
        blockage = self._causes.of_row(self._job, row, self._caller.sees)
        if blockage is None or self._taken.has_time(blockage.gap.job, blockage.gap.time_ms):
            return ""
        if not blockage.is_named:
            return "it needs unfinished work of a job that you may not view"
        return self._causes.describe(blockage) + advice.as_suffix(self._causes.fix(blockage))

    def _held(self) -> str:
        return f"the job is paused; to resume it: tocsin job resume {self._job.name}"

    def _of_needs(self, run: Run) -> Obstacle | None:
        if (blockage := self._causes.of_run(run, self._caller.sees)) is None:
            return None
        root = blockage.gap
        if self._taken.has_time(root.job, root.time_ms):
            return Obstacle(f"it waits for {root.job}, which this repair takes", is_taken=True)
        return Obstacle(self._causes.explain(run, self._caller.sees))

    def _of_key(self, run: Run) -> Obstacle | None:
        state = self._state
        if (holder := order.holder(state, run)) is None:
            return None
        if holder.name in self._taken.runs:
            return Obstacle(f"it waits for {holder.name}, which this repair takes", is_taken=True)
        if not self._caller.sees(holder.job) or self._caller.is_hidden(state, holder):
            return Obstacle("an earlier run holds its key until it is repaired or dismissed")
        fix = advice.for_failure(state, holder.job, holder.name)
        return Obstacle(order.reason(state, run) + advice.as_suffix(fix))
