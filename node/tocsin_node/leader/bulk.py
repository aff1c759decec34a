"""The leader loop that performs bulk operations (wide changes) in bounded pieces.

It chooses the jobs that an operation affects and decides when the operation has finished. The state
machine checks each step; core/rules/definitions/bulk.py also explains how to add a kind of
operation. Jobs are handled in order of name, and the state stores the last finished name (the
"cursor"). A new leader continues from there, and repeating a step has no effect.

Each piece is proposed after the previous one has been applied, so a large operation does not starve
other work. If a job comes due before the operation reaches it, the ticker replans that job.
"""

import asyncio
import heapq
import logging
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from tocsin_node.core.command import AdvanceWide, Command, EndWide
from tocsin_node.core.model import BulkOperation, WideKind
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules.definitions import bulk
from tocsin_node.core.store.state import State
from tocsin_node.leader.loop import RETRY_MS, SLEEP_MS_MAX, LeaderLoop
from tocsin_node.planning import planner
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

# Most jobs in one piece of a bulk operation. Applying a piece blocks the event loop.
PIECE_MAX = 200
PIECE_DECISIONS_MAX = 1_000  # a batch of commands is full once it decides this many occurrences
SCAN_NAMES = 5_000  # number of job names sorted between yields to the event loop

log = logging.getLogger(__name__)


class Walk:
    """Defines how one kind of bulk operation goes through the jobs that it affects.

    Args:
        names: returns the name of every job that the operation may affect, in any order. Each
            leader calls it once, so jobs created later must not need the operation.
        step: returns the next command for a job at a given time, or None if the job is done.
        weight: returns the cost of a command, as the number of occurrences that it decides.
    """

    def __init__(
        self,
        names: Callable[[State, BulkOperation], Iterable[str]],
        step: Callable[[State, BulkOperation, str, int], Command | None],
        weight: Callable[[Command], int] = lambda command: 1,
    ) -> None:
        self.names = names
        self.step = step
        self.weight = weight


class BulkOperations(LeaderLoop):
    """Performs the active bulk operations, oldest first, while this node leads.

    Args:
        may_plan_zones: whether this node's tzdata is at least as new as the cluster's. If not, the
            loop plans nothing.
    """

    def __init__(
        self, replica: Replica, *, may_plan_zones: Callable[[], bool] = lambda: True
    ) -> None:
        super().__init__("wide changes")
        self._replica = replica
        self._may_plan_zones = may_plan_zones
        self._walked = 0  # id of the operation that `_names` belongs to
        self._names: Iterator[str] = iter(())
        # The name of the last job that the operation has finished with. It is reset to "" once it
        # has been written to the Raft log.
        self._cursor = ""
        replica.subscribe(self._on_changes)

    def _on_start(self) -> None:
        """Makes the first pass list the remaining jobs again, from the progress in the state."""
        self._walked = 0

    async def _clean_up(self) -> None:
        # Clear the alerts of jobs that could not be planned. The ticker does so too when it stops,
        # but this loop may have added one since then.
        self._replica.state.alerts.unplannable.clear()

    def _on_changes(self, changes: Changes) -> None:
        if self._loop is not None and changes.wide:
            self._wake.set()

    async def _pass(self) -> None:
        """Handles the next few jobs of the oldest bulk operation, or sleeps until there is one."""
        active = self._replica.state.wide_active.values()
        change = next((each for each in active if each.kind in WALKS), None)
        if change is None:
            await self._wake.wait(None)
            return
        if not self._replica.clock.is_known or not self._may_plan_zones():
            await self._wake.wait(SLEEP_MS_MAX)
            return
        try:
            await self._piece(change)
        except BaseException:
            self._walked = 0  # list the remaining jobs again, so that the failed ones are retried
            raise

    async def _piece(self, change: BulkOperation) -> None:
        names = await self._next_names(change)
        if not names:
            await self._replica.execute_many([EndWide(change.id)], reserved=True)
            log.info("wide change %d (%s %s) finished", change.id, change.kind, change.subject)
            return
        await self._process(change, names)
        self._cursor = names[-1]  # this progress is logged with the next batch of commands

    async def _next_names(self, change: BulkOperation) -> list[str]:
        """Returns the names of the next jobs to handle, up to `PIECE_MAX`, in sorted order."""
        if self._walked != change.id:
            self._names, self._cursor = await self._in_order(change), ""
            self._walked = change.id
        return list(islice(self._names, PIECE_MAX))

    async def _in_order(self, change: BulkOperation) -> Iterator[str]:
        """Returns the names of the jobs that an operation has yet to handle, in sorted order.

        The names are sorted in chunks, so as not to block the event loop.
        """
        names = list(WALKS[change.kind].names(self._replica.state, change))
        sorted_parts = []
        async for part in TimeSlice(self._replica.clock).parts(names, SCAN_NAMES):
            sorted_parts.append(sorted(name for name in part if name > change.cursor))
        return heapq.merge(*sorted_parts)

    async def _process(self, change: BulkOperation, names: list[str]) -> None:
        """Proposes commands until the operation has nothing left to do for the named jobs."""
        left: list[str] = names
        while left:
            batch, left = await self._plan(change, left)
            if batch:
                commands: list[Command] = list(batch.values())
                if self._cursor:
                    commands.append(AdvanceWide(change.id, self._cursor))
                results = await self._replica.execute_many(commands, reserved=True)
                self._cursor = ""
                left = [*batch, *left]
                if self._log_rejections(change, results):
                    await asyncio.sleep(RETRY_MS / 1_000)

    async def _plan(
        self, change: BulkOperation, names: list[str]
    ) -> tuple[dict[str, Command], list[str]]:
        """Plans one batch. Returns each job's next command, and the jobs that did not fit."""
        walk, clock = WALKS[change.kind], self._replica.clock
        batch: dict[str, Command] = {}
        weight = 0
        time_slice = TimeSlice(clock)
        waiting = iter(names)
        for name in waiting:
            command = self._step(walk, change, name)
            if command is not None:
                batch[name] = command
                weight += walk.weight(command)
                if weight >= PIECE_DECISIONS_MAX:
                    break
            await time_slice.pause_if_expired()
        return batch, list(islice(waiting, None))

    def _step(self, walk: Walk, change: BulkOperation, name: str) -> Command | None:
        """Returns a job's next command, if any. If planning fails, raises an alert instead."""
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        try:
            return walk.step(state, change, name, now_ms)
        except Exception as error:
            log.exception("wide change %d cannot plan job %s; skipping it", change.id, name)
            if (job := state.job(name)) is not None:
                state.alerts.plan_failed(job, error, now_ms)  # the ticker clears this alert later
            return None

    def _log_rejections(self, change: BulkOperation, results: Iterable[object]) -> bool:
        """Logs unexpected rejections, and returns whether there were any."""
        found = [
            result
            for result in results
            if isinstance(result, Rejected) and result.reason not in _CONFLICTS
        ]
        for result in found:
            log.error("a step of wide change %d was rejected: %s", change.id, result.message)
        return bool(found)


# These rejections are expected: the job was edited, deleted or replanned after the command was
# planned. The loop then plans that job again.
_CONFLICTS = frozenset({Reason.STALE_PLAN, Reason.JOB_NOT_FOUND})


def _calendar_jobs(state: State, change: BulkOperation) -> Iterable[str]:
    return state.calendar_jobs.get(change.subject, ())


def _replan(state: State, change: BulkOperation, name: str, now_ms: int) -> Command | None:
    """The next command for a job that this operation, or an older one, has yet to replan."""
    job = state.job(name)
    held_by = None if job is None else bulk.holding(state, job)
    if job is None or held_by is None or held_by.id > change.id:
        return None
    return planner.replan(state, job, now_ms)


def _decided(command: Command) -> int:
    return 1 + len(getattr(command, "decisions", ()))


def _all_jobs(state: State, change: BulkOperation) -> Iterable[str]:
    return state.jobs


WALKS: dict[WideKind, Walk] = {
    WideKind.CALENDAR: Walk(_calendar_jobs, _replan, _decided),
    WideKind.TZDATA: Walk(_all_jobs, _replan, _decided),
}
