"""The leader loop that creates the runs of backfills and repairs as their earlier runs finish.

Progress is in the replicated state, so a new leader continues it. A backfill at its concurrency
limit waits for one of its runs to finish, and blocks nothing else.
"""

import logging
from typing import NamedTuple

from tocsin_node.core.command import Command, EndBackfill, RequestKey, RerunTimes
from tocsin_node.core.model import BulkOperation, WideKind
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules.pipelines import backfill as rules
from tocsin_node.core.rules.pipelines import repairs, reruns
from tocsin_node.core.rules.pipelines.backfill import Order
from tocsin_node.leader.loop import RETRY_MS, LeaderLoop
from tocsin_node.planning import long_repairs
from tocsin_node.planning.backfill import piece, repair_step
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

RETRY_MS_MAX = 600_000  # the longest wait before a rejected step is proposed again unchanged

_OWN = RequestKey("", b"")
# Expected rejections: the state changed after the step was planned. The next pass plans it again.
_CONFLICTS = frozenset(
    {
        Reason.STALE_PLAN,
        Reason.JOB_NOT_FOUND,
        Reason.BLOCKED,
        Reason.QUOTA_EXCEEDED,
        Reason.PARAMS_CHANGED,
    }
)

log = logging.getLogger(__name__)


class _Rejection(NamedTuple):
    command: Command
    wait_ms: float
    retry_ms: float  # on the elapsed clock


class Backfills(LeaderLoop):
    """Advances the active backfills while this node leads."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("backfills")
        self._replica = replica
        self._rejected: dict[int, _Rejection] = {}  # by the id of the backfill
        replica.subscribe(self._on_changes)

    def _on_changes(self, changes: Changes) -> None:
        # Any log entry may let a backfill create more runs, for example by ending a run or deleting
        # a job.
        if self._loop is not None and self._replica.state.wide_active:
            self._wake.set()

    async def _pass(self) -> None:
        """Takes one step of each backfill that has room, or sleeps until the state changes."""
        clock, rejected, self._rejected = self._replica.clock, self._rejected, {}
        took, time_slice = False, TimeSlice(clock)
        for change in list(self._replica.state.wide_active.values()):
            if change.kind is not WideKind.BACKFILL:
                continue
            command = await self._next_times(change, time_slice) or self._next(change)
            last = rejected.get(change.id)
            last = last if last is not None and last.command == command else None
            if last is not None and clock.elapsed_ms() < last.retry_ms:
                self._rejected[change.id] = last
            elif command is not None:
                took = True
                await self._propose(change, command, last)
            await time_slice.pause_if_expired()
        if not took:
            waits = (each.retry_ms - clock.elapsed_ms() for each in self._rejected.values())
            await self._wake.wait(min(waits, default=None))

    async def _propose(
        self, change: BulkOperation, command: Command, last: _Rejection | None
    ) -> None:
        """Proposes a step. Each rejection of the same step doubles the wait before the next try."""
        (result,) = await self._replica.execute_many([command], reserved=True)
        if not isinstance(result, Rejected):
            return
        wait_ms = RETRY_MS if last is None else min(2 * last.wait_ms, RETRY_MS_MAX)
        if result.reason not in _CONFLICTS or wait_ms == RETRY_MS_MAX:
            log.error("a step of backfill %d was rejected: %s", change.id, result.message)
        retry_ms = self._replica.clock.elapsed_ms() + wait_ms
        self._rejected[change.id] = _Rejection(command, wait_ms, retry_ms)

    async def _next_times(self, change: BulkOperation, time_slice: TimeSlice) -> Command | None:
        """The command that continues a long repair, once all its listed times have runs."""
        state = self._replica.state
        rerun = state.reruns.get(change.id)
        if rerun is None or rerun.rest is None or reruns.remaining(state, change.id):
            return None
        job = state.job(rerun.jobs[0].job)
        if job is None or job.uid > change.id:
            return None
        for command in long_repairs.next_times(state, change.id, job, rerun.rest):
            if command is not None:
                return command
            await time_slice.pause_if_expired()
        return None

    def _next(self, change: BulkOperation) -> Command | None:
        """The next command of a backfill, or None if it must wait for runs to finish."""
        state, order = self._replica.state, Order.read(change.subject)
        if change.id not in state.wide_active:
            return None
        job = state.job(order.job)
        if job is None or job.uid > change.id:
            return EndBackfill(_OWN, change.id, cancelled=True)
        remaining = reruns.remaining(state, change.id)
        if change.id in state.reruns and state.reruns[change.id].is_repair:
            for part in remaining:
                if (room := repairs.room(state, part)) > 0:
                    return repair_step(state, change.id, part, room)
            return None if remaining else EndBackfill(_OWN, change.id, cancelled=False)
        for part in remaining:
            wanted = order.at_once - sum(1 for _ in reruns.unfinished(state, change.id, part.job))
            if (room := reruns.room(state, part.job, part.time_at(part.created), wanted)) > 0:
                return RerunTimes(change.id, part.job, part.created, room)
        wanted = order.at_once - rules.occupied_count(state, change, order.job)
        room = reruns.room(state, order.job, rules.after_ms(change) + 1, wanted)
        if room <= 0:
            return None
        step = piece(state, change, room)
        return step or (None if remaining else EndBackfill(_OWN, change.id, cancelled=False))
