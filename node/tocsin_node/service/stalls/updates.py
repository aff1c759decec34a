"""Proposes the batches that give a job's unstarted runs its current definition."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

from msgspec.structs import replace

from tocsin.v1.job_pb2 import MoveRunsResponse
from tocsin_node.core import machine
from tocsin_node.core.command import ReconcileRuns, RequestKey, UpdateRuns
from tocsin_node.core.model import Overlap
from tocsin_node.core.rules.by_request import updating
from tocsin_node.core.store.lines import rank_of
from tocsin_node.core.store.state import State
from tocsin_node.planning import outdated
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service import status
from tocsin_node.service.access.caller import Caller

# One log entry takes a few milliseconds for this many runs, or bytes of their input.
BATCH_RUNS = 50
BATCH_BYTES = 256 * 1024
REFUSED_NAMED = 1_000

_Batch = TypeVar("_Batch", UpdateRuns, ReconcileRuns)


def with_unwanted(state: State, command: _Batch) -> _Batch:
    """Adds which runs of a batch the job's current definition would not have created."""
    unwanted = outdated.unwanted(state, command.names)
    if not unwanted:
        return command
    return replace(command, unwanted=unwanted, version=state.jobs[command.name].version)


async def in_line_order(state: State, job: str, names: list[str], pace: TimeSlice) -> list[str]:
    """Sorts the runs that will join lines, because a run can start before the next batch moves."""
    stored = state.job(job)
    if stored is None or stored.template.overlap is not Overlap.IN_ORDER:
        return names
    ranks: list[tuple[int, int, str]] = []
    async for part in pace.parts(names):
        ranks += map(rank_of, filter(None, map(state.runs.get, part)))
    return [name for _, _, name in sorted(ranks)]


class Update:
    """One pass over a job's waiting runs. A pass that is interrupted can be repeated."""

    def __init__(self, replica: Replica, key: RequestKey, job: str, caller: Caller) -> None:
        self._replica, self._key, self._job, self._caller = replica, key, job, caller
        self._response = MoveRunsResponse()

    async def run(self, pace: TimeSlice) -> MoveRunsResponse:
        """If the request has finished before, this only finds the runs that it left."""
        state = self._replica.state
        is_repeat = updating.progress(state, self._key).is_done
        batch, size_bytes = list[str](), 0
        for name in await in_line_order(state, self._job, self._names(), pace):
            await pace.pause_if_expired()
            run = updating.outdated(state, name)
            if run is None or self._caller.is_hidden(state, run):
                continue
            if updating.has_started(run):
                self._response.started_count += 1
                continue
            objection = outdated.bar(state, run)
            if objection is not None and not outdated.is_unwanted(objection):
                self._note([(name, objection.reason)])
            elif not is_repeat:
                if objection is not None and len(self._response.unwanted) < REFUSED_NAMED:
                    self._response.unwanted[name] = objection.reason
                batch.append(name)
                size_bytes += run.origin.input_bytes + len(state.jobs[run.job].payload)
            elif reason := updating.refusal(state, run):
                self._note([(name, reason)])
            if len(batch) >= BATCH_RUNS or size_bytes >= BATCH_BYTES:
                await self._propose(batch, last=False)
                batch, size_bytes = [], 0
        # Even an empty last batch is proposed. It fails if the job has left this shard meanwhile.
        await self._propose(batch, last=True)
        return self._response

    def _names(self) -> list[str]:
        own = self._replica.state.run_indexes.get(self._job)
        if own is None or not own.outdated:
            return []
        children = (*own.children.pending, *own.children.active) if own.children else ()
        return [*own.pending, *own.active, *children]

    async def _propose(self, names: list[str], *, last: bool) -> None:
        command = UpdateRuns(self._key, self._job, tuple(names), last)
        command = with_unwanted(self._replica.state, command)
        if (refused := machine.refusal(self._replica.state, command)) is not None:
            raise status.of_rejected(refused)
        updated = (await self._replica.execute(command)).value
        assert isinstance(updated, updating.Updated), f"an update gave {updated!r}"
        self._response.unwanted_count = updating.unwanted_count(self._replica.state, self._key)
        self._response.moved_count = updated.total - self._response.unwanted_count
        self._note(updated.refused)

    def _note(self, refused: Iterable[tuple[str, str]]) -> None:
        for name, reason in refused:
            self._response.refused_count += 1
            if len(self._response.refused) < REFUSED_NAMED:
                self._response.refused[name] = reason
