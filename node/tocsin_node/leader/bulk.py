"""Carries wide changes through, a bounded piece at a time, on the leader alone.

Owns the walk: which names a change is about, and when it is over. What a step does its command
says, and the state machine checks it (core/rules/bulk.py, which tells how to add a kind of change).
A new leader goes on from the cursor in the state; a step that was taken already changes nothing.

A piece is proposed when the one before it has been applied, so that a change of many jobs leaves
room for everything else. Jobs that come due before the walk reaches them are replanned by the
ticker.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from tocsin_node.core.command import AdvanceWide, Command, EndWide
from tocsin_node.core.model import BulkOperation, WideKind
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules import bulk
from tocsin_node.core.store.state import State
from tocsin_node.leader.loop import RETRY_MS, SLEEP_MS_MAX, LeaderLoop
from tocsin_node.planning import planner
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

PIECE_MAX = 200  # names that one piece deals with: applying it is one step of the event loop
PIECE_DECISIONS_MAX = 1_000  # occurrences that the steps of one piece settle, but for the last step
SCAN_NAMES = 5_000  # looked at between two turns of the event loop

log = logging.getLogger(__name__)


class Walk:
    """What one kind of change is about.

    Args:
        names: all names that a change may be about, in any order; asked once by each leader, so
            what is added later must be as the change wants it already.
        step: the next command about one name at an instant; None: it is dealt with.
        weight: how much of a piece a command takes, in decided occurrences.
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


class Wide(LeaderLoop):
    """The wide changes of one replica while its node leads, the oldest first.

    Args:
        may_plan_zones: whether this node's time zone database is as new as the cluster's; one that
            is not plans nothing.
    """

    def __init__(
        self, replica: Replica, *, may_plan_zones: Callable[[], bool] = lambda: True
    ) -> None:
        super().__init__("wide changes")
        self._replica = replica
        self._may_plan_zones = may_plan_zones
        self._walked = 0  # id of the change whose names are being walked through
        self._names: Iterator[str] = iter(())
        self._cursor = ""  # all up to here are dealt with, and the log does not say so yet
        replica.subscribe(self._on_changes)

    def _on_start(self) -> None:
        """Goes on with what the state says is not over."""
        self._walked = 0

    async def _clean_up(self) -> None:
        self._replica.state.alerts.unplannable.clear()  # this loop may stop after the ticker

    def _on_changes(self, changes: Changes) -> None:
        if self._loop is not None and changes.wide:
            self._wake.set()

    async def _pass(self) -> None:
        """One piece of the oldest change, or sleeps until there is one."""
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
            self._walked = 0  # what was taken is looked at again
            raise

    async def _piece(self, change: BulkOperation) -> None:
        names = await self._next_names(change)
        if not names:
            await self._replica.execute_many([EndWide(change.id)], reserved=True)
            log.info("wide change %d (%s %s) finished", change.id, change.kind, change.subject)
            return
        await self._deal_with(change, names)
        self._cursor = names[-1]  # goes into the log with the next piece

    async def _next_names(self, change: BulkOperation) -> list[str]:
        """The first names after those that were taken last, in order."""
        if self._walked != change.id:
            self._names, self._cursor = await self._in_order(change), ""
            self._walked = change.id
        return list(islice(self._names, PIECE_MAX))

    async def _in_order(self, change: BulkOperation) -> Iterator[str]:
        """The names after the cursor, put in order a bounded number at a time."""
        names = list(WALKS[change.kind].names(self._replica.state, change))
        sorted_parts = []
        async for part in TimeSlice(self._replica.clock).parts(names, SCAN_NAMES):
            sorted_parts.append(sorted(name for name in part if name > change.cursor))
        return heapq.merge(*sorted_parts)

    async def _deal_with(self, change: BulkOperation, names: list[str]) -> None:
        """Takes steps until none of the names needs another one."""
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
                if self._refused(change, results):
                    await asyncio.sleep(RETRY_MS / 1_000)

    async def _plan(
        self, change: BulkOperation, names: list[str]
    ) -> tuple[dict[str, Command], list[str]]:
        """The next step for each of the first names, and the names that are left for later."""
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
        """The next step for one name; what cannot be planned must not keep the others waiting."""
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        try:
            return walk.step(state, change, name, now_ms)
        except Exception as error:
            log.exception("wide change %d cannot plan job %s; skipping it", change.id, name)
            if (job := state.job(name)) is not None:
                state.alerts.plan_failed(job, error, now_ms)  # the ticker clears it
            return None

    def _refused(self, change: BulkOperation, results: Iterable[object]) -> bool:
        """Whether a step was refused that should not have been."""
        found = [
            result
            for result in results
            if isinstance(result, Rejected) and result.reason not in _MOVED
        ]
        for result in found:
            log.error("a step of wide change %d was rejected: %s", change.id, result.message)
        return bool(found)


# The job was changed, deleted or reached by somebody else: the next look tells.
_MOVED = frozenset({Reason.STALE_PLAN, Reason.JOB_NOT_FOUND})


def _calendar_jobs(state: State, change: BulkOperation) -> Iterable[str]:
    return state.calendar_jobs.get(change.subject, ())


def _replan(state: State, change: BulkOperation, name: str, now_ms: int) -> Command | None:
    """The next step for a job that this change, or an older one, is still to reach."""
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
