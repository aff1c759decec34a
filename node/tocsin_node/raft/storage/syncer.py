"""Runs fdatasync in a helper process (`_sync_helper.py`), so that the event loop does not block.

A sync error or the helper's exit is fatal, because the disk's contents are then unknown.

The helper is a process, not a thread, because a thread that returns from a system call would wait
for the GIL whenever the event loop is busy. It runs as a script in a new interpreter, not as a fork
of the node.
"""

import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import Protocol

from tocsin._platform import files
from tocsin_node.raft.errors import JournalFailed

_HELPER = Path(__file__).with_name("_sync_helper.py")
_EXIT_TIMEOUT_S = 10.0


class Syncer(Protocol):
    """Syncs files for the journal, one request at a time."""

    def attach(self, fd: int, folder: Path) -> None:
        """Sets the file that later requests sync. The next request also syncs `folder`."""

    def request(self) -> None:
        """Asks for a sync of all that has been written to the attached file."""

    def take(self) -> bool:
        """Whether the requested sync is complete; never waits. Raises JournalFailed."""

    def wait(self) -> None:
        """Returns once the requested sync is complete. Raises JournalFailed."""

    def fileno(self) -> int:
        """A descriptor that becomes readable when a sync completes; -1 if there is none."""

    def close(self) -> None:
        """Stops the syncer. A sync that is in progress may or may not complete."""


class ProcessSyncer:
    """Syncs through a helper process."""

    def __init__(self) -> None:
        self._link, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-I", "-S", str(_HELPER), files.__file__], stdin=theirs.fileno()
            )
        except OSError as error:
            self._link.close()
            raise JournalFailed(f"the sync helper cannot be started: {error}") from error
        finally:
            theirs.close()

    @property
    def pid(self) -> int:
        return int(self._process.pid)

    def attach(self, fd: int, folder: Path) -> None:
        folder_fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            socket.send_fds(self._link, [b"D"], [fd, folder_fd])
        except OSError as error:
            raise self._ended() from error
        finally:
            os.close(folder_fd)

    def request(self) -> None:
        try:
            self._link.send(b"S")
        except OSError as error:
            raise self._ended() from error

    def take(self) -> bool:
        try:
            answer = self._link.recv(1, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        except OSError as error:
            raise self._ended() from error
        self._check(answer)
        return True

    def wait(self) -> None:
        try:
            answer = self._link.recv(1)
        except OSError as error:
            raise self._ended() from error
        self._check(answer)

    def fileno(self) -> int:
        return self._link.fileno()

    def close(self) -> None:
        self._link.close()
        try:
            self._process.wait(_EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def _check(self, answer: bytes) -> None:
        if not answer:
            raise self._ended()
        if answer[0]:
            raise JournalFailed(f"the journal could not be synced: {os.strerror(answer[0])}")

    def _ended(self) -> JournalFailed:
        return JournalFailed(f"the sync helper (process {self._process.pid}) has ended")
