"""What a shard reports to home about its namespaces and its part in a move."""

from collections import Counter

from tocsin_node.core.model import DAY_MS, Job, namespace_of
from tocsin_node.core.movement import Step
from tocsin_node.core.moving import departures
from tocsin_node.core.rules.sharding.ties import Ties
from tocsin_node.core.store.state import State
from tocsin_node.planning.forecast import MINUTE_MS, OccurrenceCounter
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.shards.moving import driver
from tocsin_node.shards.moving.balance import Group
from tocsin_node.shards.procedures import Procedure, Procedures

TIED = Procedure("move.tied", list[str], Group)  # a namespace's group, without a forecast
GROUPS = Procedure("move.groups", bool, list[Group])  # True: also namespaces without jobs
PROGRESS = Procedure("move.progress", int, str)  # takes the move's epoch

RUNS_NAMED_MAX = 3

_ACTIVITY = {
    Step.SEALED: "copying",
    Step.RELEASED: "activating on the target",
    Step.PURGING: "active on the target; deleting the source's copy",
}
_QUIET, _ENDING = "starting no new runs", "ending"
# How the description of a move begins at each step after its wait. The fault tests follow these.
STEPS = (_QUIET, *_ACTIVITY.values(), _ENDING)


class _RunCounter(OccurrenceCounter):
    def __init__(self, state: State, now_ms: int) -> None:
        super().__init__(state, now_ms, DAY_MS // MINUTE_MS)
        self.by_namespace = Counter[str]()

    def _label(self, job: Job) -> str:
        return namespace_of(job.name)

    def _count(self, label: str, minute: int, count: int, example: Job) -> None:
        self.by_namespace[label] += count


class MoveReporter:
    def __init__(self, replica: Replica, procedures: Procedures) -> None:
        self._replica = replica
        procedures.add(TIED, self._tied)
        procedures.add(GROUPS, self._groups)
        procedures.add(PROGRESS, self._progress)

    async def _tied(self, namespaces: list[str]) -> Group:
        await self._replica.engine.read_barrier()
        return self._group((await self._ties()).tied(namespaces), Counter())

    async def _ties(self) -> Ties:
        ties = Ties(self._replica.state)
        await TimeSlice(self._replica.clock).run(ties.scan())
        return ties

    async def _groups(self, with_empty: bool) -> list[Group]:
        await self._replica.engine.read_barrier()
        state, clock = self._replica.state, self._replica.clock
        runs, time_slice = _RunCounter(state, clock.now_ms()), TimeSlice(clock)
        await time_slice.run(runs.scan(list(state.jobs.values())))
        ties = await self._ties()
        known = {*state.jobs_by_namespace, *(state.sharding.ownership if with_empty else ())}
        found: list[Group] = []
        for tied in ties.groups(sorted(filter(state.sharding.owns, known))):
            found.append(self._group(tied, runs.by_namespace))
            await time_slice.pause_if_expired()
        return found

    def _group(self, tied: dict[str, str], run_counts: Counter[str]) -> Group:
        job_counts = self._replica.state.jobs_by_namespace
        return Group(tied, sum(job_counts[n] for n in tied), sum(run_counts[n] for n in tied))

    async def _progress(self, epoch: int) -> str:
        state = self._replica.state
        departure = state.moves.departure
        if departure is None or departure.epoch != epoch:
            return "starting"
        if departure.step not in (Step.WAITING, Step.QUIET):
            return _ACTIVITY.get(departure.step, _ENDING)
        runs = departures.lease_count(state, departure.namespaces)
        operations = departures.bulk_operations(state, departure.namespaces)
        what = list(map(driver.describe_operation, operations[: driver.NAMED_MAX]))
        if runs:
            what.append(f"{runs} run{'s' * (runs > 1)}")
        waiting = f"waiting for {' and '.join(what) or f'shard {departure.target}'}"
        if departure.step is Step.WAITING:
            named = await self._long_runs(frozenset(departure.namespaces)) if runs else []
            if not named:
                return waiting
            return f"{waiting}{':' if len(named) == runs else ', including'} {', '.join(named)}"
        return f"{_QUIET}, and {waiting} (try {departure.tries} of {driver.TRIES})"

    async def _long_runs(self, namespaces: frozenset[str]) -> list[str]:
        """The first few runs whose attempts are old enough to hold up a move."""
        state, clock = self._replica.state, self._replica.clock
        latest_ms = clock.now_ms() - driver.LEASE_AGE_MS
        found: list[str] = []
        async for names in TimeSlice(clock).parts(list(state.leases), 1_000):
            for name in names:
                run = state.runs.get(name) if namespace_of(name) in namespaces else None
                if run and run.lease and run.lease.grant_time_ms <= latest_ms:
                    found.append(name)
            if len(found) >= RUNS_NAMED_MAX:
                break
        return found[:RUNS_NAMED_MAX]
