"""The leader loop that erases old work once it has left the list of undone work.

core/rules/resources/erasure.py explains why listed work outlives `run_retention`.
"""

import math

from tocsin_node.core import schemas
from tocsin_node.core.command import EraseUnlisted
from tocsin_node.core.rules.resources import erasure
from tocsin_node.core.store.state import State
from tocsin_node.leader.byte_limits import EXPIRY_CHECK_MS, EXPIRY_GRACE_MS
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

# Any log entry may take work off the list, and a search reads all old work. So searches are spaced.
REST_MS = 30_000
RUNS_MAX = 200  # in one command


class Erasures(LeaderLoop):
    """Searches the work that has outlived `run_retention`, while this node leads."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("erasures")
        self._replica = replica
        self._wanted_ms = math.inf  # from when a search may find something
        self._rests_until_ms = 0
        replica.subscribe(self._on_changes)

    def _on_start(self) -> None:
        self._wanted_ms = 0 if _has_candidates(self._replica.state) else math.inf
        self._rests_until_ms = 0

    def _on_changes(self, changes: Changes) -> None:
        if self._loop is not None and self._wanted_ms and _has_candidates(changes.state):
            self._wanted_ms = 0
            self._wake.set()

    async def _pass(self) -> None:
        now_ms = self._replica.clock.now_ms()
        left_ms = max(self._wanted_ms, self._rests_until_ms) - now_ms
        if left_ms > 0:
            await self._wake.wait(None if math.isinf(left_ms) else min(left_ms, EXPIRY_CHECK_MS))
            return
        self._rests_until_ms = now_ms + REST_MS
        self._wanted_ms = math.inf
        try:
            await self._search()
        except Exception:
            self._wanted_ms = 0
            raise

    async def _search(self) -> None:
        time_slice = TimeSlice(self._replica.clock)
        for job in list(self._replica.state.extras.outlived):
            await self._erase_runs(job, time_slice)
        for job in list(self._replica.state.undone):
            await time_slice.pause_if_expired()
            await self._erase_names(job)

    async def _erase_runs(self, job: str, time_slice: TimeSlice) -> None:
        names = list(self._replica.state.extras.outlived.get(job, ()))
        async for part in time_slice.parts(names, RUNS_MAX):
            state = self._replica.state
            runs = filter(None, map(state.runs.get, part))
            if unlisted := tuple(run.name for run in runs if not erasure.is_spared(state, run)):
                await self._propose(EraseUnlisted(job, unlisted))

    async def _erase_names(self, job: str) -> None:
        expiry_ms = _expiry_ms(self._replica.state, job)
        if expiry_ms <= self._replica.clock.now_ms():
            await self._propose(EraseUnlisted(job))
        else:
            self._wanted_ms = min(self._wanted_ms, expiry_ms)

    async def _propose(self, command: EraseUnlisted) -> None:
        """The end of a move changes the state, so a halted job is searched again."""
        if not self._replica.state.moves.halts(command.name):
            await self._replica.execute_many([command], reserved=True)


def _has_candidates(state: State) -> bool:
    if state.schema < schemas.RETAINS_LISTED_WORK:
        return False
    return bool(state.extras.outlived or state.undone.named)


def _expiry_ms(state: State, job: str) -> float:
    """When the names in a job's oldest unlisted entry must be erased."""
    times = (entry.time_ms for entry in erasure.unlisted_entries(state, job))
    return min(times, default=math.inf) + state.limits.run_retention_ms + EXPIRY_GRACE_MS
