"""Opens TCP connections to a peer, whose DNS records may be missing, changing or stale."""

import asyncio
import math
import os
import socket
from typing import Any

from tocsin_node.runtime.tasks import spawn
from tocsin_node.runtime.threads import in_own_thread

CONNECT_TIMEOUT_S = 4.0
# If a connection attempt takes this long, the next DNS record is tried in parallel.
NEXT_RECORD_DELAY_S = 0.25
RESOLVE_PERIOD_S = 1.0

_lookups: dict[object, asyncio.Future[list[Any]]] = {}  # those that have not ended


class Unreachable(Exception):
    """No connection could be made. The message gives the reason for each address that was tried."""


class Dialer:
    """Connects to one host and port."""

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port
        self._records: list[Any] = []
        self._resolve_error = ""
        self._resolved_at = -math.inf
        self._attempts = 0

    async def connect(self) -> socket.socket:
        """Returns a non-blocking socket to the first address that accepts. Raises Unreachable."""
        await self._resolve()
        if not self._records:
            raise Unreachable(f"cannot resolve {self._host}: {self._resolve_error}")
        # A stale DNS record may point at another service, so rotate which one is tried first.
        first = self._attempts % len(self._records)
        self._attempts += 1
        return await _race(self._records[first:] + self._records[:first])

    async def _resolve(self) -> None:
        """Looks up the host's DNS records again. If the lookup fails, the old ones stay in use."""
        loop = asyncio.get_running_loop()
        if loop.time() - self._resolved_at < RESOLVE_PERIOD_S:
            return
        try:
            self._records = await asyncio.shield(_lookup(self._host, self._port))
        except OSError as error:
            self._resolve_error = error.strerror or str(error)
        self._resolved_at = loop.time()


def _lookup(host: str, port: int) -> asyncio.Future[list[Any]]:
    """A lookup cannot be interrupted, so callers share one, and a stop does not wait for it."""
    key = asyncio.get_running_loop(), host, port
    if key not in _lookups:
        _lookups[key] = in_own_thread(lambda: socket.getaddrinfo(host, port, 0, socket.SOCK_STREAM))
        _lookups[key].add_done_callback(lambda _: _lookups.pop(key))
    return _lookups[key]


async def _race(records: list[Any]) -> socket.socket:
    pending: set[asyncio.Task[socket.socket | str]] = set()
    reasons: list[str] = []
    try:
        while records or pending:
            if records:
                pending.add(spawn(_connect(records.pop(0)), "connecting to a peer"))
            delay = NEXT_RECORD_DELAY_S if records else None
            done, _ = await asyncio.wait(
                pending, timeout=delay, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                pending.remove(task)
                if not isinstance(result := task.result(), str):
                    return result
                reasons.append(result)
    finally:
        for task in pending:
            if task.cancel() or task.cancelled():
                continue
            if not isinstance(unused := task.result(), str):
                unused.close()
    raise Unreachable("; ".join(sorted(reasons)))


async def _connect(record: Any) -> socket.socket | str:
    """Connects to one DNS record's address. Returns the socket, or the reason for the failure."""
    family, kind, protocol, _, address = record
    try:
        sock = socket.socket(family, kind, protocol)
        try:
            sock.setblocking(False)
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(sock, address)
        except BaseException:
            sock.close()
            raise
    except OSError as error:
        return f"{address[0]}: {os.strerror(error.errno) if error.errno else 'no response'}"
    return sock
