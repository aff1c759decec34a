"""Collects the output and log records of attempts, and uploads them in the background.

An attempt's log is created when it first writes output, and is complete once its lease is marked
`finished`. An attempt without output therefore runs none of this code, and no report waits for an
upload. The end of a small log normally travels with the report instead (_report_logs.py).
"""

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
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from tocsin._runlog import (
    APPEND_MANY_PATH,
    APPEND_PATH,
    BATCH_CHUNKS_MAX,
    CHUNK_BYTES,
    DELAY_MAX_S,
    web_access,
)
from tocsin.errors import (
    ApiError,
    FailedPrecondition,
    InvalidArgument,
    NotAllowed,
    NotFound,
    Unavailable,
)
from tocsin.v1.log_pb2 import AppendLogsRequest
from tocsin.worker._capture._echo import Echo
from tocsin.worker._capture._log_writer import UPLOAD_THREAD
from tocsin.worker._capture._output import RESULT_BYTES_MAX
from tocsin.worker._capture._spool import Budget, Spool
from tocsin.worker._lease import Key, Lease
from tocsin.worker._pace import Pace, woken
lazy from tocsin._transport.channel import Router, quiet_poller
lazy from tocsin._transport.web import WebClient

FIRST_UPLOAD_S = 1.0
# Seconds between two uploads of a running attempt's log, unless a full chunk is waiting.
UPLOAD_EVERY_S = 0.5
TICK_S = 0.1
RESTING_TICK_S = 30.0  # while there is no log
RETRY_S = 1.0
ARCHIVE_RETRY_S = 5.0
GIVE_UP_S = 600.0  # a log still unsent this many seconds after its attempt ended is dropped
FLUSH_S = 10.0  # how long a stopping worker waits for uploads
DISCOVER_EVERY_S = 30.0
WARN_EVERY_S = 60.0
TIMEOUT_S = 10.0
UPLOADS_MAX = 4  # the most upload requests in progress at once
SMALL_BYTES = 16 * 1024  # chunks up to this size are sent together with those of other logs
SESSION_BYTES = 64 * 1024  # of output in a request that shares a connection with heartbeats
REPORTED_BYTES = 4 * 1024  # the most output that travels with an attempt's report
# Seconds for the leader to store such a log. It may hold it for two, and readers wait for five.
REPORTED_WITHIN_S = 3.0
SESSION_BATCHES_MAX = 4  # in a row; a node relays only ten a second for one worker
# Old logs of ended attempts are dropped when this many are held. It exceeds the most slots that a
# worker can have, so running attempts alone never reach it.
LOGS_MAX = 20_000
# A command's result includes an excerpt of its output. This is the most output, in bytes of JSON,
# that fits beside the result's other fields.
EXCERPT_BYTES = RESULT_BYTES_MAX - 2048

log = logging.getLogger("tocsin.worker")


@dataclass(slots=True)
class HeldLog:
    """An attempt's log, until it is stored."""

    lease: Lease
    spool: Spool
    echo: Echo | None
    delay_s: float  # added to its waits, because it began while many workers were starting runs
    due: float = field(default_factory=lambda: time.monotonic() + FIRST_UPLOAD_S)
    ended: float | None = None
    # Whether everything in this log was also written to the output excerpt in the attempt's report.
    # If so, and the excerpt can hold all of it, the log needs no upload.
    in_report: bool = True
    rejected: bool = False
    # When a node last answered that its archive cannot confirm the attempt yet; 0 if none has.
    deferred_at: float = 0.0
    upload_at: float | None = None  # when to stop waiting for the leader to store its end
    is_stored: bool = False  # by the leader

    def fits_report(self) -> bool:
        """Whether the rest of the log may travel with the report. An excerpt is not sent twice."""
        is_excerpt = self.in_report and not self.spool.sent
        return not is_excerpt and self.spool.is_in_memory(REPORTED_BYTES)

    def await_leader(self) -> None:
        self.upload_after(REPORTED_WITHIN_S)

    def upload_after(self, seconds: float) -> None:
        self.upload_at = time.monotonic() + seconds + self.delay_s


@dataclass(slots=True)
class _Chunk:
    """The next part of a log to upload."""

    log: HeldLog
    offset: int
    data: bytes

    def body(self) -> dict[str, Any]:
        return self.fields() | {"data": base64.b64encode(self.data).decode()}

    def fields(self) -> dict[str, Any]:
        entry, (run, token) = self.log, self.log.lease.key
        return {
            "run": run,
            "fencing_token": token,
            "offset": self.offset,
            "data": self.data,
            "last": entry.ended is not None and self.end == entry.spool.size,
            "failed": entry.lease.failed,
        }

    @property
    def end(self) -> int:
        return self.offset + len(self.data)


class Uploader:
    """Buffers and uploads the logs of a worker's attempts.

    Uploads run on a background thread, which starts when an attempt first writes output.

    Attributes:
        pace: returns the worker's pace. A paced worker keeps no idle connection for its logs.
        append: uploads on a connection of a shard's session, and returns which chunks were stored.
        echoes: whether logs are also copied to the worker's own log.
    """

    def __init__(
        self, pool: Callable[[], Router], find_urls: Callable[[Router, float], Awaitable[list[str]]]
    ) -> None:
        self.pace: Callable[[], Pace | None] = lambda: None
        self.append: Callable[[int, AppendLogsRequest], Awaitable[list[bool]]] | None = None
        self.echoes = False
        self._wake: Callable[[], object] | None = None  # set while the thread rests
        self._find_urls = find_urls
        self._new_pool = pool
        self._pid = os.getpid()
        self._budget = Budget()
        self._lock = threading.RLock()
        self._logs: dict[Key, HeldLog] = {}
        self._thread: threading.Thread | None = None
        self._web: WebClient | None = None
        self._pool: Router | None = None
        self._urls: list[str] | None = None
        self._discover_at = self._retry_at = self._warn_at = self._append_at = 0.0
        self._archive_retry_at = 0.0
        self._postponed_until = 0.0
        self._accepts_reported: dict[int, bool] = {}  # for the latest leader of each shard
        self._gathers = self._closing = self._closed = self._overflowed = False

    def write(
        self, lease: Lease, data: bytes, *, in_report: bool, echo: bytes | None = None
    ) -> None:
        """Appends to an attempt's log. Any thread may call this.

        `in_report` means that the data also goes to the output excerpt in the attempt's report.
        """
        if not data or os.getpid() != self._pid:  # a forked child has no uploader
            return
        with self._lock:
            if lease.finished or self._closing:
                return
            entry = self._logs.get(lease.key) or self._begin(lease)
            entry.in_report &= in_report
            entry.spool.write(data)
            if self._wake is not None and (not self._gathers or self._is_urgent(entry)):
                self._end_rest()
        if entry.echo is not None:
            entry.echo.write(echo or data)

    def has(self, lease: Lease) -> bool:
        return lease.key in self._logs

    def use_reports(self, shard: int, *, is_accepted: bool) -> Mapping[Key, HeldLog]:
        """Notes whether a shard's leader accepts logs in reports. Returns the logs to offer it."""
        self._accepts_reported[shard] = is_accepted
        return self._logs if is_accepted else {}

    def postpone(self, seconds: float) -> None:
        """Delays the first upload of the small logs that begin within this time."""
        self._postponed_until = time.monotonic() + min(seconds, DELAY_MAX_S)

    async def close(self, within: float = FLUSH_S) -> None:
        """Waits for the remaining logs to upload, until one fails or `within` seconds pass."""
        self._closing, self._retry_at = True, 0.0
        self._end_rest()
        deadline = time.monotonic() + within
        try:
            while self._thread and self._thread.is_alive() and time.monotonic() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        finally:
            self._closed = True

    def _begin(self, lease: Lease) -> HeldLog:
        if len(self._logs) >= LOGS_MAX:
            # `_serve` logs the warning later, because logging under the lock could deadlock.
            self._overflowed = True
            ended = [entry for entry in self._logs.values() if entry.lease.finished]
            for entry in ended[: LOGS_MAX // 10]:
                self._drop(entry)
        echo = Echo(lease) if self.echoes else None
        delay_s = max(0.0, self._postponed_until - time.monotonic())
        entry = self._logs[lease.key] = HeldLog(lease, Spool(self._budget), echo, delay_s)
        if self._thread is None:
            thread = threading.Thread(
                target=lambda: asyncio.run(self._serve()), name=UPLOAD_THREAD, daemon=True
            )
            # If no thread can be started, the next new log tries again.
            with contextlib.suppress(RuntimeError):
                thread.start()
                self._thread = thread
        return entry

    def _drop(self, entry: HeldLog) -> None:
        with self._lock:
            self._logs.pop(entry.lease.key, None)
            entry.rejected = True
            entry.spool.release(entry.spool.size)

    def _end_rest(self) -> None:
        with self._lock:
            wake, self._wake = self._wake, None
            if wake is not None:
                wake()

    def _is_urgent(self, entry: HeldLog) -> bool:
        return (
            entry.spool.size - entry.spool.sent > SMALL_BYTES or self._budget.memory > CHUNK_BYTES
        )

    async def _sleep(self, seconds: float, *, gathers: bool) -> None:
        """Ends early when there is a log or, if it `gathers` logs, when there is much output."""
        event, loop = asyncio.Event(), asyncio.get_running_loop()
        with self._lock:
            logs = self._logs.copy().values()
            if self._closing or any(not gathers or self._is_urgent(each) for each in logs):
                return
            self._gathers, self._wake = gathers, lambda: loop.call_soon_threadsafe(event.set)
        await woken(event, seconds)
        with self._lock:
            self._wake = None

    async def _let_others_start(self) -> None:
        """In a large fleet, many runs are due together. Their starts go before small logs."""
        if self._logs and self.pace() is not None:
            await self._sleep(FIRST_UPLOAD_S, gathers=True)

    async def _rest(self) -> None:
        """Sleeps while there is no log, for at most `RESTING_TICK_S`, and briefly if paced."""
        pace, pool = self.pace(), self._pool
        if pool is not None:
            pool.endpoints.follow_members(None if pace is None else pace.membership_index)
        if self._logs:
            await self._let_others_start()
            return
        await self._sleep(RESTING_TICK_S, gathers=False)
        await self._let_others_start()
        if pool is not None and pace is not None and not self._logs:
            await pool.endpoints.close_unused()

    async def _serve(self) -> None:
        quiet_poller(asyncio.get_running_loop())
        try:
            await self._let_others_start()
            while not self._closed and (self._logs or not self._closing):
                if self._overflowed:
                    self._overflowed = False
                    self._warn("uploads cannot keep up; dropped the oldest logs")
                due = [entry for entry in self._logs.copy().values() if self._is_due(entry)]
                if not due or time.monotonic() < self._retry_at:
                    await asyncio.sleep(TICK_S)
                    await self._rest()
                    continue
                try:
                    await self._upload_all(due)
                    if (
                        all(each.spool.sent == each.spool.size for each in due)
                        and not self._closing
                    ):
                        # Pause, so that more logs accumulate and can share the next request.
                        await asyncio.sleep(TICK_S)
                        if len(due) > 1:
                            await self._sleep(UPLOAD_EVERY_S - TICK_S, gathers=True)
                except Exception as error:
                    self._warn(f"upload failed: {error}")
                    self._retry_at = self._discover_at = time.monotonic() + RETRY_S
                    self._closed |= self._closing
        finally:
            for entry in self._logs.copy().values():
                self._drop(entry)
            if self._web is not None:
                self._web.close()
            if self._pool is not None:
                await self._pool.close()

    def _is_due(self, entry: HeldLog) -> bool:
        """Whether to upload a log now. Drops one that needs no upload or has waited too long."""
        now, spool = time.monotonic(), entry.spool
        if not (entry.lease.finished or self._closing):
            if entry.delay_s and now >= entry.due:
                entry.in_report = False  # Without the delay, it would have been stored by now.
            due = entry.due if spool.sent else entry.due + entry.delay_s
            enough = CHUNK_BYTES if spool.sent else RESULT_BYTES_MAX
            return spool.size - spool.sent > (0 if now >= due else enough)
        if entry.ended is None:
            with self._lock:  # taking the lock waits for any `write` in progress
                entry.ended = now
            if entry.echo is not None:
                entry.echo.write(b"", final=True)
        is_kept = entry.is_stored or (entry.in_report and _fits_excerpt(spool))
        if is_kept or now - entry.ended > GIVE_UP_S:
            self._drop(entry)
            return False
        if not self._closing and now < self._upload_time(entry, entry.ended):
            return False
        return not self._waits_for_archive(entry)

    def _upload_time(self, entry: HeldLog, ended: float) -> float:
        """When to upload a complete log, if it has not been stored with its report by then."""
        if entry.upload_at is not None:
            return entry.upload_at
        lease = entry.lease
        will_report = self._accepts_reported.get(lease.shard) and not lease.dropped
        if will_report and entry.fits_report():
            return ended + REPORTED_WITHIN_S + entry.delay_s
        return ended

    def _waits_for_archive(self, entry: HeldLog) -> bool:
        """Deferred logs share one pause, so that their retries leave time for the others."""
        return bool(entry.deferred_at) and time.monotonic() < self._archive_retry_at

    async def _upload_all(self, due: list[HeldLog]) -> None:
        """Sends one chunk of each log, so that a large log does not hold up the others."""
        due = sorted(due, key=lambda entry: entry.deferred_at)
        sent = await self._append_small([entry for entry in due if not entry.deferred_at])
        if not (due := [entry for entry in due if entry.lease.key not in sent]):
            return
        if time.monotonic() >= self._discover_at:
            try:
                urls = await self._find_urls(self._nodes(), 2.0)
                self._urls = random.sample(urls, len(urls))
            except ApiError:
                if self._urls is None:
                    raise
            self._discover_at = time.monotonic() + DISCOVER_EVERY_S
        for batch in _batches(due, CHUNK_BYTES) if self._urls else ():
            if len(batch) > 1 and not self._closed:
                try:
                    sent |= await self._upload_batch(batch)
                except Unavailable, FailedPrecondition:
                    break  # the logs are sent one by one below, which raises if the error persists
        waiting = (entry for entry in due if entry.lease.key not in sent)

        async def upload() -> None:
            for entry in waiting:
                if not self._closed and not self._waits_for_archive(entry):
                    await self._upload(entry)

        uploads = (upload() for _ in range(UPLOADS_MAX))
        for error in await asyncio.gather(*uploads, return_exceptions=True):
            if error is not None:
                raise error

    async def _append_small(self, due: list[HeldLog]) -> set[Key]:
        """Uploads without a new connection. Returns the lease keys of the chunks that were stored.

        Only a log's first and last chunk go this way, so that steady output does not load a node.
        A backlog is left to the web ports too.
        """
        sent: set[Key] = set()
        ends = [entry for entry in due if not entry.spool.sent or entry.ended is not None]
        for batch in itertools.islice(_batches(ends, SESSION_BYTES), SESSION_BATCHES_MAX):
            if not batch or self.append is None or time.monotonic() < self._append_at:
                break
            request = AppendLogsRequest(
                chunks=[AppendLogsRequest.Chunk(**c.fields()) for c in batch]
            )
            stored = await self.append(batch[0].log.lease.shard, request)
            sent |= self._release_stored(batch, stored)
            if not any(stored):
                self._append_at = time.monotonic() + DISCOVER_EVERY_S
        return sent

    async def _upload_batch(self, batch: list[_Chunk]) -> set[Key]:
        """Uploads several chunks in one request. Returns the lease keys of those that were stored.

        The caller sends the remaining chunks one by one. That includes all chunks of a rejected
        batch, because the fault may be in only one of them.
        """
        try:
            stored = await self._post(APPEND_MANY_PATH, {"chunks": [c.body() for c in batch]})
        except InvalidArgument, NotAllowed, NotFound:
            return set()
        return self._release_stored(batch, stored)

    def _release_stored(self, batch: list[_Chunk], stored: list[bool]) -> set[Key]:
        sent = list(itertools.compress(batch, stored))
        for chunk in sent:
            self._release(chunk.log, chunk.end)
        return {chunk.log.lease.key for chunk in sent}

    async def _upload(self, entry: HeldLog) -> None:
        end = entry.spool.size
        if self._urls and not entry.rejected:
            chunk = _Chunk(entry, *entry.spool.peek())
            end = chunk.end
            try:
                await self._post(APPEND_PATH, chunk.body())
            except FailedPrecondition as error:
                self._warn(f"the log of {entry.lease.run} is delayed: {error}")
                entry.deferred_at = time.monotonic()
                self._archive_retry_at = entry.deferred_at + ARCHIVE_RETRY_S
                return
            except ApiError as error:
                is_rotating = isinstance(error, NotAllowed) and error.reason == "UNAUTHENTICATED"
                if isinstance(error, Unavailable) or is_rotating:
                    raise
                self._warn(f"the log of {entry.lease.run} was rejected: {error}")
                entry.rejected = True
        self._release(entry, end)

    def _release(self, entry: HeldLog, end: int) -> None:
        entry.spool.release(end)
        entry.deferred_at = 0.0
        entry.due = time.monotonic() + UPLOAD_EVERY_S
        if entry.ended is not None and end == entry.spool.size:
            self._drop(entry)

    async def _post(self, path: str, body: dict[str, Any]) -> Any:
        post = self._web_client().post_any
        return await asyncio.to_thread(
            post, self._urls or (), path, body, **web_access(self._nodes())
        )

    def _nodes(self) -> Router:
        """Made on first use, because small logs need only the session's connections."""
        if self._pool is None:
            self._pool = self._new_pool()
            self._pool.endpoints.logs_leader = False
        return self._pool

    def _web_client(self) -> WebClient:
        self._web = self._web or WebClient(TIMEOUT_S)
        return self._web

    def _warn(self, problem: str) -> None:
        if time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + WARN_EVERY_S
            log.warning("run logs: %s", problem)


def _batches(logs: list[HeldLog], size_max: int) -> Iterator[list[_Chunk]]:
    """Yields the small chunks of these logs in batches that each fit one request to one shard."""
    batch: list[_Chunk] = []
    size = 0
    for entry in sorted(logs, key=lambda each: each.lease.shard):
        if entry.rejected or entry.spool.size - entry.spool.sent > SMALL_BYTES:
            continue
        chunk = _Chunk(entry, *entry.spool.peek())
        size += len(chunk.data)
        is_full = len(batch) == BATCH_CHUNKS_MAX or size > size_max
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
    except UnicodeDecodeError, OSError:
        return False
    size = len(json.dumps(text, ensure_ascii=False).encode())
    return size <= EXCERPT_BYTES and "\ufffd" not in text
