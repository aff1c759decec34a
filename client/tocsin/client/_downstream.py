"""Waits for runs, and for the runs that follow them through `after`.

The leader names a run's followers once it has ended. Each branch is followed as soon as it can be,
so that a slow branch does not let a fast one leave the history unseen. A step whose outcome the
cluster does not know is an error, and never a success.
"""

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple, Protocol

from tocsin.client import _waiting
from tocsin.errors import NotFound, WaitTimeout
from tocsin.types import ChainStep, Run, RunState

_UNKNOWN = "it may have succeeded, so check before you repeat its work"


class Followed(NamedTuple):
    """A run, and the steps that its end has started."""

    run: Run
    steps: tuple[ChainStep, ...]
    is_archive_incomplete: bool


class Source(_waiting.Source, Protocol):
    async def _followed(self, name: str) -> Followed: ...


async def ends(
    source: Source,
    runs: Iterable[Run],
    timeout: float | None,
    spent: float = 0.0,
    progress: _waiting.Progress = None,
) -> list[Run]:
    """Waits for each run's chain. Returns its first unsuccessful run, or else its last.

    Raises:
        WaitTimeout: its `runs` are those that were seen unfinished.
        NotFound: no run of a chain has failed, but the outcome of a step is unknown.
    """
    roots = list(runs)
    chains = _Chains(source, progress)
    try:
        async with _waiting.within(timeout, spent), asyncio.TaskGroup() as tasks:
            chains.start(roots, tasks)
    except TimeoutError:
        await _waiting.read_last(source, chains.runs)
        unended = [run for run in chains.runs.values() if not run.state.is_final]
        if unended:
            message = _waiting.still_unended(unended, timeout)
        else:
            message = f"the rest of the chain could not be read within {timeout:g} s"
        raise WaitTimeout(message, runs=unended) from None
    except BaseExceptionGroup as group:
        raise group.exceptions[0] from None
    return [chains.outcome(root.name) for root in roots]


class _Chains:
    """What is known of the chains. They can share a run, if a pause has merged their followers."""

    def __init__(self, source: Source, progress: _waiting.Progress) -> None:
        self.runs: dict[str, Run] = {}
        self._steps: dict[str, tuple[ChainStep, ...]] = {}  # by the run that they follow
        self._source = source
        self._progress = progress

    def start(self, runs: list[Run], tasks: asyncio.TaskGroup) -> None:
        """Follows the runs of each job together, because they share a watch."""
        by_job: dict[str, list[Run]] = defaultdict(list)
        for run in runs:
            if run.name not in self.runs:
                self.runs[run.name] = run
                by_job[run.job].append(run)
        for group in by_job.values():
            tasks.create_task(self._follow(group, tasks))

    async def _follow(self, runs: list[Run], tasks: asyncio.TaskGroup) -> None:
        followers = []
        for run in await _waiting.ends(self._source, runs, None, progress=self._note):
            self._steps[run.name] = await self._steps_after(run)
            for step in self._steps[run.name]:
                if step.run:
                    followers.append(await _waiting.read_again(self._source, step.run))
        self.start(followers, tasks)

    async def _steps_after(self, ended: Run) -> tuple[ChainStep, ...]:
        give_up_at = time.monotonic() + _waiting.ARCHIVED_WITHIN_S
        while True:
            run, steps, is_archive_incomplete = await self._read(ended)
            self.runs[run.name] = run
            if not run.state.is_final:  # It has been retried since.
                await _waiting.ends(self._source, [run], None, progress=self._note)
                continue
            missing = [step for step in steps if not step.run]
            is_coming = any(step.state is RunState.PENDING for step in missing)
            may_turn_up = is_archive_incomplete and time.monotonic() < give_up_at
            if not (is_coming or (missing and may_turn_up)):
                return steps
            await asyncio.sleep(_waiting.PAUSE)

    async def _read(self, ended: Run) -> Followed:
        """Reads a run's followers, through outages and while the archive catches up."""
        while True:
            with contextlib.suppress(*_waiting.UNANSWERED, NotFound):
                found = await self._source._followed(ended.name)
                if not found.run.archived or found.run.revision >= ended.revision:
                    return found
            await _waiting.read_again(self._source, ended.name, ended.revision)
            await asyncio.sleep(_waiting.PAUSE)

    def _note(self, run: Run) -> None:
        if run.name in self.runs:
            self.runs[run.name] = run
        if self._progress is not None:
            self._progress(run)

    def outcome(self, root: str) -> Run:
        names, unknown = [root], []
        for name in names:  # The list grows, so the nearest steps come first.
            if self.runs[name].state is not RunState.SUCCEEDED:
                return self.runs[name]
            names += [step.run for step in self._steps[name] if step.run]
            unknown += [step for step in self._steps[name] if not step.run]
        if unknown:
            step = unknown[0]
            message = f"the chain has no outcome for {step.job} after {step.upstream}"
            raise NotFound(f"{message}: {step.problem}", reason="RUN_NOT_FOUND", hint=_UNKNOWN)
        return self.runs[names[-1]]
