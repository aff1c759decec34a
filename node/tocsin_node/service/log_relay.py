"""Passes the log chunks that a node has accepted to its web process, many workers' in one call."""

import asyncio
import itertools
import logging
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from tocsin._runlog import CHUNK_BYTES, RELAY_CHUNKS_MAX, RELAY_PATH, relay_token
from tocsin.errors import ApiError
from tocsin_node.core.shares import Holdings
from tocsin_node.runtime.slicing import ElapsedClock
from tocsin_node.runtime.tasks import spawn
from tocsin_node.security.reloading import NodeCertificates
lazy from tocsin._transport.web import WebClient

GATHER_S = 0.1  # between calls, unless a full one is waiting
REPORTED_GATHER_MS = 400  # the same, while only the logs of reports are waiting
CROWDED_MS = 2_000  # the longest that those wait for a crowd of runs to start
TIMEOUT_S = 5.0
WAITING_BYTES_MAX = 16 * 1024**2
OVERHEAD_BYTES = CHUNK_BYTES // RELAY_CHUNKS_MAX  # counted for each chunk

Row = tuple[str, str, int, bytes, bool, str, bool]  # the fields of `runlogs.store.Append`

log = logging.getLogger(__name__)


class _Waiting(NamedTuple):
    party: str
    size: int
    rows: list[Row]
    answer: Callable[[list[bool]], None]
    since_ms: int


class LogRelay:
    """Makes one call at a time, to the web process at `url()`.

    Args:
        is_crowded: whether many workers are waiting for this node to start their runs.
    """

    def __init__(
        self, clock: ElapsedClock, url: Callable[[], str], is_crowded: Callable[[], bool]
    ) -> None:
        self.certificates: NodeCertificates | None = None
        self._clock = clock
        self._url = url
        self._is_crowded = is_crowded
        self._waiting: deque[_Waiting] = deque()
        self._upload_count = 0  # calls of `store` in progress
        self._gather_until_ms = 0
        self._held = Holdings()
        self._sending: asyncio.Task[None] | None = None
        self._web: WebClient | None = None
        self._is_failing = False

    async def store(self, party: str, rows: list[Row], request_bytes: int) -> list[bool]:
        """Returns which rows got all copies."""
        stored: asyncio.Future[list[bool]] = asyncio.get_running_loop().create_future()
        self.offer(party, rows, request_bytes, stored.set_result)
        self._upload_count += 1
        try:
            return await asyncio.shield(stored)
        finally:
            self._upload_count -= 1

    def offer(
        self, party: str, rows: list[Row], request_bytes: int, answer: Callable[[list[bool]], None]
    ) -> None:
        """As `store`, for rows that can wait. A party may hold only as much as it leaves free."""
        size = request_bytes + OVERHEAD_BYTES * len(rows)
        if not rows or self._held.total + self._held.get(party, 0) + size > WAITING_BYTES_MAX:
            answer([])
            return
        self._waiting.append(_Waiting(party, size, rows, answer, self._clock.elapsed_ms()))
        self._held.add(party, size)
        if self._sending is None or self._sending.done():
            self._sending = spawn(self._send(), "passing on run logs")

    def close(self) -> None:
        if self._sending is not None:
            self._sending.cancel()
        if self._web is not None:
            self._web.close()

    async def _send(self) -> None:
        while self._waiting:
            now_ms = self._clock.elapsed_ms()
            if self._may_wait(now_ms):
                await asyncio.sleep(GATHER_S)
                continue
            self._gather_until_ms = now_ms + REPORTED_GATHER_MS
            batch = self._take_batch()
            answers = iter(await self._call([row for each in batch for row in each.rows]))
            for each in batch:
                each.answer(list(itertools.islice(answers, len(each.rows))))
            if self._held.total < CHUNK_BYTES:
                await asyncio.sleep(GATHER_S)

    def _may_wait(self, now_ms: int) -> bool:
        if self._upload_count or self._held.total > WAITING_BYTES_MAX // 4:
            return False
        if self._is_crowded() and now_ms < self._waiting[0].since_ms + CROWDED_MS:
            return True
        return self._held.total < CHUNK_BYTES and now_ms < self._gather_until_ms

    def _take_batch(self) -> list[_Waiting]:
        batch = []
        room = CHUNK_BYTES
        while self._waiting and self._waiting[0].size <= room:
            first = self._waiting.popleft()
            self._held.add(first.party, -first.size)
            room -= first.size
            batch.append(first)
        return batch

    async def _call(self, rows: list[Row]) -> Any:
        return await asyncio.to_thread(self._post, self._url(), rows)

    def _post(self, url: str, rows: list[Row]) -> Any:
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
