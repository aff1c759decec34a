"""Runs an event loop on a background thread, for the blocking client."""

import asyncio
import atexit
import contextlib
import os
import queue
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError, Future
from typing import Any, TypeVar

from tocsin._transport.channel import quiet_poller
from tocsin._transport.green_threads import require_real_threads
from tocsin.client._blocked_loop import BLOCKED
from tocsin.context import current

_T = TypeVar("_T")


class Portal:
    """An event loop on its own thread. Any thread can submit a coroutine and wait for it."""

    def __init__(self, closing: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._closing = closing
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._stop: asyncio.Event | None = None
        _portals.add(self)

    def run(self, work: Coroutine[Any, Any, _T]) -> _T:
        future = self._submit(work)
        try:
            return future.result()
        except BaseException:
            future.cancel()  # an interrupt must not leave the call running
            raise

    def wait(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Like `run`, for a wait for runs, which may last for ever."""
        token = BLOCKED.set(_current_loop())  # `work` gets a copy of this context
        try:
            future = self._submit(work)
        finally:
            BLOCKED.reset(token)
        try:
            with _cancelled_with_attempt(future):
                return future.result()
        finally:
            future.cancel()

    async def run_async(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Like `run`, without blocking the caller's loop. Cancelling it cancels `work`."""
        return await asyncio.wrap_future(self._submit(work))

    def _submit(self, work: Coroutine[Any, Any, _T]) -> Future[_T]:
        try:
            return asyncio.run_coroutine_threadsafe(work, self._running())
        except BaseException:
            work.close()
            raise

    def iterate(self, items: AsyncIterator[_T]) -> Iterator[_T]:
        iterator: Any = items
        try:
            while True:
                try:
                    item = self.run(iterator.__anext__())
                except StopAsyncIteration:
                    return
                yield item
        finally:
            # A loop that has ended has already closed the iterator. An interrupted iterator may
            # still be running, in which case `aclose` raises RuntimeError.
            if self._loop is not None and self._pid == os.getpid():
                with contextlib.suppress(RuntimeError):
                    self.run(iterator.aclose())

    def close(self) -> None:
        if self._pid != os.getpid():
            return
        with self._lock:
            loop, thread, stop = self._loop, self._thread, self._stop
            self._loop = self._thread = self._stop = None
        if loop is None or thread is None or stop is None:
            return
        loop.call_soon_threadsafe(stop.set)
        thread.join()

    def _running(self) -> asyncio.AbstractEventLoop:
        if self._pid != os.getpid():
            self._forget()  # the thread does not exist in a forked child
        with self._lock:
            loop = self._loop
            if loop is None:
                require_real_threads()
                started: queue.SimpleQueue[asyncio.AbstractEventLoop] = queue.SimpleQueue()
                self._thread = threading.Thread(
                    target=self._main, args=(started,), name="tocsin-client", daemon=True
                )
                self._thread.start()
                loop = self._loop = started.get()
            return loop

    def _forget(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._loop = self._thread = self._stop = None

    def _main(self, started: queue.SimpleQueue[asyncio.AbstractEventLoop]) -> None:
        asyncio.run(self._serve(started))

    async def _serve(self, started: queue.SimpleQueue[asyncio.AbstractEventLoop]) -> None:
        loop = asyncio.get_running_loop()
        quiet_poller(loop)
        self._stop = stop = asyncio.Event()
        started.put(loop)
        await stop.wait()
        await self._closing()


class BorrowedPortal(Portal):
    """Hands work to a loop that someone else runs, on another thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(lambda: asyncio.sleep(0))
        self._loop = loop  # With no thread of its own, `close` does not stop it.


@contextlib.contextmanager
def _cancelled_with_attempt(future: Future[_T]) -> Iterator[None]:
    """In a handler, cancels the future when the attempt must stop, and raises the reason."""
    try:
        context = current()
    except LookupError:
        context = None
    if context is None or context.control.stopped():  # A handler may wait while it cleans up.
        yield
        return

    def cancel(_: BaseException) -> None:
        future.cancel()

    unregister = context.control.on_stop(cancel)
    try:
        yield
    except CancelledError:
        context.check()
        raise
    finally:
        unregister()


def _current_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


_portals: weakref.WeakSet[Portal] = weakref.WeakSet()


@atexit.register
def _close_portals() -> None:
    """Stops the threads of unclosed clients, so that the interpreter exits cleanly."""
    for portal in list(_portals):
        portal.close()
