"""Runs functions on the archive's database, in child processes that start on first use."""

import asyncio
import pickle
import subprocess
import sys
from collections.abc import Callable
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any, Protocol, TypeVar, cast

from tocsin._platform import cpu
from tocsin_node.archive.database import Database
from tocsin_node.archive.records import Unavailable
from tocsin_node.runtime.threads import in_own_thread

CALL_TIMEOUT_S = 60.0  # a process that takes longer is killed
GROW_AFTER_S = 0.2  # a call that waits this long starts another process
SEND_BYTES = 256 * 1024  # of a call at once; pickling a whole batch would block the event loop
LOOK_EVERY_S = 2.0  # whether the process of a long call still uses CPU time

_T = TypeVar("_T")


class Runner(Protocol):
    async def call(self, function: Callable[..., _T], *arguments: Any) -> _T:
        """Returns `function(database, *arguments)`. Raises Unavailable."""

    async def close(self) -> None: ...


class Inline:
    """Runs calls on the event loop, for nodes on virtual time."""

    def __init__(self, database: Database) -> None:
        self._database = database

    async def call(self, function: Callable[..., _T], *arguments: Any) -> _T:
        return self._database.run(function, *arguments)

    async def close(self) -> None:
        self._database.close()


class Pool:
    """Up to `count` processes, each of which runs one call at a time.

    Args:
        on_work: called repeatedly during a long call, as long as its process computes.
    """

    def __init__(
        self,
        folder: Path,
        *,
        count: int,
        niceness: int = 0,
        on_work: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_work = on_work
        self._children = [_Child(folder, niceness) for _ in range(count)]
        self._idle: asyncio.LifoQueue[_Child] = asyncio.LifoQueue()
        self._unused = self._children[1:]
        self._idle.put_nowait(self._children[0])

    async def call(self, function: Callable[..., _T], *arguments: Any) -> _T:
        growing = asyncio.get_running_loop().call_later(GROW_AFTER_S, self._grow)
        try:
            child = await self._idle.get()
        finally:
            growing.cancel()
        result = await asyncio.shield(self._send(child, function, *arguments))
        if isinstance(result, Unavailable):
            raise result
        return cast("_T", result)

    async def close(self) -> None:
        for child in self._children:
            child.is_closed = True
            child.kill()
        while self._unused:
            self._idle.put_nowait(self._unused.pop())
        for _ in self._children:
            await in_own_thread((await self._idle.get()).reap)

    def _grow(self) -> None:
        """Starts another process. It gets calls once it is ready, so that none waits for that."""
        if self._unused:
            self._send(self._unused.pop(), Database.file_id)

    def _send(self, child: _Child, *request: object) -> asyncio.Future[object]:
        """The child stays busy until it answers, even if the caller has given up."""
        loop = asyncio.get_running_loop()
        looking: asyncio.TimerHandle

        def look(earlier: int | None) -> None:
            nonlocal looking
            ticks = child.cpu_ticks()
            if earlier not in (None, ticks):
                self._on_work()
            looking = loop.call_later(LOOK_EVERY_S, look, ticks)

        def release(_: object) -> None:
            watchdog.cancel()
            looking.cancel()
            self._idle.put_nowait(child)

        watchdog = loop.call_later(CALL_TIMEOUT_S, child.kill)
        looking = loop.call_later(LOOK_EVERY_S, look, None)
        answer = in_own_thread(lambda: child.call(*request))
        answer.add_done_callback(release)
        return answer


class _Child:
    """One process. `call` and `reap` block, so they run in a thread."""

    def __init__(self, folder: Path, niceness: int) -> None:
        self.is_closed = False
        self._command = sys.executable, "-P", "-m", __package__, str(folder), str(niceness)
        self._running: tuple[subprocess.Popen[bytes], Connection] | None = None

    def call(self, *request: object) -> object:
        """Returns the answer, or an `Unavailable`."""
        try:
            if self._running is None or self._running[0].poll() is not None:
                self.reap()
                own, other = Pipe()
                with other:  # In its own group, it outlasts a Ctrl-C until the node has flushed.
                    process = subprocess.Popen(self._command, stdin=other.fileno(), process_group=0)
                self._running = process, own
            if self.is_closed:
                return Unavailable("the node is stopping")
            with open(self._running[1].fileno(), "wb", SEND_BYTES, closefd=False) as stream:
                pickle.dump(request, stream)
            return self._running[1].recv()
        except (EOFError, OSError) as error:
            self.reap()
            return Unavailable(f"its process failed: {str(error) or 'it ended without an answer'}")

    def cpu_ticks(self) -> int:
        return cpu.ticks_of(running[0].pid) if (running := self._running) else 0

    def kill(self) -> None:
        if running := self._running:
            running[0].kill()

    def reap(self) -> None:
        if self._running is not None:
            self.kill()
            self._running[0].wait()
            self._running[1].close()
            self._running = None
