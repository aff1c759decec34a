"""Bounds calls that cannot be interrupted, such as a DNS lookup."""

import contextlib
import contextvars
import functools
import os
import queue
from collections.abc import Callable
from typing import Generic, TypeVar

from tocsin.context import Context
from tocsin.worker._attempts._threads import ThreadRunner

_T = TypeVar("_T")


class _Request(Generic[_T]):
    """A call on another thread, with the context variables of the thread that waits for it."""

    name = "request"

    def __init__(self, function: Callable[[], _T]) -> None:
        self._function = function
        self._variables = contextvars.copy_context()
        self.wake: queue.SimpleQueue[object] = queue.SimpleQueue()
        self.returned: list[_T] = []
        self.raised: list[BaseException] = []

    def run_sync(self) -> bool:
        try:
            self.returned.append(self._variables.run(self._function))
        except BaseException as error:
            self.raised.append(_without_frames(error))
        self.wake.put(None)
        return not self.returned

    def no_thread(self, error: RuntimeError) -> None:
        self.raised.append(_without_frames(error))
        self.wake.put(None)


def _without_frames(error: BaseException) -> BaseException:
    """Drops tracebacks, whose reference cycles would keep a call's data until a full collection."""
    link: BaseException | None = error
    while link is not None:
        link = link.with_traceback(None).__context__
    return error


@functools.cache
def _threads(pid: int) -> ThreadRunner:
    """The runner of one process. A forked child needs its own, as it inherits no threads."""
    return ThreadRunner(flush=lambda: None)


def call_until_stopped(context: Context, function: Callable[[], _T], timeout_s: float) -> _T:
    """Runs a function on a daemon thread, which is left to finish alone if the wait ends first.

    If the function has returned, its result stands despite a stop.

    Raises:
        TimeoutError: it did not return in time.
        Cancelled, LeaseLost, TimedOut, Draining: the attempt was stopped.
    """
    request = _Request(function)
    forget = context.control.on_stop(request.wake.put)
    try:
        context.check()
        _threads(os.getpid()).add([request])
        with contextlib.suppress(queue.Empty):
            request.wake.get(timeout=max(0.0, timeout_s))
    finally:
        forget()
    if request.returned:
        return request.returned[0]
    context.check()
    raise request.raised.pop() if request.raised else TimeoutError()
