"""The leader loop that names the times of merged runs; see planning/merged_periods.py."""

import logging

from tocsin_node.core.result import HALTED, Reason, Rejected
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.planning import merged_periods
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.schedule import BadSchedule

RETRY_MS = 1_000  # the wait after a pass in which no job could continue, as during a move

_EXPECTED = HALTED | {Reason.JOB_NOT_FOUND, Reason.STALE_PLAN}

log = logging.getLogger(__name__)


class MergedPeriods(LeaderLoop):
    """Splits each merged period as soon as it is stored. It is idle while there is none."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("merged periods")
        self._replica = replica
        self._is_idle = False
        replica.subscribe(self._on_changes)

    def _on_changes(self, changes: Changes) -> None:
        if self._is_idle and changes.state.merged_periods:
            self._wake.set()

    async def _pass(self) -> None:
        self._is_idle = False
        time_slice, has_progress = TimeSlice(self._replica.clock), False
        for name in list(self._replica.state.merged_periods):
            has_progress |= await self._step(name)
            await time_slice.pause_if_expired()
        self._is_idle = not self._replica.state.merged_periods
        if self._is_idle:
            await self._wake.wait(None)
        elif not has_progress:
            await self._wake.wait(RETRY_MS)

    async def _step(self, name: str) -> bool:
        state = self._replica.state
        if name not in state.merged_periods or state.moves.halts(name):
            return False
        try:
            command = merged_periods.next_step(state, state.jobs[name])
        except BadSchedule as error:
            log.warning("cannot name the merged times of %s: %s", name, error)
            return False
        (result,) = await self._replica.execute_many([command], reserved=True)
        if isinstance(result, Rejected) and result.reason not in _EXPECTED:
            log.error("cannot split the merged times of %s: %s", name, result.message)
        return not isinstance(result, Rejected)
