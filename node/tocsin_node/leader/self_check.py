"""Raises an alarm when the leader's loops overlook a lease, a waiting run or a due job.

The loops work from in-memory indexes and timers, so a bug in those would leave work undone without
any error. This check finds the work by walking the replicated state instead. It reports a lease,
run or job that has looked overlooked, and has not changed, in several passes in a row. The remedy
is to change the leader, because a new leader rebuilds every index.
"""

import asyncio
from collections.abc import Callable, Hashable, Iterable
from itertools import islice
from typing import TypeVar

from tocsin_node.core.model import Job
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.leases import Leases
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.leader.ticker import Ticker
from tocsin_node.replica import Replica

PAUSE_S = 10.0  # sleep between two checks of the whole state
PASSES = 3  # a lease, run or job is reported once it looks overlooked in this many passes in a row
STEP = 1_000  # number of leases, runs or jobs that are checked between two sleeps
STEP_PAUSE_S = 0.05  # sleep after every `STEP` records, to keep the check near 1 % of a core
SUSPECTS_MAX = 1_000  # most overlooked runs or jobs that are tracked per kind of problem

_T = TypeVar("_T")
# A run or job that looks overlooked: its name, and a value that changes when it makes progress.
_Suspect = tuple[str, Hashable]


class SelfCheck(LeaderLoop):
    """Raises an alarm if the leader overlooks an overdue lease, a waiting run or a due job."""

    def __init__(
        self, replica: Replica, leases: Leases, dispatcher: Dispatcher, ticker: Ticker
    ) -> None:
        super().__init__("self-check")
        self._replica = replica
        self._leases = leases
        self._dispatcher = dispatcher
        self._ticker = ticker
        # For each kind of problem, the runs or jobs that seem to have it, with the number of passes
        # in a row that found each. The highest count comes first.
        self._passes: dict[str, dict[_Suspect, int]] = {}
        replica.alarms.add("overlooked", self._alarms, leader_only=True)

    def _on_stop(self) -> None:
        self._passes.clear()

    async def _pass(self) -> None:
        fired_count = self._ticker.fired_count
        await asyncio.sleep(PAUSE_S)
        state = self._replica.state
        await self._check("has not ended the expired lease of run", state.leases, self._overdue)
        await self._check("is not dispatching run", state.waiting, self._unplaced)
        is_catching_up = self._ticker.backlog() and self._ticker.fired_count > fired_count
        is_excused = is_catching_up or self._ticker.suspended
        jobs = () if is_excused else state.jobs.values()
        await self._check("has not fired the due job", jobs, self._unfired)

    async def _check(
        self, problem: str, records: Iterable[_T], find: Callable[[list[_T]], list[_Suspect]]
    ) -> None:
        """Updates the count of consecutive passes for the records that `find` says are overlooked.

        A record that `find` no longer returns is forgotten.
        """
        before, remaining = self._passes.get(problem, {}), list(records)
        passes: dict[_Suspect, int] = {}
        for start in range(0, len(remaining), STEP):
            if start:
                await asyncio.sleep(STEP_PAUSE_S)
            for suspect in find(remaining[start : start + STEP]):
                if self._replica.state.moves.halts(suspect[0]):
                    continue
                if suspect in before or len(passes) < SUSPECTS_MAX:
                    passes[suspect] = before.get(suspect, 0) + 1
        self._passes[problem] = dict(sorted(passes.items(), key=lambda item: -item[1]))

    def _overdue(self, names: list[str]) -> list[_Suspect]:
        tokens = self._replica.state.leases
        return [
            (name, tokens[name])
            for name in names
            if name in tokens and self._leases.is_overdue(name)
        ]

    def _unplaced(self, names: list[str]) -> list[_Suspect]:
        state, dispatcher = self._replica.state, self._dispatcher
        return [
            (name, state.runs[name].revision)
            for name in names
            if name in state.waiting
            and (not dispatcher.knows(name) or dispatcher.is_stranded(name))
        ]

    def _unfired(self, jobs: list[Job]) -> list[_Suspect]:
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        return [
            (job.name, job.mark_time_ms)
            for job in jobs
            if job.due_time_ms is not None
            and job.due_time_ms < now_ms
            and not (job.paused or job.deleted or job.name in state.alerts.unplannable)
        ]

    def _alarms(self) -> list[str]:
        return [
            f"the leader {problem} {name}; unless writes are delayed this is a bug, which a new "
            "leader corrects (tocsin cluster leader transfer, or restart a single node)"
            for problem, passes in self._passes.items()
            for (name, _), count in islice(passes.items(), 1)
            if count >= PASSES
        ]
