"""Holds an attempt's output until it is uploaded: first in memory, then in a temporary file.

A write never waits for the upload. Output that fits in neither is dropped but still counted, so
later output keeps its correct offset and readers of the log see a gap.
"""

import contextlib
import os
import shutil
import tempfile
import threading
from typing import IO

from tocsin._runlog import CHUNK_BYTES, HEAD_BYTES, TAIL_BYTES

BUFFER_BYTES = 256 * 1024  # memory for one attempt's unsent log
MEMORY_BYTES = 32 * 1024 * 1024  # memory for all unsent logs of a worker
FILES_MAX = 64  # temporary files for all unsent logs of a worker
DISK_FREE_MIN = 1024**3


class Budget:
    """Counts the memory and temporary files used by all of a worker's unsent logs."""

    def __init__(self) -> None:
        self.files = threading.Semaphore(FILES_MAX)
        self.memory = 0
        self._lock = threading.RLock()

    def use(self, size: int) -> None:
        with self._lock:
            self.memory += size


class Spool:
    """Holds the part of one attempt's log that has not been uploaded yet.

    Its temporary file has two parts: the log's first `HEAD_BYTES`, and a ring buffer with the
    latest `TAIL_BYTES`.
    """

    def __init__(self, budget: Budget) -> None:
        self.size = 0
        self.sent = 0
        self._budget = budget
        # Reentrant, because the garbage collector may run a finalizer that logs during a write.
        self._lock = threading.RLock()
        self._buffer = bytearray()  # the newest bytes, up to log offset `size`
        self._file: IO[bytes] | None = None
        self._file_start = self._file_end = 0  # the range of log offsets written to the file

    def write(self, data: bytes) -> None:
        with self._lock:
            self._buffer += data
            self.size += len(data)
            self._budget.use(len(data))
            if len(self._buffer) > BUFFER_BYTES or self._budget.memory > MEMORY_BYTES:
                with contextlib.suppress(OSError):
                    self._spill()
                excess = self._budget.memory - MEMORY_BYTES
                self._trim(max(excess, len(self._buffer) - BUFFER_BYTES))

    def is_in_memory(self, size_max: int) -> bool:
        """Whether at most `size_max` bytes are unsent, and `peek` returns all of them at once."""
        return self._file is None and self.size - self.sent <= size_max

    def peek(self) -> tuple[int, bytes]:
        """Returns the log offset and the content of the next chunk to send, without removing it."""
        with self._lock:
            if self._file is None:
                return self.size - len(self._buffer), bytes(self._buffer)
            offset = max(self.sent, self._file_start)
            if offset >= HEAD_BYTES:
                offset = max(offset, self._file_end - TAIL_BYTES)
            position, room = _place(offset)
            size = min(CHUNK_BYTES, room, self._file_end - offset)
            return offset, os.pread(self._file.fileno(), size, position)

    def release(self, offset: int) -> None:
        """Marks the log as sent up to `offset`, and frees the storage that is no longer needed."""
        with self._lock:
            self.sent = max(self.sent, offset)
            self._trim(offset - (self.size - len(self._buffer)))
            if offset >= self._file_end:
                self._close_file()

    def _trim(self, size: int) -> None:
        size = max(0, min(size, len(self._buffer)))
        del self._buffer[:size]
        self._budget.use(-size)

    def _spill(self) -> None:
        start = self.size - len(self._buffer)
        if shutil.disk_usage(tempfile.gettempdir()).free < DISK_FREE_MIN:
            return
        if self._file is None:
            if not self._budget.files.acquire(blocking=False):
                return
            try:
                self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - see release
            except OSError:
                self._budget.files.release()
                raise
            self._file_start = self._file_end = start
        if self._file_end != start:
            # Output was dropped after the end of the file, and the file cannot hold a gap. A new
            # file is started once this one has been sent.
            return
        while self._buffer:
            position, room = _place(self._file_end)
            written = os.pwrite(self._file.fileno(), self._buffer[:room], position)
            self._file_end += written
            self._trim(written)

    def _close_file(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            self._budget.files.release()
            with contextlib.suppress(OSError):
                file.close()


def folder_problem() -> str:
    """Returns why logs cannot be held in the temporary folder, or an empty string."""
    try:
        with tempfile.TemporaryFile():
            is_full = shutil.disk_usage(tempfile.gettempdir()).free < DISK_FREE_MIN
    except OSError:
        return "there is no writable temporary folder"
    return f"{tempfile.gettempdir()} has less than 1 GiB free" if is_full else ""


def _place(offset: int) -> tuple[int, int]:
    """Returns a log offset's position in the file, and the room up to the end of that part.

    The parts are the log's head and the ring buffer that follows it.
    """
    if offset < HEAD_BYTES:
        return offset, HEAD_BYTES - offset
    in_ring = (offset - HEAD_BYTES) % TAIL_BYTES
    return HEAD_BYTES + in_ring, TAIL_BYTES - in_ring
