"""Chooses the log entries whose payloads are dropped from memory, and locates them on disk.

A node keeps two snapshots and every log entry since the older one, which can add up to hundreds of
megabytes. Once an entry is applied, only a follower that lags needs its payload.
"""

from collections import deque
from collections.abc import Iterator

import msgspec

# Records below this size always stay in memory, because reading one back from disk would cost more
# than the memory is worth.
RECORD_BYTES_MIN = 1024
# The newest evictable records stay in memory up to this total size, so that a follower that lags
# slightly causes no disk reads.
RESIDENT_BYTES = 1024 * 1024


class Location(msgspec.Struct, frozen=True, gc=False):
    """Where a log entry's record is in the segment files."""

    segment: int
    seed: int  # the seed of the segment's checksums
    offset: int
    size_bytes: int  # including the header


class EvictionQueue:
    """The entries whose payloads may be evicted from memory later, in log order."""

    def __init__(self) -> None:
        self._queue: deque[tuple[int, Location]] = deque()
        self._bytes = 0

    def add(self, index: int, location: Location) -> None:
        """Records that an entry was written, and queues it unless it is below `RECORD_BYTES_MIN`.

        In either case, queued entries at this index or later are dropped, because the log has been
        truncated there.
        """
        while self._queue and self._queue[-1][0] >= index:
            self._bytes -= self._queue.pop()[1].size_bytes
        if location.size_bytes >= RECORD_BYTES_MIN:
            self._queue.append((index, location))
            self._bytes += location.size_bytes

    def take_before(self, index: int) -> Iterator[tuple[int, Location]]:
        """Removes and yields the oldest entries below `index`, for the caller to evict.

        It stops once the queued records total `RESIDENT_BYTES` or less.
        """
        while self._bytes > RESIDENT_BYTES and self._queue[0][0] < index:
            self._bytes -= self._queue[0][1].size_bytes
            yield self._queue.popleft()
