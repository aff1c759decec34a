"""Stops a command on SIGTERM and SIGHUP as Ctrl-C does, so that it cleans up.

Nodes and workers in their own process groups get no signal, so the command must stop them.
A repeated signal is ignored, because it would interrupt that cleanup.
"""

import asyncio
import contextlib
import signal
from collections.abc import Callable, Coroutine, Iterator, Sequence
from multiprocessing.connection import Connection
from typing import Any, TypeVar

_SIGNALS = (signal.SIGTERM, signal.SIGHUP)

_T = TypeVar("_T")

_parent: list[Connection] = []  # in a pool process, the pipe from its parent


def follow_parent(pipe: Connection) -> None:
    """Makes this pool process stop its work when the parent closes the pipe, or dies."""
    _parent.append(pipe)


def interruptible() -> contextlib.AbstractContextManager[None]:
    """Raises KeyboardInterrupt in the `with` block on the first SIGTERM or SIGHUP."""
    is_stopped = False

    def stop() -> None:
        nonlocal is_stopped
        if not is_stopped:
            is_stopped = True
            raise KeyboardInterrupt

    return _handling(_SIGNALS, stop)


def run(work: Coroutine[Any, Any, _T]) -> _T:
    """Runs a coroutine like `asyncio.run`, and cancels it on SIGTERM or SIGHUP.

    A signal handler must not raise inside the event loop: gRPC's callbacks drop the exception.

    Raises:
        KeyboardInterrupt: the work was stopped.
    """
    is_stopped = False

    async def stoppable() -> _T:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None, "asyncio.run makes a task"

        def stop() -> None:
            nonlocal is_stopped
            if not is_stopped:
                is_stopped = True
                loop.call_soon_threadsafe(task.cancel)

        def on_closed(pipe: Connection) -> None:
            loop.remove_reader(pipe)
            stop()

        for pipe in _parent:
            loop.add_reader(pipe, on_closed, pipe)
        # Ctrl-C reaches a pool process twice: as a signal, and through the pipe.
        with _handling((*_SIGNALS, signal.SIGINT) if _parent else _SIGNALS, stop):
            return await work

    try:
        result = asyncio.run(stoppable())
    except asyncio.CancelledError:
        if not is_stopped:
            raise
    else:
        if not is_stopped:
            return result
    raise KeyboardInterrupt


@contextlib.contextmanager
def _handling(numbers: Sequence[signal.Signals], action: Callable[[], None]) -> Iterator[None]:
    """Calls `action` on these signals. One that is ignored, as under `nohup`, stays ignored."""
    before = {
        number: signal.signal(number, lambda *_: action())
        for number in numbers
        if signal.getsignal(number) is not signal.SIG_IGN
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
