"""Opens TCP connections that another thread can interrupt, even before they are established."""

import contextlib
import os
import selectors
import socket

# Gateways drop a silent connection within minutes, and the system's first probe takes two hours.
# macOS calls the first option TCP_KEEPALIVE.
_KEEPALIVE = {"TCP_KEEPIDLE": 60, "TCP_KEEPALIVE": 60, "TCP_KEEPINTVL": 60}
_CONNECT_S_MAX = 3_600.0  # Selectors reject long timeouts, and the system gives up much sooner.


def start_connecting(new: socket.socket, address: tuple[str, int]) -> None:
    """Returns at once. From then on, `shutdown` interrupts any wait on the socket."""
    new.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    new.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, seconds in _KEEPALIVE.items():
        if hasattr(socket, name):
            new.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), seconds)
    new.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        new.connect(address)


def wait_until_connected(new: socket.socket, timeout_s: float) -> None:
    """Raises OSError if the connection fails or takes too long."""
    with selectors.DefaultSelector() as selector:
        selector.register(new, selectors.EVENT_WRITE)
        if not selector.select(min(timeout_s, _CONNECT_S_MAX)):
            raise TimeoutError("timed out")
    if code := new.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(code, os.strerror(code))
