"""Caches summaries that scan many jobs, so that more open dashboards do not mean more scans."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass

from google.protobuf.message import Message

from tocsin_node.runtime.slicing import ElapsedClock
from tocsin_node.runtime.tasks import spawn

QUICK_MS = 20  # a scan that took at most this long is run again for every caller
# A scan slower than `QUICK_MS` has its result reused for this many times the scan's duration.
REST_FACTOR = 20
REST_MAX_MS = 60_000
# Once a result is older than its reuse period, a new scan starts in the background. Callers get the
# old result until its age is this many times that period, and wait for the new one after that.
OUTDATED_FACTOR = 2
# How long a caller waits for a scan. It is less than the time after which a client tries another
# node.
WAIT_S = 2.0
RESULTS_MAX = 256


@dataclass
class _Scan:
    result: bytes = b""
    end_ms: int = 0
    duration_ms: int = 0
    is_outdated: bool = False
    task: asyncio.Task[None] | None = None


class Scans:
    def __init__(self, clock: ElapsedClock) -> None:
        self._clock = clock
        self._scans: dict[Hashable, _Scan] = {}  # least recently used first

    async def result(self, key: Hashable, compute: Callable[[], Awaitable[Message]]) -> bytes:
        """Returns the newest serialized result for `key`, calling `compute` if it is too old.

        The result is empty if the first scan for `key` has not finished in time.
        """
        scan = self._scans[key] = self._scans.pop(key, _Scan())
        if len(self._scans) > RESULTS_MAX:
            evicted = self._scans.pop(next(iter(self._scans)))
            if evicted.task is not None:
                evicted.task.cancel()
        age_ms = self._clock.elapsed_ms() - scan.end_ms
        rest_ms = min(REST_MAX_MS, REST_FACTOR * scan.duration_ms)
        waits = scan.duration_ms <= QUICK_MS or age_ms > OUTDATED_FACTOR * rest_ms
        if waits or age_ms > rest_ms:
            task = scan.task = scan.task or spawn(self._run(scan, compute), "computing an overview")
            if waits:
                scan.is_outdated = bool(scan.result)
                await asyncio.wait([task], timeout=WAIT_S)
            if task.done() and not task.cancelled():
                task.result()
        return scan.result

    def is_outdated(self, key: Hashable) -> bool:
        """Whether `result` gave up waiting for a new scan, and returned one of any age."""
        return key in self._scans and self._scans[key].is_outdated

    def forget(self) -> None:
        """Drops the cached results. Running scans still answer the callers that wait for them."""
        self._scans.clear()

    def close(self) -> None:
        for scan in self._scans.values():
            if scan.task is not None:
                scan.task.cancel()

    async def _run(self, scan: _Scan, compute: Callable[[], Awaitable[Message]]) -> None:
        start_ms = self._clock.elapsed_ms()
        try:
            scan.result = (await compute()).SerializeToString()
            scan.end_ms, scan.is_outdated = self._clock.elapsed_ms(), False
            scan.duration_ms = scan.end_ms - start_ms
        finally:
            scan.task = None
