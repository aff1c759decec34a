"""Delivers the worker's own log records on a thread, so that a stalled log cannot stop the worker.

The session never waits for a record. Other threads wait for theirs unless the log is stalled, which
keeps them in order with the application's records.
"""

import contextlib
import contextvars
import functools
import logging
import math
import os
import queue
import threading
import time
from collections.abc import Callable, Iterator

STALLED_S = 3.0  # the log is stalled while one record has taken this long
RECORDS_MAX = 10_000  # while this many wait, further records are dropped
SESSION_THREAD = "tocsin-session"
UPLOAD_THREAD = "tocsin-logs"
_WRITER_THREAD = "tocsin-log-writer"

log = logging.getLogger("tocsin.worker")
_writers: list[LogWriter] = []  # one for each worker that is serving; the first gets the records


def write(logger: logging.Logger, deliver: Callable[[], object]) -> None:
    """Calls `deliver`, which passes one of the logger's records to the log handlers."""
    name, writer = threading.current_thread().name, next(iter(_writers), None)
    may_wait = name not in (SESSION_THREAD, UPLOAD_THREAD)
    if writer is None or name == _WRITER_THREAD or (may_wait and logger is not log):
        deliver()
        return
    # Filters and error trackers read the attempt from the context variables.
    writer.add(functools.partial(contextvars.copy_context().run, deliver))
    if may_wait:
        writer.flush()


def is_left_stalled() -> bool:
    """Whether a worker that has ended left its writer waiting for the log."""
    return sum(each.name == _WRITER_THREAD for each in threading.enumerate()) > len(_writers)


class LogWriter:
    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._stall_time = math.inf
        self._dropped = 0
        self._thread = threading.Thread(target=self._serve, name=_WRITER_THREAD, daemon=True)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        self._thread.start()
        _writers.append(self)
        try:
            yield
        finally:
            _writers.remove(self)
            self._calls.put(None)
            while self._is_writing():
                self._thread.join(0.1)

    def add(self, deliver: Callable[[], object]) -> None:
        if self._calls.qsize() < RECORDS_MAX:
            self._calls.put(deliver)
        else:
            self._dropped += 1

    def flush(self) -> None:
        done = threading.Event()
        if self._is_writing():
            self._calls.put(done.set)
        while self._is_writing() and not done.wait(0.1):
            pass

    def _is_writing(self) -> bool:
        return self._thread.is_alive() and time.monotonic() < self._stall_time

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            self._stall_time = time.monotonic() + STALLED_S
            with contextlib.suppress(Exception):  # a broken filter must not end all logging
                call()
                if dropped := self._dropped:
                    self._dropped -= dropped
                    log.warning("%d log records were dropped while the log was stalled", dropped)
            self._stall_time = math.inf
            del call  # its record can refer to a handler's variables


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_writers.clear)
