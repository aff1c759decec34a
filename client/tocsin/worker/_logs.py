"""Collects the output and log records of attempts, and uploads them in the background.

A log begins with an attempt's first byte, and the uploader learns of its end from the lease. An
attempt without output therefore runs none of this code, and no report waits for an upload.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import itertools
import json
import logging
import os
import random
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from tocsin._runlog import APPEND_MANY_PATH, APPEND_PATH, BATCH_CHUNKS_MAX, CHUNK_BYTES, web_access
from tocsin._transport.channel import Router, quiet_poller
from tocsin.errors import ApiError, InvalidArgument, NotAllowed, NotFound, Unavailable
from tocsin.worker._lease import Key, Lease
from tocsin.worker._output import RESULT_BYTES_MAX
from tocsin.worker._spool import Budget, Spool

if TYPE_CHECKING:
    from tocsin._transport.web import WebClient

FIRST_UPLOAD_S = 1.0
UPLOAD_EVERY_S = 0.5  # pause between a running attempt's uploads, unless a whole chunk is waiting
TICK_S = 0.1
RETRY_S = 1.0
GIVE_UP_S = 600.0  # a log that is unsent this long after its attempt ended is dropped
FLUSH_S = 10.0  # how long a stopping worker waits for uploads
DISCOVER_EVERY_S = 30.0
WARN_EVERY_S = 60.0
TIMEOUT_S = 10.0
UPLOADS_MAX = 4  # concurrent uploads
SMALL_BYTES = 16 * 1024  # chunks up to this size share a request
LOGS_MAX = 20_000  # logs kept at once; more than a worker has slots
# The most output, as JSON, that fits in a result beside its other fields.
EXCERPT_BYTES = RESULT_BYTES_MAX - 2048

log = logging.getLogger("tocsin.worker")


@dataclass(slots=True)
class _Log:
    lease: Lease
    spool: Spool
    due: float = field(default_factory=lambda: time.monotonic() + FIRST_UPLOAD_S)
    ended: float | None = None
    # Whether all of this log also went to the output excerpt in the attempt's report. If so, a log
    # that fits in the excerpt needs no upload.
    in_report: bool = True
    rejected: bool = False


@dataclass(slots=True)
class _Chunk:
    """The next part of a log to upload."""

    log: _Log
    offset: int
    data: bytes

    def body(self) -> dict[str, Any]:
        entry, (run, token) = self.log, self.log.lease.key
        return {
            "run": run,
            "fencing_token": token,
            "offset": self.offset,
            "data": base64.b64encode(self.data).decode(),
            "last": entry.ended is not None and self.end == entry.spool.size,
            "failed": entry.lease.failed,
        }

    @property
    def end(self) -> int:
        return self.offset + len(self.data)


class Uploader:
    """The logs of one worker. Its thread starts with the first output."""

    def __init__(
        self, pool: Callable[[], Router], find_urls: Callable[[Router, float], Awaitable[list[str]]]
    ) -> None:
        self._find_urls = find_urls
        self._new_pool = pool
        self._pid = os.getpid()
        self._budget = Budget()
        self._lock = threading.RLock()
        self._logs: dict[Key, _Log] = {}
        self._thread: threading.Thread | None = None
        self._web: WebClient | None = None
        self._urls: list[str] | None = None
        self._discover_at = self._retry_at = self._warn_at = 0.0
        self._closing = self._closed = self._overflowed = False

    def write(self, lease: Lease, data: bytes, *, in_report: bool) -> None:
        """Adds to an attempt's log, from any thread."""
        if not data or os.getpid() != self._pid:  # a forked child has no uploader
            return
        with self._lock:
            if lease.finished or self._closing:
                return
            entry = self._logs.get(lease.key) or self._begin(lease)
            entry.in_report &= in_report
            entry.spool.write(data)

    def has(self, lease: Lease) -> bool:
        return lease.key in self._logs

    async def close(self, within: float = FLUSH_S) -> None:
        """Uploads what is left, until an upload fails or the time is up."""
        self._closing, self._retry_at = True, 0.0
        deadline = time.monotonic() + within
        try:
            while self._thread and self._thread.is_alive() and time.monotonic() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        finally:
            self._closed = True

    def _begin(self, lease: Lease) -> _Log:
        if len(self._logs) >= LOGS_MAX:
            self._overflowed = True  # logging here, under the lock, could deadlock
            ended = [entry for entry in self._logs.values() if entry.lease.finished]
            for entry in ended[: LOGS_MAX // 10]:
                self._drop(entry)
        entry = self._logs[lease.key] = _Log(lease, Spool(self._budget))
        if self._thread is None:
            thread = threading.Thread(
                target=lambda: asyncio.run(self._serve()), name="tocsin-logs", daemon=True
            )
            with contextlib.suppress(RuntimeError):  # out of threads; the next log tries again
                thread.start()
                self._thread = thread
        return entry

    def _drop(self, entry: _Log) -> None:
        with self._lock:
            self._logs.pop(entry.lease.key, None)
            entry.rejected = True
            entry.spool.release(entry.spool.size)

    async def _serve(self) -> None:
        quiet_poller(asyncio.get_running_loop())
        pool = self._new_pool()
        pool.endpoints.logs_leader = False
        try:
            while not self._closed and (self._logs or not self._closing):
                if self._overflowed:
                    self._overflowed = False
                    self._warn("uploads cannot keep up; dropped the oldest logs")
                due = [entry for entry in self._logs.copy().values() if self._is_due(entry)]
                if not due or time.monotonic() < self._retry_at:
                    await asyncio.sleep(TICK_S)
                    continue
                try:
                    await self._upload_all(pool, due)
                    if (
                        all(each.spool.sent == each.spool.size for each in due)
                        and not self._closing
                    ):
                        await asyncio.sleep(TICK_S)  # so that the next logs share a request
                except Exception as error:
                    self._warn(f"upload failed: {error}")
                    self._retry_at = self._discover_at = time.monotonic() + RETRY_S
                    self._closed |= self._closing
        finally:
            for entry in self._logs.copy().values():
                self._drop(entry)
            if self._web is not None:
                self._web.close()
            await pool.close()

    def _is_due(self, entry: _Log) -> bool:
        """Whether to upload a log now. Drops one that needs no upload or has waited too long."""
        now, spool = time.monotonic(), entry.spool
        if not (entry.lease.finished or self._closing):
            enough = CHUNK_BYTES if spool.sent else RESULT_BYTES_MAX
            return spool.size - spool.sent > (0 if now >= entry.due else enough)
        if entry.ended is None:
            with self._lock:  # waits for a write that is under way
                entry.ended = now
        if now - entry.ended > GIVE_UP_S or (entry.in_report and _fits_excerpt(spool)):
            self._drop(entry)
            return False
        return True

    async def _upload_all(self, pool: Router, due: list[_Log]) -> None:
        """Sends one chunk of each log, so that a large log does not hold up the others."""
        if time.monotonic() >= self._discover_at:
            try:
                urls = await self._find_urls(pool, 2.0)
                self._urls = random.sample(urls, len(urls))
            except ApiError:
                if self._urls is None:
                    raise
            self._discover_at = time.monotonic() + DISCOVER_EVERY_S
        sent: set[Key] = set()
        for batch in _batches(due) if self._urls else ():
            if len(batch) > 1 and not self._closed:
                try:
                    sent |= await self._upload_batch(pool, batch)
                except Unavailable:
                    break  # the single uploads below report it
        waiting = (entry for entry in due if entry.lease.key not in sent)

        async def upload() -> None:
            for entry in waiting:
                if not self._closed:
                    await self._upload(pool, entry)

        uploads = (upload() for _ in range(UPLOADS_MAX))
        for error in await asyncio.gather(*uploads, return_exceptions=True):
            if error is not None:
                raise error

    async def _upload_batch(self, pool: Router, batch: list[_Chunk]) -> set[Key]:
        """Returns the attempts whose chunks were stored. The others are sent one by one.

        That also covers a web process of an older release, which takes no batches.
        """
        try:
            stored = await self._post(pool, APPEND_MANY_PATH, {"chunks": [c.body() for c in batch]})
        except (InvalidArgument, NotAllowed, NotFound):
            return set()
        sent = list(itertools.compress(batch, stored))
        for chunk in sent:
            self._release(chunk.log, chunk.end)
        return {chunk.log.lease.key for chunk in sent}

    async def _upload(self, pool: Router, entry: _Log) -> None:
        end = entry.spool.size
        if self._urls and not entry.rejected:
            chunk = _Chunk(entry, *entry.spool.peek())
            end = chunk.end
            try:
                await self._post(pool, APPEND_PATH, chunk.body())
            except ApiError as error:
                is_rotating = isinstance(error, NotAllowed) and error.reason == "UNAUTHENTICATED"
                if isinstance(error, Unavailable) or is_rotating:
                    raise
                self._warn(f"the log of {entry.lease.run} was rejected: {error}")
                entry.rejected = True
        self._release(entry, end)

    def _release(self, entry: _Log, end: int) -> None:
        entry.spool.release(end)
        entry.due = time.monotonic() + UPLOAD_EVERY_S
        if entry.ended is not None and end == entry.spool.size:
            self._drop(entry)

    async def _post(self, pool: Router, path: str, body: dict[str, Any]) -> Any:
        post = self._web_client().post_any
        return await asyncio.to_thread(post, self._urls or (), path, body, **web_access(pool))

    def _web_client(self) -> WebClient:
        from tocsin._transport.web import WebClient  # noqa: PLC0415 - many workers never upload

        self._web = self._web or WebClient(TIMEOUT_S)
        return self._web

    def _warn(self, problem: str) -> None:
        if time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + WARN_EVERY_S
            log.warning("run logs: %s", problem)


def _batches(logs: list[_Log]) -> Iterator[list[_Chunk]]:
    """Groups the small chunks by shard, within the limits of one request."""
    small = [e for e in logs if not e.rejected and e.spool.size - e.spool.sent <= SMALL_BYTES]
    batch: list[_Chunk] = []
    size = 0
    for entry in sorted(small, key=lambda each: each.lease.shard):
        chunk = _Chunk(entry, *entry.spool.peek())
        size += len(chunk.data)
        is_full = len(batch) == BATCH_CHUNKS_MAX or size > CHUNK_BYTES
        if batch and (is_full or entry.lease.shard != batch[0].log.lease.shard):
            yield batch
            batch, size = [], len(chunk.data)
        batch.append(chunk)
    yield batch


def _fits_excerpt(spool: Spool) -> bool:
    """Whether the excerpt in the attempt's report can hold this whole log, unchanged."""
    if spool.sent or spool.size > EXCERPT_BYTES:
        return False
    try:
        text = spool.peek()[1].decode()
    except (UnicodeDecodeError, OSError):
        return False
    size = len(json.dumps(text, ensure_ascii=False).encode())
    return size <= EXCERPT_BYTES and "\ufffd" not in text
