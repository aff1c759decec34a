"""The base class of the loops that run while a node leads, with their timers and tasks."""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from tocsin_node.core.command import Command
from tocsin_node.raft.errors import RaftError
from tocsin_node.replica import Changes
from tocsin_node.runtime.tasks import cancel_and_wait, spawn

# The longest that a loop sleeps while it waits for a given cluster time. Cluster time can be set
# forward, which asyncio's timers do not notice.
SLEEP_MS_MAX = 2_000
RETRY_MS = 200  # delay after a proposal fails or its outcome is unknown
AFTER_BUG_MS = 1_000

log = logging.getLogger(__name__)


class LeaderLoop(ABC):
    """A loop that calls `_pass` repeatedly, during each term in which this node leads.

    A failed pass is logged and retried, so each pass must begin from the replicated state.

    Args:
        name: identifies the loop in log messages.
        wake_after_task: wake the loop whenever one of its background tasks ends. A loop that limits
            its number of tasks needs this.
    """

    def __init__(self, name: str, *, wake_after_task: bool = False) -> None:
        self._name = name
        self._wake = Wake()
        self._tasks = Tasks(self._wake if wake_after_task else None)
        self._loop: asyncio.Task[None] | None = None  # None while stopped
        self.waits_for: Callable[[], Awaitable[None]] | None = None  # before a term's first pass

    def start(self, term: int) -> None:
        assert self._loop is None, f"{self._name}: term {term} started before the last one stopped"
        self._on_start()
        self._loop = spawn(self._run(), self._name)

    async def stop(self) -> None:
        """Cancels the loop and its tasks. Commands already proposed may still be applied."""
        if self._loop is None:
            return
        loop, self._loop = self._loop, None
        self._on_stop()
        await cancel_and_wait(loop)
        await self._tasks.cancel()
        await self._clean_up()

    def first_commands(self) -> list[Command]:
        """Commands for the term's first log entry, which precedes every loop and request."""
        return []

    def look(self) -> None:
        """Wakes the loop now, for example after the clock was set."""
        self._wake.set()

    def revisit(self, changes: Changes) -> None:
        """Reprocesses jobs and runs that the loop skipped while their namespace was moving."""
        self._on_changes(changes)
        self._wake.set()

    def _on_changes(self, changes: Changes) -> None:  # noqa: B027 -- optional hook
        """Called with the changes of each applied entry, if the loop subscribes to the replica."""

    @abstractmethod
    async def _pass(self) -> None:
        """Does a bounded amount of work, or waits until there may be some."""

    def _on_start(self) -> None:  # noqa: B027 -- optional hook
        """Runs when a term starts, before the loop's first pass."""

    def _on_stop(self) -> None:  # noqa: B027 -- optional hook
        """Runs as soon as the term ends, before the loop and its tasks are cancelled."""

    async def _clean_up(self) -> None:  # noqa: B027 -- optional hook
        """Releases what the term used, after the loop and its tasks have ended."""

    async def _run(self) -> None:
        if self.waits_for is not None:
            await self.waits_for()
        while True:
            try:
                await self._pass()
            except RaftError as error:
                log.info("%s: %s; retrying", self._name, error)
                await asyncio.sleep(RETRY_MS / 1_000)
            except Exception:
                log.exception("%s: internal error; retrying", self._name)
                await asyncio.sleep(AFTER_BUG_MS / 1_000)


class Wake:
    """An event on which one task sleeps until it is woken or a timeout passes."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, timeout_ms: float | None) -> None:
        """Waits until the event is set or the timeout, if any, passes. Then clears the event."""
        timer = None
        if timeout_ms is not None:
            loop = asyncio.get_running_loop()
            timer = loop.call_later(max(timeout_ms, 0) / 1_000, self._event.set)
        try:
            await self._event.wait()
        finally:
            if timer is not None:
                timer.cancel()
        self._event.clear()


class Tasks:
    """Holds references to a loop's background tasks while they run, and can cancel them all.

    Args:
        wake: set after a task has ended and been removed, so that the loop can start another.
    """

    def __init__(self, wake: Wake | None = None) -> None:
        self._tasks: set[asyncio.Task[None]] = set()
        self._wake = wake

    def __len__(self) -> int:
        return len(self._tasks)

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        task = spawn(work, name)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if self._wake is not None:
            self._wake.set()

    async def cancel(self) -> None:
        await cancel_and_wait(*self._tasks)
