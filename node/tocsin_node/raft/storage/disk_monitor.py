"""Watches free disk space, retries journal writes on a full disk, and preallocates segments."""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from tocsin_node.raft.errors import DiskFull
from tocsin_node.raft.storage.journal import Journal
from tocsin_node.raft.storage.reserve import DiskReserve

# While the disk is full, a journal write is retried every BLOCKED_RETRY_S, and a leader steps down
# after BLOCKED_LEADER_S.
BLOCKED_RETRY_S = 0.2
BLOCKED_LEADER_S = 0.5

logger = logging.getLogger(__name__)


class DiskMonitor:
    """Flushes the journal and monitors the free space of one member's disk.

    Args:
        kick: wakes the engine, which then calls `flush` again.
        on_stuck: called repeatedly once the disk has been full for `BLOCKED_LEADER_S`.
    """

    def __init__(
        self,
        node_id: str,
        *,
        reserve: DiskReserve,
        journal: Journal,
        kick: Callable[[], None],
        on_stuck: Callable[[], None],
    ) -> None:
        self._id = node_id
        self._reserve = reserve
        self._journal = journal
        self._kick = kick
        self._on_stuck = on_stuck
        self._loop = asyncio.get_running_loop()  # cached, because each lookup costs a system call
        self._blocked_since: float | None = None
        self._flush_tried = 0.0
        self._file_thread = ThreadPoolExecutor(1, thread_name_prefix=f"segment-{node_id}")
        self._syncing_watermark: asyncio.Future[None] | None = None
        self.making_spare = False

    @property
    def low(self) -> bool:
        """Whether the disk is full, or so low on space that user writes are refused."""
        return self._journal.blocked or self._reserve.low

    def check_space(self, *, reserved: bool) -> None:
        """Raises DiskFull if the disk is full, or if it is low and the write is not `reserved`."""
        if self._journal.blocked:
            raise DiskFull(f"the disk of node {self._id} is full; {self._reserve.describe()}")
        if self._reserve.low and not reserved:
            raise DiskFull(f"node {self._id} is low on disk space; {self._reserve.describe()}")

    def check(self) -> None:
        """Does the periodic disk work.

        It syncs the file that records how far the journal is durable (the watermark), checks free
        space, and preallocates the next journal segment if that is due.
        """
        syncing = self._syncing_watermark
        if self._journal.watermark.dirty and (syncing is None or syncing.done()):
            self._syncing_watermark = self._loop.run_in_executor(
                self._file_thread, self._sync_watermark
            )
        if self._journal.blocked:
            # A journal write has failed for lack of space, so allocate neither the reserve file nor
            # the next segment, even if the file system reports free space.
            return
        try:
            self._reserve.check()
        except OSError as error:
            logger.error("%s: cannot allocate raft.disk_reserve: %s", self._id, error)
        self._make_spare()

    def flush(self) -> None:
        """Writes and syncs buffered journal records, if there is room. Raises JournalFailed."""
        journal = self._journal
        if not journal.gathered and self._blocked_since is None:
            return
        now = self._loop.time()
        if journal.blocked and now - self._flush_tried < BLOCKED_RETRY_S:
            return
        self._flush_tried = now
        journal.flush()
        if journal.blocked:
            self._on_blocked(now)
            return
        self._make_spare()
        if self._blocked_since is not None:
            self._blocked_since = None
            logger.warning("%s: disk space is available; journal writes resume", self._id)

    def close(self) -> None:
        self._file_thread.shutdown()
        self._sync_watermark()

    def _sync_watermark(self) -> None:
        try:
            self._journal.watermark.sync()
        except OSError as error:
            logger.error("%s: cannot sync the journal's watermark: %s", self._id, error)

    def _on_blocked(self, now: float) -> None:
        if self._blocked_since is not None:
            if now - self._blocked_since >= BLOCKED_LEADER_S:
                self._on_stuck()
            return
        self._blocked_since = now
        try:
            self._reserve.release()
        except OSError as error:
            logger.error("%s: cannot release raft.disk_reserve: %s", self._id, error)
        # Retry the write at once, because deleting the reserve file may have made room.
        self._flush_tried = 0.0
        self._kick()

    def _make_spare(self) -> None:
        """Preallocates the next journal segment in the background."""
        if self.making_spare or not self._journal.wants_spare or self.low:
            return
        self.making_spare = True
        made = self._loop.run_in_executor(self._file_thread, self._journal.make_spare)
        made.add_done_callback(self._spare_made)

    def _spare_made(self, made: asyncio.Future[int]) -> None:
        self.making_spare = False
        if made.cancelled():
            return
        error = made.exception()
        if error is None:
            self._journal.give_spare(made.result())
        else:  # A failure is harmless, because the journal creates the segment when it needs it.
            logger.warning("%s: cannot preallocate the next journal segment: %s", self._id, error)
