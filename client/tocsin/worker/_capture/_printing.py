"""Copies what a handler writes to `sys.stdout` and `sys.stderr` to its run log, masking secrets.

`install` wraps the `write` method of the two streams and of their binary buffers, instead of
replacing the streams. They keep their type and identity, so output is captured even from code that
saved a reference to one earlier. The wrapper captures nothing outside an attempt, or while a log
handler prints a record that is already in the run log.
"""

import contextlib
import sys
import threading
from collections.abc import Callable
from typing import Any

from tocsin.worker._capture._environment import environment
from tocsin.worker._capture._helper_threads import current_control
from tocsin.worker._capture._secrets import LiveMasker, revealed

Write = Callable[[bytes], object]


class Tee:
    """Masks one stream of an attempt, and sends it to the worker's output and to the run log.

    Text that may be the start of a secret is held back until the next write. If the run log is
    echoed, text that goes there is not also written to the worker's output.
    """

    def __init__(self, write: Write, log: Write | None, echoed: bool = False) -> None:
        self._write: Write = (lambda _: None) if echoed and log is not None else write
        self._log = log
        self._revealed = LiveMasker(revealed)
        self._environment = LiveMasker(environment, urls=True)

    def feed(self, data: bytes) -> None:
        data = self._revealed.feed(data)
        if self._log is not None:
            self._log(self._environment.feed(data))
        self._write(data)

    def finish(self) -> None:
        """Sends what was held back."""
        tail = self._revealed.flush()
        if self._log is not None:
            self._log(self._environment.feed(tail) + self._environment.flush())
        if tail:
            with contextlib.suppress(Exception):  # the stream may be closed
                uncaptured(self._write, tail)


class _Local(threading.local):
    is_passing = False


_local = _Local()


def install() -> None:
    """Wraps `write` on stdout and stderr, unless it is already wrapped or cannot be replaced."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, TypeError, ValueError, OSError):
            if not hasattr(stream.write, "_tocsin_wrapper"):
                _wrap(stream, is_text=True)
            if not hasattr(stream.buffer.write, "_tocsin_wrapper"):
                # Otherwise the stream collects text, and a later flush would pass it to the buffer
                # as the output of whichever attempt flushes.
                stream.reconfigure(write_through=True)  # type: ignore[union-attr]
                _wrap(stream.buffer, is_text=False)


def _wrap(stream: Any, *, is_text: bool) -> None:
    original = stream.write
    kinds = (str,) if is_text else (bytes, bytearray, memoryview)

    def send(data: bytes) -> None:
        original(data.decode(errors="surrogatepass") if is_text else data)

    def write(value: Any, /, *args: Any, **kwargs: Any) -> Any:
        is_plain = isinstance(value, kinds) and not args and not kwargs
        if _local.is_passing or not is_plain or (control := current_control()) is None:
            return original(value, *args, **kwargs)
        data = value.encode(errors="surrogatepass") if is_text else bytes(value)
        # Suspend capturing during the write. A stream forwards its text to its buffer, or to the
        # other stream, which would capture it twice.
        uncaptured(control.print, send, data, is_text)
        return len(value if is_text else data)

    vars(write)["_tocsin_wrapper"] = True
    stream.write = write


def uncaptured(function: Callable[..., object], /, *args: Any) -> None:
    """Calls a function without copying what it prints to the run log."""
    before, _local.is_passing = _local.is_passing, True
    try:
        function(*args)
    finally:
        _local.is_passing = before


def log_text(log: Write, data: bytes) -> None:
    """Logs the output of a text stream, with its lone surrogates escaped."""
    log(data.decode(errors="surrogatepass").encode(errors="backslashreplace"))
