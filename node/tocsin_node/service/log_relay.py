"""Passes the log chunks that a node has accepted to its web process, many workers' in one call."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from tocsin._runlog import CHUNK_BYTES, RELAY_CHUNKS_MAX, RELAY_PATH, relay_token
from tocsin.errors import ApiError
from tocsin_node.core.shares import Holdings
from tocsin_node.runtime.tasks import spawn
from tocsin_node.security.reloading import NodeCertificates

if TYPE_CHECKING:
    from tocsin._transport.web import WebClient

GATHER_S = 0.1  # between calls, unless a full one is waiting
TIMEOUT_S = 5.0
WAITING_BYTES_MAX = 16 * 1024**2
OVERHEAD_BYTES = CHUNK_BYTES // RELAY_CHUNKS_MAX  # counted for each chunk

Row = tuple[str, str, int, bytes, bool, str, bool]  # the fields of `runlogs.store.Append`

log = logging.getLogger(__name__)


class LogRelay:
    """Makes one call at a time, to the web process at `url()`."""

    def __init__(self, url: Callable[[], str]) -> None:
        self.certificates: NodeCertificates | None = None
        self._url = url
        self._waiting: deque[tuple[str, int, list[Row], asyncio.Future[list[bool]]]] = deque()
        self._held = Holdings()
        self._sending: asyncio.Task[None] | None = None
        self._web: WebClient | None = None
        self._is_failing = False

    async def store(self, party: str, rows: list[Row], request_bytes: int) -> list[bool]:
        """Returns which rows got all copies. A party may hold only as much as it leaves free."""
        size = request_bytes + OVERHEAD_BYTES * len(rows)
        if not rows or self._held.total + self._held.get(party, 0) + size > WAITING_BYTES_MAX:
            return []
        stored: asyncio.Future[list[bool]] = asyncio.get_running_loop().create_future()
        self._waiting.append((party, size, rows, stored))
        self._held.add(party, size)
        if self._sending is None or self._sending.done():
            self._sending = spawn(self._send(), "passing on run logs")
        return await stored

    def close(self) -> None:
        if self._sending is not None:
            self._sending.cancel()
        if self._web is not None:
            self._web.close()

    async def _send(self) -> None:
        while self._waiting:
            calls, room = [], CHUNK_BYTES
            while self._waiting and (room := room - self._waiting[0][1]) >= 0:
                party, size, rows, stored = self._waiting.popleft()
                self._held.add(party, -size)
                calls.append((rows, stored))
            batch = [row for rows, _ in calls for row in rows]
            answers = iter(await asyncio.to_thread(self._post, self._url(), batch))
            for rows, stored in calls:
                own = list(itertools.islice(answers, len(rows)))
                if not stored.cancelled():
                    stored.set_result(own)
            if self._held.total < CHUNK_BYTES:
                await asyncio.sleep(GATHER_S)

    def _post(self, url: str, rows: list[Row]) -> Any:
        from tocsin._transport.web import WebClient  # noqa: PLC0415 - would slow a node's start

        web = self._web = self._web or WebClient(TIMEOUT_S)
        pem = self.certificates.current.pem if self.certificates else None
        token, ca = (relay_token(pem.key), pem.ca.decode()) if pem else ("", "")
        try:
            if url and not web.failed_recently(url):
                body = {"chunks": msgspec.to_builtins(rows)}
                stored = web.post(url, RELAY_PATH, body, token=token, ca=ca)
                self._is_failing = False
                return stored
        except ApiError as error:
            if not self._is_failing:
                log.warning("the web process did not take run logs: %s", error)
            self._is_failing = True
        return []
