"""Copies what a handler writes to `sys.stdout` and `sys.stderr` to its run log, masking secrets.

`install` wraps the `write` method of the two streams instead of replacing the streams. They keep
their type and identity, so output is captured even from code that saved a reference to one earlier.
The wrapper captures nothing outside an attempt, or while a log handler prints a record that is
already in the run log.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable
from typing import Any

from tocsin.context import Control
from tocsin.worker._helper_threads import current_control
from tocsin.worker._secrets import RevealedMasker

Write = Callable[[str], object]
# An attempt's secret maskers, one for each stream and thread. A masker holds back text that may be
# the start of a secret until the next write.
Maskers = dict[tuple[Write, int], RevealedMasker]


class _Local(threading.local):
    is_passing = False


_local = _Local()


def install() -> None:
    """Wraps `write` on stdout and stderr, unless it is already wrapped or cannot be replaced."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, TypeError):
            if not hasattr(stream.write, "_tocsin_wrapper"):
                _wrap(stream)


def _wrap(stream: Any) -> None:
    original = stream.write

    def write(text: Any, /, *args: Any, **kwargs: Any) -> Any:
        is_plain = isinstance(text, str) and not args and not kwargs
        if _local.is_passing or not is_plain or (control := current_control()) is None:
            return original(text, *args, **kwargs)
        # Suspend capturing during the write. One stream may forward its text to the other, which
        # would capture it twice.
        uncaptured(control.print, original, text)
        return len(text)

    vars(write)["_tocsin_wrapper"] = True
    stream.write = write


def uncaptured(function: Callable[..., object], /, *args: Any) -> None:
    """Calls a function without copying what it prints to the run log."""
    before, _local.is_passing = _local.is_passing, True
    try:
        function(*args)
    finally:
        _local.is_passing = before


def emit(control: Control, write: Write, text: str, maskers: Maskers | None) -> None:
    """Sends text to the run log and the stream. `maskers` is None if there is nothing to mask."""
    if maskers is not None:
        masker = maskers.setdefault((write, threading.get_ident()), RevealedMasker())
        text = masker.feed(text.encode(errors="surrogatepass")).decode(errors="surrogatepass")
    if control.captures_logging:
        control.log(text.encode(errors="backslashreplace"))
    write(text)


def finish(control: Control, maskers: Maskers) -> None:
    """At the end of an attempt, writes out text held back as the possible start of a secret."""
    for (write, _), masker in maskers.copy().items():
        if tail := masker.flush():
            with contextlib.suppress(Exception):  # the stream may be closed
                uncaptured(emit, control, write, tail.decode(errors="surrogatepass"), None)
