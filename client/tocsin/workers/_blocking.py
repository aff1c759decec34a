"""Bounds calls that cannot be interrupted, such as a DNS lookup."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

from tocsin.context import Context

_T = TypeVar("_T")


def call_until_stopped(context: Context, function: Callable[[], _T], timeout_s: float) -> _T:
    """Runs a function on a daemon thread, which is left to finish alone if the wait ends first.

    Raises:
        TimeoutError: it did not return in time.
        Cancelled, LeaseLost, TimedOut, Draining: the attempt was stopped.
    """
    outcome: Future[_T] = Future()
    wake = threading.Event()

    def run() -> None:
        try:
            outcome.set_result(function())
        except BaseException as error:
            outcome.set_exception(error)
        wake.set()

    forget = context.on_stop(lambda cause: wake.set())
    try:
        context.check()
        threading.Thread(target=run, name="tocsin-request", daemon=True).start()
        wake.wait(timeout_s)
    finally:
        forget()
    if not outcome.done() or outcome.exception() is not None:
        context.check()
    return outcome.result(timeout=0)
