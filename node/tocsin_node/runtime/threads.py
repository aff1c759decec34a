"""Keeps other threads from delaying the event loop."""

import asyncio
import contextlib
import sys
import threading
from collections.abc import Callable
from typing import TypeVar

SWITCH_INTERVAL_S = 0.0005

_T = TypeVar("_T")


def shorten_switch_interval() -> None:
    """Limits how long a thread holds the GIL while another one is waiting for it."""
    sys.setswitchinterval(min(sys.getswitchinterval(), SWITCH_INTERVAL_S))


def in_own_thread(function: Callable[[], _T]) -> asyncio.Future[_T]:
    """Runs a call that may hang, without delaying other work or the end of the process.

    The caller must bound how many it starts. The future may be cancelled or abandoned.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[_T] = loop.create_future()
    future.add_done_callback(lambda done: done.cancelled() or done.exception())

    def report(finish: Callable[..., None], outcome: object) -> None:
        with contextlib.suppress(RuntimeError):  # The loop has closed.
            loop.call_soon_threadsafe(lambda: None if future.done() else finish(outcome))

    def run() -> None:
        try:
            report(future.set_result, function())
        except Exception as error:
            report(future.set_exception, error)

    threading.Thread(target=run, daemon=True).start()
    return future
