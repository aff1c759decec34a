"""Copies an attempt's run log, which is already masked, to the worker's own log."""

import logging
import re
import threading

from tocsin._display import render
from tocsin._runlog import HEAD_BYTES
from tocsin.worker._lease import Lease

# A line, or 8 KiB of a longer one, up to the end of a character.
_LINE = re.compile(rb"[^\n]{1,8192}[\x80-\xbf]{0,3}\n?|\n")
LINES_MAX = 100_000  # for one attempt, as each line costs far more than its bytes

log = logging.getLogger("tocsin.output")
# The root logger's level does not apply, since the user asked for the output.
log.setLevel(log.level or logging.INFO)


class Echo:
    """Logs each line of one attempt as a record, with its control characters escaped."""

    def __init__(self, lease: Lease) -> None:
        self._fields = {"run": lease.run, "attempt": lease.attempt}
        self._lock = threading.RLock()  # a finalizer may print during a write
        self._rest = b""
        self._size = self._count = 0

    def write(self, data: bytes, *, final: bool = False) -> None:
        """Logs the complete lines so far. With `final`, it also logs an unfinished one."""
        with self._lock:
            if self._size > HEAD_BYTES or self._count > LINES_MAX:
                return
            data, self._size = data[: HEAD_BYTES - self._size], self._size + len(data)
            pieces = _LINE.findall(self._rest + data)
            is_open = pieces and not final and not pieces[-1].endswith(b"\n")
            self._rest = pieces.pop() if is_open else b""
            lines = pieces[: LINES_MAX - self._count]
            self._count += len(pieces)
            if self._size > HEAD_BYTES or self._count > LINES_MAX:
                lines.append(b"[... later output is only in the run log ...]")
        for line in lines:  # outside the lock, which a log handler's thread may be waiting for
            text = render(line.decode(errors="replace")).rstrip("\n")
            extra = {"tocsin_fields": self._fields}
            log.info("%s: attempt %d | %s", *self._fields.values(), text, extra=extra)
