"""The leader loop that keeps a passed parent from waiting for a run that cannot continue.

See `order.has_lost_its_turn`. It takes an edit from parts to `in_order` to have both in one job.
"""

from tocsin_node.core.command import SetAside
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.policies import order
from tocsin_node.core.store.state import State
from tocsin_node.leader.loop import SLEEP_MS_MAX, LeaderLoop
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice


class PassedParents(LeaderLoop):
    def __init__(self, replica: Replica) -> None:
        super().__init__("passed parents")
        self._replica = replica
        self._is_polling = False
        replica.subscribe(self._on_changes)

    def _on_changes(self, changes: Changes) -> None:
        if not self._is_polling and _has_parents_and_lines(changes.state):
            self._wake.set()

    async def _pass(self) -> None:
        state, time_slice = self._replica.state, TimeSlice(self._replica.clock)
        if _has_parents_and_lines(state):
            jobs: set[str] = set()
            async for names in time_slice.parts(list(state.families.started)):
                parents = filter(None, map(state.runs.get, names))
                jobs.update(parent.job for parent in parents if holds.is_passed(parent))
            for job in sorted(jobs):
                await self._set_aside(job, time_slice)
        self._is_polling = _has_parents_and_lines(self._replica.state)
        await self._wake.wait(SLEEP_MS_MAX if self._is_polling else None)

    async def _set_aside(self, job: str, time_slice: TimeSlice) -> None:
        state = self._replica.state
        async for names in time_slice.parts(list(state.active.get(job, ()))):
            runs = filter(None, map(state.runs.get, names))
            commands = [SetAside(run.name) for run in runs if order.has_lost_its_turn(state, run)]
            if commands and not state.moves.halts(job):
                await self._replica.execute_many(commands, reserved=True)


def _has_parents_and_lines(state: State) -> bool:
    return bool(state.families.started and state.lines.places)
