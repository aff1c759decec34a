"""Combines the successes that several workers report at about the same time into one proposal.

Each proposed group of successes has a fixed cost on every node. Without merging, a worker with few
slots would cause that cost every few runs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from tocsin_node.core.batch import Group, Successes
from tocsin_node.core.command import Command
from tocsin_node.core.result import Result
from tocsin_node.core.rules import splitting
from tocsin_node.replica import Replica
from tocsin_node.runtime.tasks import spawn
from tocsin_node.service.workers._reports import GROUP_BYTES_MAX, RETRY_S

SMALL_RUNS = 32  # a larger group is proposed by itself

log = logging.getLogger(__name__)

# Receives the results of one session's reports, or None if the session must propose them itself.
# Must not raise.
Callback = Callable[[list[Result] | None], None]


@dataclass(slots=True)
class _Merged:
    group: Successes = field(default_factory=lambda: Successes([], [], []))
    size_bytes: int = 0  # total size of the run names and results
    parts: list[tuple[slice, Callback]] = field(default_factory=list)


class ReportMerger:
    """Proposes each merged group once. Retries and errors are left to the sessions."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._open: _Merged | None = None  # the group that still accepts reports
        self._tasks: set[asyncio.Task[None]] = set()

    def offer(
        self, reports: Sequence[Command | Group], callback: Callback, *, expects_grant: bool = False
    ) -> bool:
        """Takes the reports of a frame if they are a few successes; returns whether it did.

        Args:
            expects_grant: the dispatcher is about to refill the worker's slots.
        """
        own = reports[0] if len(reports) == 1 else None
        if not isinstance(own, Successes) or len(own.runs) > SMALL_RUNS:
            return False
        if splitting.work(self._replica.state, own) > len(own.runs):
            # These successes cause extra work when applied, so the proposal could be split into
            # several log entries. Every worker merged into it would have to wait for them all.
            return False
        merged, size_bytes = self._open, sum(map(len, own.runs)) + sum(map(len, own.results))
        if merged is None or merged.size_bytes + size_bytes > GROUP_BYTES_MAX:
            merged = self._open = _Merged()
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
        await self._replica.gathering.wait(expects_grant=expects_grant)
        if self._open is merged:
            self._open = None
        results = None
        try:
            results = await self._replica.execute_many([merged.group], reserved=True)
        except Exception as error:
            log.info("could not confirm %d reports: %s; retrying", len(merged.group.runs), error)
            await asyncio.sleep(RETRY_S)
        for part, callback in merged.parts:
            callback(None if results is None else results[part])
