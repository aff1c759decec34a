"""Combines the successes that several workers report at about the same time into one proposal.

Applying a `Successes` command has a fixed cost on every node, however few runs it lists. Without
merging, a worker with few slots would cause that cost every few runs.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from tocsin_node.core.batch import Group, Successes
from tocsin_node.core.command import Command
from tocsin_node.core.result import Result
from tocsin_node.core.rules.resources import splitting
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.replica import Replica
from tocsin_node.runtime.tasks import spawn
from tocsin_node.service.workers._reports import GROUP_BYTES_MAX, RETRY_S

SMALL_RUNS = 32  # a frame with more successes than this is not merged with other frames

log = logging.getLogger(__name__)

# A function that receives the results of one frame's reports. It receives None if the merged
# proposal failed, and the session must then propose the reports itself. It must not raise.
Callback = Callable[[list[Result] | None], None]


@dataclass(slots=True)
class _Merged:
    group: Successes = field(default_factory=lambda: Successes([], [], []))
    size_bytes: int = 0  # total size of the run names and results
    parts: list[tuple[slice, Callback]] = field(default_factory=list)
    lingering: asyncio.Future[None] | None = None  # its wait for the next trigger


class ReportMerger:
    """Merges small frames of successes from different workers, and proposes them together.

    A merged proposal is tried only once. If it fails, each session retries its own reports.
    """

    def __init__(self, replica: Replica, dispatcher: Dispatcher) -> None:
        self._replica = replica
        self._dispatcher = dispatcher
        self._open: _Merged | None = None  # the next proposal, to which reports can still be added
        self._tasks: set[asyncio.Task[None]] = set()

    def offer(
        self,
        reports: Sequence[Command | Group],
        callback: Callback,
        *,
        expects_grant: bool = False,
        may_linger: bool = False,
    ) -> bool:
        """Adds a frame's reports to the next merged proposal, if they are just a few successes.

        Returns whether they were added. If not, the caller must propose them itself.

        Args:
            expects_grant: the dispatcher is about to grant this worker new runs.
            may_linger: the reports may wait for the next trigger's entry.
        """
        own = reports[0] if len(reports) == 1 else None
        if not isinstance(own, Successes) or len(own.runs) > SMALL_RUNS:
            return False
        if splitting.work(self._replica.state, own) > len(own.runs):
            # Applying these successes creates many other runs, such as those of dependent jobs, so
            # the proposal could be split into several log entries. Every worker whose reports were
            # merged into the proposal would have to wait for all of those entries.
            return False
        merged, size_bytes = self._open, sum(map(len, own.runs)) + sum(map(len, own.results))
        gathering = self._replica.gathering
        if not may_linger:
            gathering.end_lingering()
        if merged is None or merged.size_bytes + size_bytes > GROUP_BYTES_MAX:
            merged = self._open = _Merged(lingering=gathering.linger() if may_linger else None)
            task = spawn(self._propose(merged, expects_grant), "storing merged reports")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        group, start = merged.group, len(merged.group.runs)
        group.runs.extend(own.runs)
        group.tokens.extend(own.tokens)
        group.results.extend(own.results or [b""] * len(own.runs))
        merged.size_bytes += size_bytes
        merged.parts.append((slice(start, len(group.runs)), callback))
        return True

    async def _propose(self, merged: _Merged, expects_grant: bool) -> None:
        await (merged.lingering or self._replica.gathering.wait(expects_grant=expects_grant))
        if self._open is merged:
            self._open = None
        results = None
        try:
            results = await self._dispatcher.execute_reports([merged.group])
        except Exception as error:
            log.info("could not confirm %d reports: %s; retrying", len(merged.group.runs), error)
            await asyncio.sleep(RETRY_S)
        for part, callback in merged.parts:
            callback(None if results is None else results[part])
