"""Waits for one or many runs to end, across leader changes.

A wait opens one watch for each job, which names the runs that it waits for. If they are too many to
name, or the node is too old, the watch delivers all runs of the job. While it is refused, silent or
on a node without a leader, the runs are polled. Only the wait's own timeout, or an error that a
retry cannot help, ends it. A run that has left memory is read from the archive.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from typing import Protocol

from tocsin._display import render
from tocsin._transport.channel import Router
from tocsin._watches import WATCHED_RUNS_MAX
from tocsin.client import _blocked_loop, _wait_reasons
from tocsin.client._calling_run import is_in_handler
from tocsin.errors import (
    ApiError,
    DeadlineExceeded,
    NotAllowed,
    NotFound,
    Overloaded,
    RevisionCompacted,
    RunFailed,
    Unavailable,
    WaitTimeout,
)
from tocsin.types import AttemptOutcome, Run, RunChanges, RunState

PAUSE = 0.2  # seconds before retrying after a call that no node answered
POLL_FIRST_S = 0.5  # without a first message from the watch
POLL_AFTER_S = 3.0  # without a later one; an idle watch sends a heartbeat every 2 s
POLL_PAUSE_MAX_S = 2.0
STALE_AFTER_S = 5.0  # without a message or a poll, a timeout says that the states may be old
LAST_READ_S = 0.5  # for which a wait whose time is up may still read its runs
CHECK_EVERY_S = 10.0  # between checks that a watched run still exists
EVICTED_AFTER_S = 12.0  # for which a slow watch may still deliver a run that a poll cannot find
ARCHIVED_WITHIN_S = 30.0  # for which an archive that is behind may still get an evicted run

UNANSWERED = (DeadlineExceeded, Overloaded, Unavailable)
_EVICTED = (
    "the run existed, but is no longer kept: it has ended, or its job was deleted; it may have "
    "succeeded, so check before you repeat its work"
)

Progress = Callable[[Run], None] | None


class Source(_blocked_loop.Source, _wait_reasons.Source, Protocol):
    """The client methods that waiting needs. All are reads."""

    _pool: Router

    def _watch(
        self, parent: str, filter: str, from_revision: int, runs: Sequence[str]
    ) -> AsyncGenerator[RunChanges]: ...


async def read(source: Source, name: str, timeout: float | None) -> Run:
    """Reads one run, retrying until a node answers.

    Raises:
        WaitTimeout: no node answered in time.
    """
    try:
        async with within(timeout) as limit:
            if timeout is not None and timeout < LAST_READ_S:
                limit.reschedule(asyncio.get_running_loop().time() + LAST_READ_S)
            return await _read(source, name)
    except TimeoutError:
        message = f"could not read {name} from any node within {timeout:g} s"
        raise WaitTimeout(message, runs=()) from None


async def ends(
    source: Source,
    runs: Iterable[Run],
    timeout: float | None,
    spent: float = 0.0,
    progress: Progress = None,
) -> list[Run]:
    """Waits for the runs to end, and returns their final states in the same order.

    Raises:
        WaitTimeout: some have not ended after `timeout` seconds, of which `spent` have passed.
        NotFound: a run has ended, and neither memory nor the archive has it.
        RuntimeError: the wait blocks the event loop that a run needs.
    """
    known = {run.name: run for run in runs}
    names = list(known)
    by_job: dict[str, list[str]] = {}
    for run in known.values():
        if not run.state.is_final:
            by_job.setdefault(run.job, []).append(run.name)
    waits = [_JobWait(source, job, set(waited), known, progress) for job, waited in by_job.items()]
    try:
        async with within(timeout, spent), asyncio.TaskGroup() as tasks:
            for wait in waits:
                wait.start(tasks)
    except TimeoutError:
        is_stale = any(wait.is_stale() for wait in waits)
        if not is_stale:
            await read_last(source, known, progress)
        found = [known[name] for name in names]
        unended = [run for run in found if not run.state.is_final]
        if not unended:
            return found
        if is_stale:
            message = f"no current state of {_named(unended)} could be read within {timeout:g} s"
        else:
            message = still_unended(unended, timeout)
        raise WaitTimeout(message, runs=found) from None
    except BaseExceptionGroup as group:
        error = group.exceptions[0]
        if isinstance(error, NotAllowed) and error.reason == "PERMISSION_DENIED":
            error.hint = _not_readable(names)
        raise error from None
    return [known[name] for name in names]


async def read_last(source: Source, known: dict[str, Run], progress: Progress = None) -> None:
    """Updates runs in turn, until one has not ended. Call it before a wait reports a timeout.

    A short wait ends before its watch has answered. A watch also never reports a lease that was
    granted in the entry that created the run, because that is no later revision.
    """
    with contextlib.suppress(TimeoutError, ApiError):
        async with asyncio.timeout(LAST_READ_S):
            for seen in [run for run in known.values() if not run.state.is_final]:
                run = await source.get_run(seen.name)
                if run.revision >= seen.revision:
                    known[run.name] = run
                if progress is not None and run.revision > seen.revision:
                    progress(run)
                if not known[seen.name].state.is_final:
                    return


def still_unended(runs: list[Run], timeout: float | None) -> str:
    """The message of a wait that has timed out."""
    message = f"{_unended(runs)} after {timeout:g} s"
    if runs[0].state is RunState.PENDING:
        why = runs[0].state_reason or f"tocsin run get {runs[0].name} shows why"
        message += f"; {why}"
    return message


def _not_readable(names: list[str]) -> str:
    subject = f"{names[0]} was" if len(names) == 1 else f"{len(names)} runs were"
    hint = f"{subject} created, and only the wait was refused, so do not trigger again"
    if is_in_handler():
        hint += (
            ". A worker's credential cannot wait: let that job trigger the next step or be "
            "followed with after=, or give the handler a client with the role operator, as in "
            "job.using(Client(credentials=...))"
        )
    return hint


def within(timeout: float | None, spent: float = 0.0) -> asyncio.Timeout:
    try:
        return asyncio.timeout(None if timeout is None else timeout - spent)
    except TypeError:
        raise TypeError(f"timeout: got {timeout!r}, expected a number of seconds") from None


def checked(runs: Iterable[Run]) -> None:
    """Raises RunFailed if one of them did not succeed."""
    others = [run for run in runs if run.state is not RunState.SUCCEEDED]
    if others:
        raise RunFailed(_ended_badly(others), runs=others)


class _JobWait:
    """Keeps `known` up to date until the `waited` runs of one job have ended."""

    def __init__(
        self, source: Source, job: str, waited: set[str], known: dict[str, Run], progress: Progress
    ) -> None:
        self._source = source
        self._job = job
        self._waited = waited
        self._known = known
        self._progress = progress
        self._tasks: list[asyncio.Task[None]] = []
        self._watched_at = self._confirmed_at = time.monotonic()
        self._poll_at = self._watched_at + POLL_FIRST_S

    def start(self, group: asyncio.TaskGroup) -> None:
        self._tasks = [group.create_task(self._watch()), group.create_task(self._back_up(group))]
        if workers := _blocked_loop.blocked_workers():
            guard = _blocked_loop.guard(self._source, workers, self._job, self._unfinished)
            self._tasks.append(group.create_task(guard))

    async def _back_up(self, group: asyncio.TaskGroup) -> None:
        """Starts what a short wait with a working watch does not need."""
        await asyncio.sleep(PAUSE)
        self._tasks += [group.create_task(self._check()), group.create_task(self._explain())]
        await self._poll()

    async def _explain(self) -> None:
        await _wait_reasons.report(self._source, self._job, self._unfinished)

    def _unfinished(self) -> list[Run]:
        return [self._known[name] for name in sorted(self._waited)]

    def is_stale(self) -> bool:
        return bool(self._waited) and time.monotonic() - self._confirmed_at > STALE_AFTER_S

    async def _watch(self) -> None:
        runs = self._unfinished()
        with_children = any(run.parent or (self._progress and run.children) for run in runs)
        wanted = "child=any" if with_children else ""
        oldest = refusals = 0
        while self._waited:
            revision = max(oldest, min(self._known[name].revision for name in self._waited))
            named = sorted(self._waited) if len(self._waited) <= WATCHED_RUNS_MAX else []
            try:
                async with contextlib.aclosing(
                    self._source._watch(self._job, wanted, revision, named)
                ) as frames:
                    async with self._source._pool.endpoints.openings():
                        self._receive(await anext(frames))
                    while self._waited:
                        self._receive(await anext(frames))
            except RevisionCompacted as error:
                # These reads cover the changes up to the oldest revision that the node accepts.
                oldest = int(error.metadata.get("oldest_revision", 0))
                for name in sorted(self._waited):
                    if name in self._waited:
                        self._note(await self._read_again(name))
                # The next eviction outdates that revision, so every other try follows at once.
                refusals += 1
                if self._waited and refusals % 2 == 0:
                    await asyncio.sleep(PAUSE)
            except UNANSWERED:
                await asyncio.sleep(PAUSE)

    def _receive(self, frame: RunChanges) -> None:
        if not frame.leaderless:
            self._watched_at = self._confirmed_at = time.monotonic()
            self._poll_at = self._watched_at + POLL_AFTER_S
        if self._progress is not None:
            for child in (run for run in frame.runs if run.parent in self._waited):
                self._progress(child)
        for run in frame.runs:
            if run.name in self._waited and run.revision > self._known[run.name].revision:
                self._note(run)

    async def _poll(self) -> None:
        pause = PAUSE
        while self._waited:
            await asyncio.sleep(max(pause, self._poll_at - time.monotonic()))
            pause = min(POLL_PAUSE_MAX_S, 1.5 * pause)
            for name in sorted(self._waited):
                if time.monotonic() < self._poll_at:
                    break
                if name in self._waited:
                    await self._poll_one(name)

    async def _poll_one(self, name: str) -> None:
        try:
            run = await self._read_again(name)
        except NotFound:
            if name in self._waited and time.monotonic() - self._watched_at > EVICTED_AFTER_S:
                raise
        else:
            self._confirmed_at = time.monotonic()
            if run.revision > self._known[name].revision:
                self._note(run)

    async def _check(self) -> None:
        """Reads the runs in turn, because a watch omits one that is evicted before it is sent."""
        while self._waited:
            has_omitted = False  # If the watch has omitted one run, read the rest without a pause.
            for name in filter(self._waited.__contains__, sorted(self._waited)):
                if not has_omitted:
                    await asyncio.sleep(CHECK_EVERY_S)
                try:
                    run = await self._read_again(name)
                except NotFound:
                    await asyncio.sleep(EVICTED_AFTER_S)
                    if name in self._waited:
                        raise
                else:
                    if run.archived and name in self._waited:
                        has_omitted = True
                        self._note(run)

    async def _read_again(self, name: str) -> Run:
        return await read_again(self._source, name, self._known[name].revision)

    def _note(self, run: Run) -> None:
        if run.name not in self._waited:
            return
        self._known[run.name] = run
        if self._progress is not None:
            self._progress(run)
        if run.state.is_final:
            self._waited.discard(run.name)
        if not self._waited:
            for task in self._tasks:
                if task is not asyncio.current_task():
                    task.cancel()


async def read_again(source: Source, name: str, revision: int = 0) -> Run:
    """Reads a run that is known to have existed, and gives the archive time to catch up."""
    give_up_at = time.monotonic() + ARCHIVED_WITHIN_S
    while True:
        try:
            run = await _read(source, name)
        except NotFound as error:
            error.hint = _EVICTED
            if error.metadata.get("archive") != "incomplete" or time.monotonic() > give_up_at:
                raise
        else:
            # An older record is the run's end from before a manual retry.
            if not run.archived or run.revision >= revision:
                return run
            if time.monotonic() > give_up_at:
                message = f"the archive has only an earlier end of {name}"
                raise NotFound(message, reason="RUN_NOT_FOUND", hint=_EVICTED)
        await asyncio.sleep(PAUSE)


async def _read(source: Source, name: str) -> Run:
    while True:
        try:
            return await source.get_run(name)
        except UNANSWERED:
            await asyncio.sleep(PAUSE)


def _named(runs: list[Run]) -> str:
    first = f"{runs[0].name} (last seen {runs[0].state})"
    return first if len(runs) == 1 else f"{len(runs)} runs, such as {first},"


def _unended(runs: list[Run]) -> str:
    if len(runs) == 1:
        return f"{runs[0].name} is still {runs[0].state}"
    return f"{len(runs)} runs have not ended, such as {runs[0].name} ({runs[0].state})"


def _ended_badly(runs: list[Run]) -> str:
    first = runs[0]
    attempts = (a for a in reversed(first.attempts) if a.outcome is not AttemptOutcome.SNOOZED)
    error = next((a.error for a in attempts if a.error is not None), None)
    why = render(str(error)) if error is not None else first.state_reason
    if first.superseded and first.state is RunState.CANCELLED:
        why = first.state_reason
    if first.children is not None and first.children.error is not None:
        why += f"\n{render(str(first.children.error))}"
    told = f"{first.name} ended as {first.state}" + (f": {why}" if why else "")
    return told if len(runs) == 1 else f"{len(runs)} runs did not succeed; {told}"
