"""Starts the parents that may start, and asks for the steps that create or cancel their children.

Everything follows from the replicated state, so a new leader continues where the last one stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from tocsin_node.core.command import AdvanceParent
from tocsin_node.core.model import Run, RunState
from tocsin_node.core.result import Applied
from tocsin_node.core.rules import lease, parents
from tocsin_node.leader.loop import RETRY_MS, SLEEP_MS_MAX, LeaderLoop
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

COMMAND_COST = 5  # cost of one command, counted in children


class Parents(LeaderLoop):
    """Advances parent runs while this node leads."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("parents")
        self._replica = replica
        self._inherited: Iterator[str] | None = None
        self._stepping: dict[str, None] = {}  # started parents that may have steps left
        self._waiting: dict[str, int | None] = {}  # jobs with waiting parents; the next due time
        self._changed: dict[str, None] = {}  # jobs in `_waiting` to recheck
        replica.subscribe(self._on_changes)

    def _on_start(self) -> None:
        state = self._replica.state
        self._inherited = iter(list(state.waiting))
        self._stepping, self._waiting, self._changed = dict(state.families.started), {}, {}

    def _on_changes(self, changes: Changes) -> None:
        if self._loop is None:
            return
        for run in changes.waiting:
            if run.template.fan_out is not None:
                self._watch(run)
        self._stepping.update(dict.fromkeys(changes.started))
        if waiting := self._waiting:
            # An ended run, a resume or a queue grant may let a parent start.
            jobs = [*changes.jobs, *(name.rpartition("/")[0] for name in changes.over)]
            affected = waiting if changes.gates else filter(waiting.__contains__, jobs)
            self._changed.update(dict.fromkeys(affected))
        if self._stepping or self._changed:
            self._wake.set()

    def _watch(self, run: Run | None) -> None:
        if run is not None and run.is_parent:
            self._waiting.setdefault(run.job, None)
            self._changed[run.job] = None

    async def _pass(self) -> None:
        state, clock = self._replica.state, self._replica.clock
        time_slice = TimeSlice(clock)
        if self._inherited is not None:
            await time_slice.run(map(self._watch, map(state.runs.get, self._inherited)))
            self._inherited = None
        batch: list[AdvanceParent] = []
        cost = 0
        for found in self._candidates():
            if found is not None:
                batch.append(AdvanceParent(found[0]))
                if (cost := cost + found[1] + COMMAND_COST) >= parents.STEP:
                    break
            await time_slice.pause_if_expired()
        if batch:
            results = await self._replica.execute_many(batch, reserved=True)
            if not any(isinstance(result, Applied) for result in results):
                await asyncio.sleep(RETRY_MS / 1_000)
        elif not self._changed:
            await self._sleep()

    async def _sleep(self) -> None:
        clock = self._replica.clock
        next_ms = min(filter(None, self._waiting.values()), default=None)
        await self._wake.wait(
            None if next_ms is None else max(1, min(next_ms - clock.now_ms(), SLEEP_MS_MAX))
        )
        if next_ms is not None and next_ms <= (now_ms := clock.now_ms()):
            due = (job for job, at_ms in self._waiting.items() if at_ms and at_ms <= now_ms)
            self._changed.update(dict.fromkeys(due))

    def _candidates(self) -> Iterator[tuple[str, int] | None]:
        """Parents with their step's size, or None after other work. Starts go first.

        What is yielded stays listed, last in its table, until a later pass finds nothing to do.
        """
        state = self._replica.state
        for job in list(self._changed):
            del self._changed[job]
            if state.moves.halts(job):
                self._waiting.pop(job, None)
            elif job in self._waiting:
                yield from self._startable(job)
        for name in list(self._stepping):
            del self._stepping[name]
            run = state.runs.get(name)
            family = run.stage.family if run is not None and run.state is RunState.LEASED else None
            if run is None or family is None or state.moves.halts(name):
                continue
            size = parents.step_size(state, run)
            if size or not (run.cancel_requested or family.created == family.count):
                self._stepping[name] = None  # without a size, it waits for room
            yield (name, size) if size else None

    def _startable(self, job: str) -> Iterator[tuple[str, int] | None]:
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        own = state.run_indexes.get(job)
        self._waiting[job], is_waiting = None, False
        if own is not None and own.held and own.pending:
            active = state.runs[next(iter(own.active))]
            if not lease.may_overlap(state, active) or own.held >= parents.STARTED_MAX:
                return
        for name in list(state.pending.get(job, ())):
            run = state.runs.get(name)
            if run is not None and run.is_parent and run.state is RunState.PENDING:
                is_waiting = True
                if (at_ms := run.ready_time_ms) > now_ms:
                    self._waiting[job] = min(at_ms, self._waiting[job] or at_ms)
                elif parents.cannot_start(state, run, now_ms) is None:
                    self._changed[job] = None
                    yield name, self._first_step_cost(run)
                    if not lease.may_overlap(state, run) or (own is not None and own.max_held):
                        return
            yield None
        if not is_waiting and job not in self._changed:
            del self._waiting[job]

    def _first_step_cost(self, run: Run) -> int:
        fan_out, roster = run.template.fan_out, self._replica.state.roster
        hosts = len(roster.by_queue.get(run.template.queue, ()))
        return fan_out.count if fan_out is not None and fan_out.count else hosts
