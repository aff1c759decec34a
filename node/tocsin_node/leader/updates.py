"""The leader loop that makes the runs of edited jobs follow their new definitions.

core/rules/by_request/following.py has the rules. The state shows which runs are left, so a new
leader continues the work.
"""

from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import chain

from tocsin_node.core.command import FollowEdit
from tocsin_node.core.model import Job, Run
from tocsin_node.core.result import Applied
from tocsin_node.core.rules.by_request import following
from tocsin_node.core.store.lines import rank_of
from tocsin_node.core.store.state import State
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.planning import outdated
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

# One log entry takes a few milliseconds for this many runs, or bytes of their input.
STEP_RUNS = 100
STEP_BYTES = 256 * 1024


@dataclass(slots=True)
class _Progress:
    """The stale runs of one job."""

    version: int  # of its `Update`
    waiting: list[tuple[int, int, str]] = field(default_factory=list)  # a heap of `rank_of`
    running: set[str] = field(default_factory=set)  # already named; they wait for an attempt's end


class Updates(LeaderLoop):
    def __init__(self, replica: Replica) -> None:
        super().__init__("updates")
        self._replica = replica
        self._progress: dict[str, _Progress] = {}  # by job
        self._turns: dict[str, None] = {}  # the jobs that may have a step to take, next first
        replica.subscribe(self._on_changes)

    def _on_start(self) -> None:
        self._progress = {}
        self._turns = dict.fromkeys(self._replica.state.updates)

    def _on_changes(self, changes: Changes) -> None:
        state = changes.state
        if self._loop is None or not (state.updates or self._progress):
            return
        for job in changes.jobs:
            if job in state.updates or job in self._progress:
                self._turns[job] = None
        for name in changes.runs:
            job = name.rpartition("/")[0]
            if (progress := self._progress.get(job)) is not None:
                self._note(state, progress, name)
                self._turns[job] = None
        if self._turns:
            self._wake.set()

    def _note(self, state: State, progress: _Progress, name: str) -> None:
        run = _stale(state, name)
        if run is not None and run.lease is not None and name in progress.running:
            return
        progress.running.discard(name)
        if run is not None:
            heappush(progress.waiting, rank_of(run))

    async def _pass(self) -> None:
        """Proposes one log entry. Jobs take turns, so that a large one delays no other."""
        time_slice, room = TimeSlice(self._replica.clock), STEP_RUNS
        commands: list[FollowEdit] = []
        is_proposed = False
        try:
            for job in list(self._turns)[:STEP_RUNS]:
                del self._turns[job]
                if (command := await self._step(job, room, time_slice)) is not None:
                    commands.append(command)
                    room -= max(1, len(command.names))
                if room <= 0:
                    break
            results = await self._replica.execute_many(commands, reserved=True) if commands else []
            is_proposed = True
        finally:
            if not is_proposed:
                self._on_start()  # It is not known which runs are left.
        for command, result in zip(commands, results, strict=True):
            if not isinstance(result, Applied):
                self._progress.pop(command.name, None)
                self._turns[command.name] = None
        if self._turns:
            await time_slice.pause()
        else:
            await self._wake.wait(None)

    async def _step(self, name: str, most: int, time_slice: TimeSlice) -> FollowEdit | None:
        state = self._replica.state
        update = state.updates.get(name)
        if update is None or state.moves.halts(name):
            self._progress.pop(name, None)
            return None
        progress = self._progress.get(name)
        if progress is None or progress.version != update.version:
            progress = await self._scan(name, update.version, time_slice)
        if (job := state.job(name)) is None or state.updates.get(name) is not update:
            self._turns[name] = None
            return None
        runs = _next_runs(state, job, progress, most)
        reached_ms = None
        if progress.waiting:
            reached_ms, *_ = progress.waiting[0]
            self._turns[name] = None
        is_last = not (progress.waiting or progress.running or _may_leave_stale_runs(runs))
        if not (runs or is_last) and reached_ms == update.reached_ms:
            return None
        names = tuple(run.name for run in runs)
        excluded = tuple(run.name for run in runs if outdated.is_newly_excluded(state, run, job))
        delays = ((run.name, outdated.new_delay_ms(state, run, job)) for run in runs)
        delayed = tuple((run, until_ms) for run, until_ms in delays if until_ms)
        seen = job.version, update.version
        return FollowEdit(name, *seen, names, excluded, reached_ms, is_last, delayed)

    async def _scan(self, job: str, version: int, time_slice: TimeSlice) -> _Progress:
        state = self._replica.state
        progress = self._progress[job] = _Progress(version)
        names = chain(
            outdated.unfinished(state, job),
            outdated.unfinished(state, job, children=True),
            state.lines.holders.get(job, ()),
        )
        async for part in time_slice.parts(list(names)):
            for name in part:
                self._note(state, progress, name)
        return progress


def _stale(state: State, name: str) -> Run | None:
    run = state.runs.get(name)
    return run if run is not None and following.is_due_to_follow(state, run) else None


def _next_runs(state: State, job: Job, progress: _Progress, most: int) -> list[Run]:
    runs: dict[str, Run] = {}
    size_bytes = 0
    for _ in range(min(most, len(progress.waiting))):
        *_, name = heappop(progress.waiting)
        if (run := _stale(state, name)) is None:
            continue
        runs[name] = run
        if run.lease is not None:
            progress.running.add(name)
        size_bytes += run.origin.input_bytes + len(job.payload)
        if size_bytes >= STEP_BYTES:
            break
    return list(runs.values())


def _may_leave_stale_runs(runs: list[Run]) -> bool:
    """A parent can create stale children until its own step is applied."""
    return any(run.is_parent for run in runs)
