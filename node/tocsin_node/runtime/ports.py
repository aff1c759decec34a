"""Finds free loopback ports for nodes that start later, possibly in other processes.

Binding port 0 is not enough: the kernel may give the same port to any outgoing connection before
the node binds it, or while the node restarts. These ports come from below the ephemeral range.
The process also keeps the UDP port of the same number, so that concurrent callers skip it.
"""

import contextlib
import errno
import os
import secrets
import socket
from collections import deque
from collections.abc import Sequence

PORTS = range(10_000, 30_000)
RESERVED_MAX = 64  # each costs a file descriptor; the oldest is released first
TRIES_MAX = 1_000
EPHEMERAL_FIRST = 32_768

_reserved: deque[int] = deque()


def free_ports(count: int) -> list[int]:
    """Returns distinct TCP ports that are unused on 127.0.0.1."""
    ports = [_reserve() for _ in range(count)]
    _release_oldest()
    return ports


def free_offset(ports: Sequence[int]) -> int:
    """Returns an offset at which all of the ports are unused on 127.0.0.1, for a new shard."""
    for _ in range(TRIES_MAX):
        offset = 1 + secrets.randbelow(EPHEMERAL_FIRST - 1 - min(max(ports), PORTS.stop))
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
            markers = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in ports]
            for marker, port in zip(markers, ports, strict=True):
                marker.bind(("127.0.0.1", port + offset))
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port + offset))
            _reserved.extend(marker.detach() for marker in markers)
            _release_oldest()
            return offset
    raise OSError(errno.EADDRINUSE, "no free port offset")


def _release_oldest() -> None:
    while len(_reserved) > RESERVED_MAX:
        os.close(_reserved.popleft())


def _reserve() -> int:
    for _ in range(TRIES_MAX):
        port = secrets.choice(PORTS)  # independent of any seed that the caller has set
        with socket.socket(type=socket.SOCK_DGRAM) as marker, socket.socket() as probe:
            try:
                marker.bind(("127.0.0.1", port))
                probe.bind(("127.0.0.1", port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                continue
            _reserved.append(marker.detach())
            return port
    raise OSError(errno.EADDRINUSE, f"no free port between {PORTS[0]} and {PORTS[-1]}")
