"""Runs non-async handlers on reused threads.

`ThreadPoolExecutor` wakes a thread for every call and joins its threads at exit. Here one thread
runs the queued calls in sequence. A second, standby thread takes over the remaining calls as soon
as a call blocks. Threads are daemons, so a handler that ignores a stop request cannot keep the
process alive.
"""

import contextlib
import contextvars
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Protocol

IDLE_S = 2.0  # a thread exits after this long without work
# Replaces IDLE_S inside `kept`, so that a job on a minute's schedule reuses its connections.
KEPT_IDLE_S = 90.0


class BlockingCall(Protocol):
    name: str  # used in the thread's name while the thread runs the call

    def run_sync(self) -> bool:
        """Makes the call and records its outcome. Returns whether the thread must then exit."""

    def no_thread(self, error: RuntimeError) -> None:
        """Records the call as failed, because no thread could be started for it."""


class ThreadRunner:
    """Runs calls on threads, and adds threads as needed so that no call waits for another.

    A thread exits after a call that failed, because the call may have left a broken connection or
    an open transaction in a `threading.local`.

    Args:
        flush: delivers the outcomes recorded so far. Called from any thread.
        new_context: makes the context variables of one call.
    """

    def __init__(
        self,
        flush: Callable[[], object],
        new_context: Callable[[], contextvars.Context] = contextvars.Context,
    ) -> None:
        self._new_context = new_context
        self._flush = flush
        self._lock = threading.Lock()
        self._calls: deque[BlockingCall] = deque()
        # The events on which idle threads wait. The thread that became idle last is woken first, so
        # that surplus threads time out.
        self._idle: dict[threading.Event, None] = {}
        self._has_standby = False  # a thread was woken or started, and has not taken a call yet
        self._is_kept = False

    @contextlib.contextmanager
    def kept(self) -> Iterator[None]:
        """Keeps idle threads for longer inside the block, and ends them when it exits."""
        self._is_kept = True
        try:
            yield
        finally:
            with self._lock:
                self._is_kept = False
                for woken in self._idle:
                    woken.set()

    def add(self, calls: Iterable[BlockingCall]) -> None:
        with self._lock:
            self._calls.extend(calls)
        self._ensure_standby()

    def _ensure_standby(self) -> None:
        while True:
            with self._lock:
                if self._has_standby or not self._calls:
                    return
                self._has_standby = True
                if self._idle:
                    self._idle.popitem()[0].set()
                    return
                name = f"tocsin-{self._calls[0].name}"
            try:
                threading.Thread(target=self._serve, name=name, daemon=True).start()
                return
            except RuntimeError as error:
                with self._lock:
                    self._has_standby = False
                    refused = self._calls.popleft() if self._calls else None
                if refused is not None:
                    refused.no_thread(error)
                self._flush()

    def _serve(self) -> None:
        woken = threading.Event()
        while True:
            with self._lock:
                self._has_standby = False
            is_retired = self._run_calls(woken)
            self._flush()
            if is_retired:
                self._ensure_standby()
                return
            woken.wait(KEPT_IDLE_S if self._is_kept else IDLE_S)
            with self._lock:
                if woken in self._idle:  # it was not chosen for a call
                    del self._idle[woken]
                    return
                woken.clear()

    def _run_calls(self, woken: threading.Event) -> bool:
        """Runs queued calls until none is left, then registers this thread as idle.

        Returns True, without registering, if a call requires the thread to exit.
        """
        thread, is_first = threading.current_thread(), True
        while True:
            with self._lock:
                if not self._calls:
                    self._idle[woken] = None
                    thread.name = "tocsin-idle"
                    return False
                call = self._calls.popleft()
            # This call may block. Deliver the outcomes of earlier calls first, and wake a standby
            # thread for the remaining calls. A standby thread that is already awake does both
            # itself.
            if is_first or not self._has_standby:
                is_first = False
                self._flush()
                self._ensure_standby()
            thread.name = f"tocsin-{call.name}"
            if self._new_context().run(call.run_sync):
                return True
