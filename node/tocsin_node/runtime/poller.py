"""Lets a busy event loop keep up with gRPC's completion events.

gRPC's poller thread writes one byte to a socket for each event, and its reader takes one byte per
iteration of the loop. The socket holds a few hundred such writes. Once it is full the thread
blocks, and the frames of all streams together are delivered at one per iteration.
"""

import asyncio
import socket
from collections.abc import Callable
from typing import Any

EVENTS_PER_ITERATION = 256


def serve_poller_eagerly(loop: asyncio.AbstractEventLoop) -> None:
    """Makes a loop call gRPC's reader once for each waiting byte.

    Call it on a loop that Tocsin owns, before gRPC first uses that loop. It has no effect if gRPC
    registers its reader in another way.
    """
    add_reader = loop.add_reader

    def add(source: Any, callback: Callable[..., object], *arguments: object) -> None:
        name = getattr(getattr(callback, "func", None), "__qualname__", "")
        if name.startswith("PollerCompletionQueue.") and isinstance(source, socket.socket):
            add_reader(source, _read_all, source, callback, *arguments)
        else:
            add_reader(source, callback, *arguments)

    setattr(loop, "add_reader", add)  # noqa: B010 - the loop exists, so no subclass can do this


def _read_all(source: socket.socket, read_one: Callable[..., object], *arguments: object) -> None:
    try:
        for _ in source.recv(EVENTS_PER_ITERATION, socket.MSG_PEEK):
            read_one(*arguments)
    except BlockingIOError:
        pass  # All loops of a process share the socket, and another one was faster.
