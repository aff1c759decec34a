"""Progress of a long command, on stderr."""

import time

from tocsin.cli import _output

INTERVAL_S = 2.0


class Progress:
    """Prints a count of jobs every few seconds, so a quick command prints nothing."""

    def __init__(self, verb: str, total: int = 0) -> None:
        self._verb = verb
        self._of = f" of {total:,}" if total else ""
        self._done = 0
        self._printed = time.monotonic()

    def advance(self, count: int = 1) -> None:
        self._done += count
        if time.monotonic() - self._printed >= INTERVAL_S:
            self._printed = time.monotonic()
            _output.note(f"{self._verb} {self._done:,}{self._of} jobs")
