"""Messages between a worker and its monitor: length-prefixed, marshalled tuples.

To the monitor:
    ("start", Command, deadline, lead), with stdin, both ends of each output pipe, and extra files
    ("lease", deadline, lead)   SIGTERM is due `lead` seconds before the deadline
    ("stop", grace)
To the worker:
    ("failed", reason)          the command did not start
    ("expiring",)               the monitor is stopping the command because of its lease
    ("ended", Report)
"""

import marshal
import signal
import socket
from collections.abc import Sequence
from typing import Any, NamedTuple

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)  # by which a platform stops a worker
_HEADER_BYTES = 4
_FILES_MAX = 8


class Command(NamedTuple):
    """What to run.

    Attributes:
        grace: seconds from SIGTERM to SIGKILL.
        background: "leave", "wait" for or "kill" what remains when the main process exits.
        identity: user ID, group ID and supplementary groups; None keeps the worker's.
        outputs: 1 if stdout and stderr share a pipe, otherwise 2.
        cooperative: the caller asks the main process to stop, so only its descendants get SIGTERM.
    """

    argv: list[str]
    env: dict[str, str]
    cwd: str
    grace: float
    background: str = "leave"
    identity: tuple[int, int, list[int]] | None = None
    outputs: int = 1
    cooperative: bool = False


class Report(NamedTuple):
    """How a command ended.

    Attributes:
        returncode: the exit code, or minus the signal.
        cut_short: background work was stopped after the main process had exited.
        signalled: the monitor got a stop signal, and the command had not succeeded by then.
        stopped: the monitor signalled the command before it had ended.
    """

    returncode: int
    cpu_s: float
    peak_memory_bytes: int
    left_running: tuple[str, ...]
    killed: tuple[str, ...]
    cut_short: bool
    signalled: bool
    stopped: bool


def send(peer: socket.socket, message: tuple[Any, ...], files: Sequence[int] = ()) -> None:
    """Sends a message. A dead peer is ignored here, and reported by `receive`."""
    body = marshal.dumps(message)
    data = len(body).to_bytes(_HEADER_BYTES) + body
    try:
        sent = socket.send_fds(peer, [data], files) if files else 0
        if sent < len(data):
            peer.sendall(data[sent:])
    except ConnectionError:
        pass


def receive(peer: socket.socket) -> tuple[tuple[Any, ...], list[int]]:
    """The next message and its files; ("closed",) once the peer is gone."""
    try:
        header, files, _, _ = socket.recv_fds(peer, _HEADER_BYTES, _FILES_MAX)
        header += _read(peer, _HEADER_BYTES - len(header))
        return marshal.loads(_read(peer, int.from_bytes(header))), files  # noqa: S302 - private socket
    except EOFError, ConnectionError:
        return ("closed",), []


def _read(peer: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        chunk = peer.recv(size - len(data))
        if not chunk:
            raise EOFError
        data += chunk
    return data
