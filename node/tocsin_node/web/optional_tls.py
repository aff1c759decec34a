"""Serves TLS and plain HTTP on one port.

On loopback, browsers use plain HTTP and so see no certificate warning. Tocsin's own clients use
TLS, because through a tunnel the same address may belong to another program.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable

from tocsin_node.runtime.tasks import spawn

FIRST_BYTE_S = 60.0
ACCEPT_RETRY_S = 0.1
_TLS_HANDSHAKE = b"\x16"


async def accept(
    listener: socket.socket, protocol: Callable[[], asyncio.Protocol], context: ssl.SSLContext
) -> None:
    """Accepts connections until cancelled."""
    listener.setblocking(False)
    starting: set[asyncio.Task[None]] = set()
    try:
        while True:
            await _readable(listener)
            try:
                connection, _ = listener.accept()
            except OSError:  # the client has gone, or file descriptors have run out
                await asyncio.sleep(ACCEPT_RETRY_S)
                continue
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            task = spawn(_start(connection, protocol, context), "accepting a web connection")
            starting.add(task)
            task.add_done_callback(starting.discard)
            task.add_done_callback(lambda _, unused=connection: unused.close())  # type: ignore[misc]
    finally:
        for task in starting:
            task.cancel()


async def _start(
    connection: socket.socket, protocol: Callable[[], asyncio.Protocol], context: ssl.SSLContext
) -> None:
    with contextlib.suppress(OSError):  # includes timeouts and failed handshakes
        connection.setblocking(False)
        async with asyncio.timeout(FIRST_BYTE_S):
            await _readable(connection)
        is_tls = connection.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE
        await asyncio.get_running_loop().connect_accepted_socket(
            protocol, socket.socket(fileno=connection.detach()), ssl=context if is_tls else None
        )


async def _readable(sock: socket.socket) -> None:
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sock, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(sock)
