"""Ends pauses that have reached their end time, and reports runs that miss `finish_within`.

Their end times are in the replicated state, so a new leader continues where the last one stopped.
"""

import asyncio
import logging
from collections.abc import Callable

from tocsin_node.core.command import Command, PauseGate, RaiseOverdue, RequestKey, ResumeJob
from tocsin_node.core.model import FinishDeadline, Pause, ScopeKind, ScopeLimits
from tocsin_node.core.result import Applied
from tocsin_node.core.rules.recovery import restores
from tocsin_node.core.rules.sharding import halts
from tocsin_node.core.store.pauses_and_deadlines import Timed
from tocsin_node.leader.loop import RETRY_MS, SLEEP_MS_MAX, LeaderLoop
from tocsin_node.planning import planner
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

BATCH_MAX = 100
HALTED_LOOK_MS = 100  # poll interval while a due record belongs to a moving namespace
_NO_REQUEST = RequestKey("", b"")

log = logging.getLogger(__name__)


class PauseAndDeadlineLoop(LeaderLoop):
    """Proposes the command for each due record in `state.end_times`, while this node leads."""

    def __init__(self, replica: Replica, *, may_plan_zones: Callable[[], bool]) -> None:
        super().__init__("pauses and deadlines")
        self._replica = replica
        self._may_plan_zones = may_plan_zones
        self._next_ms: int | None = None  # when the loop will next wake
        self._stuck = 0  # number of due records that the last pass could not act on
        replica.subscribe(self._on_changes)

    def _on_changes(self, changes: Changes) -> None:
        if self._loop is not None and changes.state.end_times.next_ms() != self._next_ms:
            self._wake.set()

    async def _pass(self) -> None:
        clock, end_times = self._replica.clock, self._replica.state.end_times
        time_slice = TimeSlice(clock)
        # A due record that cannot be acted on, for example because its namespace is moving, stays
        # at the front of the heap. Fetch one extra record for each such record, so that they do not
        # crowd out those that can be acted on.
        due = end_times.due(clock.now_ms(), BATCH_MAX + self._stuck) if clock.is_known else []
        batch: list[tuple[Timed, Command]] = []
        for record in due:
            if (command := self._command(record)) is not None:
                batch.append((record, command))
            await time_slice.pause_if_expired()
        self._stuck = len(due) - len(batch)
        if batch:
            results = await self._replica.execute_many([each for _, each in batch], reserved=True)
            for (record, command), result in zip(batch, results, strict=True):
                if isinstance(result, Applied):
                    _log(record, command, result)
            if not any(isinstance(result, Applied) for result in results):
                await asyncio.sleep(RETRY_MS / 1_000)
            return
        self._next_ms = end_times.next_ms()
        if self._next_ms is None:
            await self._wake.wait(None)
        elif self._stuck and self._replica.state.moves.halted:
            await self._wake.wait(HALTED_LOOK_MS)
        elif self._stuck or not clock.is_known:
            await self._wake.wait(SLEEP_MS_MAX)
        else:
            await self._wake.wait(min(self._next_ms - clock.now_ms(), SLEEP_MS_MAX))

    def _command(self, record: Timed) -> Command | None:
        if self._is_halted(record):
            return None
        if isinstance(record, FinishDeadline):
            return RaiseOverdue(record.name)
        if isinstance(record, ScopeLimits):
            pause, scope = record.first_to_end, (record.kind, record.name)
            if pause is None:
                return None
            return PauseGate(_NO_REQUEST, *scope, False, "", pause.until_ms, by_team=pause.by_team)
        try:
            return self._resume(record)
        except Exception:
            log.exception("cannot plan job %s, so its pause continues", record.job)
            return None

    def _is_halted(self, record: Timed) -> bool:
        moves = self._replica.state.moves
        if isinstance(record, ScopeLimits):
            return record.kind is ScopeKind.NAMESPACE and moves.halts(record.name)
        return moves.halts(record.job)

    def _resume(self, pause: Pause) -> Command | None:
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        job = state.job(pause.job)
        if job is None or (planner.needs_zones(job.template) and not self._may_plan_zones()):
            return None
        if state.wide_active and (step := planner.replan(state, job, now_ms)) is not None:
            return step
        graced = halts.with_grace(state, job, now_ms)
        calendars = state.calendars_of(job.template)
        decisions, plan = planner.resume(graced, now_ms, calendars, restores.time_ms(state))
        seen = job.name, job.uid, job.version, job.mark_time_ms
        return ResumeJob(_NO_REQUEST, *seen, decisions, plan, pause.until_ms)


def _log(record: Timed, command: Command, result: Applied) -> None:
    if isinstance(command, ResumeJob):
        log.info("the pause of job %s has ended", command.name)
    elif isinstance(command, PauseGate):
        pause = "team's pause" if command.by_team else "pause"
        log.info("the %s of %s %s has ended", pause, command.kind, command.name)
    elif isinstance(record, FinishDeadline) and result.value:
        log.warning("overdue: job %s: %s", record.job, result.value)
