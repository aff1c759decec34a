"""The Raft log on disk: entries, term and vote, in append-only segments.

This module is the writer. The format is in records.py, and reading it at startup in recovery.py.
Records are buffered in memory and written as a group, with one write and one fdatasync.

Space is allocated before each write, so a full disk never leaves a group half written. The buffered
records then wait and nothing is acknowledged (`blocked`). The end of each segment is reserved so
that a vote can still be written. Another thread can preallocate the next segment (`make_spare`).

The log begins after its base: the index and term of the last compacted entry, or the start of a new
log. The base is the first item in the list of entries, and has no payload.
"""

import errno
import logging
import secrets
from pathlib import Path
from typing import SupportsIndex, overload

from tocsin_node.raft.errors import EntryUnreadable, JournalFailed, JournalFull
from tocsin_node.raft.storage import records as fmt
from tocsin_node.raft.storage.disk import DISK, Disk
from tocsin_node.raft.storage.eviction import EvictionQueue, Location
from tocsin_node.raft.storage.records import Base
from tocsin_node.raft.storage.recovery import Recovery
from tocsin_node.raft.storage.syncer import Syncer
from tocsin_node.raft.storage.watermark import Watermark, WatermarkFile

SEGMENT_BYTES = 16 * 1024 * 1024

# A slice `journal[a:b]` is cut off at about this many entries or bytes. That keeps each message to
# a follower small, and each round of applying entries short.
SLICE_ENTRIES_MAX = 1024
SLICE_BYTES_MAX = 64 * 1024

# This many bytes are reserved at the end of each segment, so that terms and votes can still be
# written when the disk is full.
TERM_ROOM_BYTES = 4096
SPARE_NAME = "spare.tmp"

# The default first index of a log. PySyncObj expects its first entry at 1.
FIRST_INDEX = 1

logger = logging.getLogger(__name__)

LogEntry = tuple[bytes, int, int]  # (payload, index, term), as PySyncObj stores an entry


class Journal:
    """The log in memory and on disk, with the method names that PySyncObj calls.

    Changes take effect in memory at once. `flush` starts a background sync and `complete` handles
    its result; `sync` blocks until done. An entry may be acknowledged once `durable_index` has
    reached it. `setCurrentTerm` syncs before it returns. The class is not thread-safe.
    """

    def __init__(
        self, folder: Path, *, segment_bytes: int, disk: Disk, syncer: Syncer | None
    ) -> None:
        self._folder = folder
        self._segment_bytes = segment_bytes
        self._disk = disk
        self._syncer = syncer
        self.watermark = WatermarkFile(folder, disk)
        self._syncing_watermark = False
        # An entry's payload is replaced by its location on disk when it is evicted from memory.
        self._entries: list[tuple[bytes | Location, int, int]] = []
        self._evictable = EvictionQueue()
        self._unreadable_index = 0
        self._term = 0
        self._vote: str | None = None
        self._snapshot_index = FIRST_INDEX

        self._unsynced: list[tuple[int, int, int, bytes]] = []
        self._seq = 0
        self._durable_seq = 0
        self._durable_index = 0
        # What the sync in progress will make durable: the `_seq` number of the last change, and the
        # last log index. None if no sync is in progress.
        self._in_flight: tuple[int, int] | None = None
        self._failed = False
        self._blocked = False

        self._segments: list[fmt.Segment] = []
        self._fd = -1
        self._seed = 0
        self._size = 0
        self._allocated = 0
        self._term_room = TERM_ROOM_BYTES if segment_bytes >= 16 * TERM_ROOM_BYTES else 0
        self._spare = -1
        self._head_bytes = 0
        self._name_durable = True
        # The last entry written to the file, whether or not it is synced.
        self._written = Base(FIRST_INDEX, 0)

    @classmethod
    def open(
        cls,
        folder: Path,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        disk: Disk = DISK,
        syncer: Syncer | None = None,
        snapshot: Base | None = None,
        first_index: int = FIRST_INDEX,
    ) -> Journal:
        """Reads all segments, discards an incomplete last write, and syncs what was read.

        Args:
            syncer: syncs in the background; without one, `flush` blocks. The caller closes it.
            snapshot: the index and term of the newest snapshot. If the log ends before it, or has
                another term at its index, the log is discarded and restarts at the snapshot.
            first_index: where the log of a new folder starts.

        Raises:
            JournalDamaged: a synced record is corrupt, a segment is missing, or entries are missing
                between the snapshot and the oldest segment.
            JournalFailed: the folder cannot be read or written.
        """
        journal = cls(folder, segment_bytes=segment_bytes, disk=disk, syncer=syncer)
        try:
            disk.make_folder(folder)
            journal._load(snapshot, first_index)
        except OSError as error:
            journal.close()
            raise JournalFailed(f"journal {folder}: {error}") from error
        except BaseException:
            journal.close()
            raise
        return journal

    # The engine's interface.

    @property
    def dirty(self) -> bool:
        """Whether some change is not known to be durable."""
        return self._durable_seq < self._seq

    @property
    def blocked(self) -> bool:
        """Whether buffered records are waiting for disk space."""
        return self._blocked and bool(self._unsynced)

    @property
    def gathered(self) -> bool:
        """Whether there are changes that have not been written yet."""
        return bool(self._unsynced)

    @property
    def wants_spare(self) -> bool:
        """Whether it is time to preallocate the next segment."""
        return not self._failed and self._spare < 0 and self._size > self._segment_bytes // 2

    @property
    def durable_index(self) -> int:
        """The highest index up to which the current log is durable."""
        return self._durable_index

    @property
    def first_index(self) -> int:
        """The index of the last compacted entry, or of a new log's initial placeholder.

        Only the entries after this index are stored.
        """
        return self._entries[0][1]

    @property
    def readable_after(self) -> int:
        """The index after which all entries can be read.

        It is `first_index`, or the highest index that could not be read from disk if that is later.
        """
        return max(self.first_index, self._unreadable_index)

    @property
    def last_index(self) -> int:
        return self._entries[-1][1] if self._entries else 0

    def term_at(self, index: int) -> int | None:
        """Returns the term at a log index from `first_index` to `last_index`; otherwise None."""
        if not self._entries:
            return None
        position = index - self._entries[0][1]
        if 0 <= position < len(self._entries):
            return self._entries[position][2]
        return None

    def flush(self) -> None:
        """Writes the buffered records and starts a sync, unless a sync is in progress.

        If the disk is full, it writes nothing and the journal becomes `blocked`.

        Raises:
            JournalFailed: the write failed. The journal is then unusable, because the file's
                contents are unknown.
        """
        if self._syncer is None:
            self.sync()
        elif self._unsynced and self._in_flight is None:
            try:
                self._write_group()
            except JournalFull:
                return
            self._in_flight = (self._seq, self.last_index)
            self._syncer.request()

    def complete(self) -> bool:
        """Returns whether the sync in progress has finished, and if so advances `durable_index`.

        Raises:
            JournalFailed: the sync failed or the process that runs syncs exited. The journal is
                then unusable.
        """
        if self._syncer is None:
            return False
        try:
            done = self._syncer.take()
        except JournalFailed:
            self._failed = True
            raise
        return done and self._finish_in_flight(self._syncer)

    def sync(self) -> None:
        """Makes every change so far durable before it returns.

        Raises:
            JournalFull: the disk is full. The changes stay buffered, and the journal is usable.
            JournalFailed: the write or sync failed. The journal is then unusable, because the
                file's contents are unknown.
        """
        if self._failed:
            raise JournalFailed("the journal is unusable after an earlier failure")
        while self._in_flight is not None and self._syncer is not None:
            try:
                self._syncer.wait()
            except JournalFailed:
                self._failed = True
                raise
            self._finish_in_flight(self._syncer)
        if not self._unsynced:
            return
        self._write_group()
        try:
            self._sync_file()
        except OSError as error:
            raise self._fail(error) from error
        self._durable_seq = self._seq
        self._durable_index = self.last_index

    def make_spare(self) -> int:
        """Preallocates the next segment's file. Any thread may call it, one at a time.

        Returns:
            A file descriptor to pass to `give_spare`.

        Raises:
            OSError: for example, the disk is full.
        """
        return self._new_file(self._folder / SPARE_NAME)

    def give_spare(self, fd: int) -> None:
        """Takes ownership of the file from `make_spare`, to use as the next segment."""
        if self._failed or self._spare >= 0:
            self._disk.close(fd)
        else:
            self._spare = fd

    def evict(self, applied_index: int) -> None:
        """Frees the payloads of older entries that are applied and durable.

        Reading such an entry goes to the disk, and may raise EntryUnreadable.
        """
        for index, location in self._evictable.take_before(min(applied_index, self._durable_index)):
            if (position := index - self.first_index) > 0:
                self._entries[position] = location, index, self._entries[position][2]

    def retry_reads(self) -> None:
        """Allows entries that failed to read to be tried again, as the cause may have passed."""
        self._unreadable_index = 0

    def compact(self, index: int) -> list[Path]:
        """Drops the entries up to `index`, which becomes `first_index` and keeps only its term.

        Args:
            index: a log index that this node has applied and that a durable snapshot covers.

        Returns:
            The obsolete segments, oldest first. The caller may delete them later, in that order.
        """
        position = index - self.first_index
        if position > 0:
            _, at, term = self._entries[position]
            self._entries[: position + 1] = [(fmt.PLACEHOLDER, at, term)]
        useless = []
        while len(self._segments) > 1 and self._segments[1].last_index_before <= index:
            useless.append(self._folder / fmt.segment_name(self._segments.pop(0).number))
        return useless

    def replace(self, base: Base) -> list[Path]:
        """Discards the whole log, and restarts it at `base`, a durable snapshot's last entry.

        Returns:
            The obsolete segments, as for `compact`.

        Raises:
            JournalFailed: the disk is full, or a write or sync failed.
        """
        self.sync()
        self._entries[:] = [(fmt.PLACEHOLDER, *base)]
        self._snapshot_index = base.at
        try:
            self._start_segment(replaced=True)
            self._sync_file()
        except OSError as error:
            raise self._fail(error) from error
        self._durable_index = base.at
        useless = self._segments[:-1]
        del self._segments[:-1]
        return [self._folder / fmt.segment_name(segment.number) for segment in useless]

    def close(self) -> None:
        """Closes the file. Changes that were not synced may be lost."""
        for fd in (self._fd, self._spare):
            if fd >= 0:
                self._disk.close(fd)
        self._fd = self._spare = -1
        self.watermark.close()
        self._failed = True

    # The methods that PySyncObj calls.

    def add(self, command: bytes, idx: int, term: int) -> None:
        if idx != self._entries[-1][1] + 1:
            raise AssertionError(f"entry {idx} does not follow {self._entries[-1][1]}")
        self._entries.append((command, idx, term))
        self._change(fmt.TYPE_ENTRY, idx, term, command)

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803
        """Removes the entries from list position `entryFrom` (not a log index) to the end."""
        if entryFrom >= len(self._entries):
            return
        if entryFrom < 1:
            raise AssertionError("the base of the log cannot be removed")
        index = self._entries[entryFrom][1]
        del self._entries[entryFrom:]
        self._change(fmt.TYPE_TRUNCATE, index, 0, b"")
        # The sync in progress must not mark replacement entries at these indexes as durable.
        self._durable_index = min(self._durable_index, index - 1)
        if self._in_flight is not None:
            self._in_flight = (self._in_flight[0], min(self._in_flight[1], index - 1))

    @overload
    def __getitem__(self, item: SupportsIndex) -> LogEntry: ...
    @overload
    def __getitem__(self, item: slice) -> list[LogEntry]: ...
    def __getitem__(self, item: SupportsIndex | slice) -> LogEntry | list[LogEntry]:
        if not isinstance(item, slice):
            return self._entry(item)
        start, stop, _ = item.indices(len(self._entries))
        entries: list[LogEntry] = []
        size = 0
        for position in range(start, min(stop, start + SLICE_ENTRIES_MAX)):
            # Apply the size limit only after two entries. PySyncObj takes a slice to test whether a
            # second entry exists, and must get it even if the first is large.
            if len(entries) >= 2 and size >= SLICE_BYTES_MAX:
                break
            entries.append(self._entry(position))
            size += len(entries[-1][0])
        return entries

    def __len__(self) -> int:
        return len(self._entries)

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        self._term = term
        self._vote = votedForNodeId
        self._change(fmt.TYPE_TERM, 0, term, (votedForNodeId or "").encode())
        try:
            self.sync()
        except JournalFull:
            self._write_term_alone()
        if votedForNodeId is not None:
            try:
                self.watermark.sync()
            except OSError as error:
                raise self._fail(error) from error

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        return self._vote

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        """Does nothing: after a restart, a node learns the commit index from the leader."""

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        """Returns the snapshot's index, the commit index that PySyncObj starts from."""
        return self._snapshot_index

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """Required by PySyncObj; this journal has no periodic work."""

    def _destroy(self) -> None:
        self.close()

    # Writing.

    def _change(self, type_: int, index: int, term: int, payload: bytes) -> None:
        self._unsynced.append((type_, index, term, payload))
        self._seq += 1

    def _write_group(self) -> None:
        """Writes the buffered records. Everything written earlier must already be durable."""
        if self._failed or self._fd < 0:
            raise JournalFailed("the journal is closed, or unusable after an earlier failure")
        data = self._encode(self._unsynced)
        try:
            end = self._size + len(data) + self._term_room
            if end > self._segment_bytes and self._size > self._head_bytes:
                self._start_segment(replaced=False)
                data = self._encode(self._unsynced)
            self._allocate(self._size + len(data) + self._term_room)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                if not self._blocked:
                    logger.error(
                        "journal %s: the disk is full; writes wait for free space", self._folder
                    )
                self._blocked = True
                raise JournalFull(f"journal {self._folder}: {error.strerror}") from error
            raise self._fail(error) from error
        try:
            self._write(data)
        except OSError as error:
            # The space was allocated, so this is a real I/O error and the contents are unknown.
            raise self._fail(error) from error
        self._blocked = False
        offset = self._size - len(data)
        for type_, index, _, payload in self._unsynced:
            size = fmt.HEADER.size + len(payload)
            if type_ == fmt.TYPE_ENTRY:
                location = Location(self._segments[-1].number, self._seed, offset, size)
                self._evictable.add(index, location)
            offset += size
        self._unsynced.clear()
        self._written = Base(self.last_index, self._entries[-1][2])

    def _write_term_alone(self) -> None:
        """On a full disk, writes only the newest buffered record, which holds the term and vote."""
        term = self._unsynced.pop()
        data = self._encode([term])
        try:
            if self._size + len(data) > self._allocated:
                raise OSError(errno.ENOSPC, "no space left to record a vote")
            self._write(data)
            self._sync_file()
        except OSError as error:
            raise self._fail(error) from error
        if not self._unsynced:
            self._durable_seq = self._seq

    def _allocate(self, size_bytes: int) -> None:
        if size_bytes > self._allocated:
            self._disk.allocate(self._fd, size_bytes)
            self._allocated = size_bytes

    def _new_file(self, path: Path) -> int:
        """Creates an empty, preallocated segment file. An error leaves no file behind."""
        fd = self._disk.create(path)
        try:
            self._disk.allocate(fd, self._segment_bytes)
        except BaseException:
            self._disk.close(fd)
            self._disk.remove(path)
            raise
        return fd

    def _next_file(self, path: Path) -> int:
        if self._spare < 0:
            return self._new_file(path)
        self._disk.rename(self._folder / SPARE_NAME, path)
        fd, self._spare = self._spare, -1
        return fd

    def _encode(self, records: list[tuple[int, int, int, bytes]]) -> bytes:
        parts = []
        flags = fmt.GROUP_START
        for type_, index, term, payload in records:
            parts.append(
                fmt.encode_record(self._seed, type_, flags, index=index, term=term, payload=payload)
            )
            flags = 0
        return b"".join(parts)

    def _write(self, data: bytes) -> None:
        self._disk.write(self._fd, data, self._size)
        self._size += len(data)

    def _sync_file(self) -> None:
        self._disk.datasync(self._fd)
        if not self._name_durable:
            self._disk.sync_folder(self._folder)
            self._name_durable = True
        if self._advance_watermark():
            self.watermark.sync()

    def _advance_watermark(self) -> bool:
        """Records in the watermark file that everything written so far has been synced.

        Returns whether the watermark has moved into a new segment.
        """
        number, _, allocated = self.watermark.value
        is_new = number != self._segments[-1].number
        if is_new or self.watermark.fd < 0:
            # Use the real size, not `_allocated`, as some file systems cannot preallocate.
            allocated = self._disk.size(self._fd)
        self.watermark.write(Watermark(self._segments[-1].number, self._size, allocated))
        return is_new

    def _finish_in_flight(self, syncer: Syncer) -> bool:
        """Marks what a completed background sync covered as durable, and returns True.

        After the first sync of a new segment, it instead starts a sync of the watermark file (the
        record of how far the journal is synced) and returns False.
        """
        assert self._in_flight is not None, "the syncer answered without a request"
        try:
            if self._syncing_watermark:
                self._syncing_watermark = False
                syncer.attach(self._fd, self._folder)
            elif self._advance_watermark():
                # Sync the watermark file before acknowledging anything in a new segment. If the
                # segment's file is lost, a later start can notice that only because the watermark
                # holds the segment's number.
                self._syncing_watermark = True
                syncer.attach(self.watermark.fd, self._folder)
                syncer.request()
                return False
        except (OSError, JournalFailed) as error:
            raise self._fail(error) from error
        self._durable_seq, self._durable_index = self._in_flight
        self._in_flight = None
        return True

    def _fail(self, error: Exception) -> JournalFailed:
        self._failed = True
        return JournalFailed(f"journal {self._folder}: {error}")

    def _start_segment(self, *, replaced: bool) -> None:
        """Switches to a new segment file. Its header becomes durable with the next sync."""
        last = self._segments[-1].number if self._segments else 0
        used = self._size
        path = self._folder / fmt.segment_name(last + 1)
        fd = self._next_file(path)
        if self._fd >= 0:
            self._disk.truncate(self._fd, used)
            self._disk.close(self._fd)
        self._fd = fd
        self._allocated = self._segment_bytes
        self._name_durable = False
        self._seed = secrets.randbits(32)
        self._size = 0
        if replaced:
            self._written = Base(self.first_index, self._entries[0][2])
        self._segments.append(fmt.Segment(last + 1, self._written.at))
        head = fmt.SEGMENT.pack(
            fmt.FORMAT_VERSION, last + 1, self._seed, used, replaced, *self._written
        )
        # The segment's first record holds the checksum seed, so its own checksums use seed 0.
        vote = (self._vote or "").encode()
        self._write(
            fmt.encode_record(0, fmt.TYPE_SEGMENT, fmt.GROUP_START, index=0, term=0, payload=head)
            + fmt.encode_record(
                self._seed, fmt.TYPE_TERM, 0, index=0, term=self._term, payload=vote
            )
        )
        self._head_bytes = self._size
        if self._syncer is not None:
            self._syncer.attach(fd, self._folder)

    # Reading.

    def _entry(self, position: SupportsIndex) -> LogEntry:
        stored, index, term = self._entries[position]
        if not isinstance(stored, Location):
            return stored, index, term
        path = self._folder / fmt.segment_name(stored.segment)
        try:
            fd = self._disk.open(path)
            try:
                data = self._disk.read_at(fd, stored.size_bytes, stored.offset)
            finally:
                self._disk.close(fd)
            record = fmt.read_record(data, 0, stored.seed)
        except OSError as error:
            record = str(error)
        if not isinstance(record, str):
            if (record.type, record.at, record.term) == (fmt.TYPE_ENTRY, index, term):
                return record.payload, index, term
            record = "another record is in its place"
        self._unreadable_index = max(self._unreadable_index, index)
        raise EntryUnreadable(
            f"cannot read entry {index} from journal file {path} at byte {stored.offset}: {record}"
        )

    def _load(self, snapshot: Base | None, first_index: int) -> None:
        found = self._disk.names(self._folder)
        if SPARE_NAME in found:
            self._disk.remove(self._folder / SPARE_NAME)
        self.watermark.load()
        log = Recovery(self._folder, self._disk, self.watermark, self._evictable)
        log.read([name for name in found if name.endswith(".seg")])
        self._entries = log.entries or [(fmt.PLACEHOLDER, *(snapshot or Base(first_index, 0)))]
        self._segments, self._size = log.segments, log.size
        self._term, self._vote = log.term, log.vote
        if log.tail is not None:
            self._continue_segment(*log.tail)
        log.check_start(snapshot)
        self._written = Base(self.last_index, self._entries[-1][2])
        if self._fd < 0:
            # A folder restored from a backup has no term record yet, so take the term from the last
            # entry. The current term must not be below that, because elections rely on terms never
            # decreasing along a log.
            self._term = max(self._term, self._entries[-1][2])
            self._start_segment(replaced=not self._segments)
            self._sync_file()
        else:
            self._advance_watermark()
        if self.watermark.damaged:
            logger.warning("%s was damaged and has been rebuilt", self.watermark.path)
        if snapshot is not None:
            self._snapshot_index = snapshot.at
            if self.term_at(snapshot.at) != snapshot.term:
                # The log does not contain the snapshot's last entry. Either a crash interrupted the
                # installation of a snapshot, or this node applied entries that the other nodes had
                # committed, took a snapshot, and crashed before it had synced those entries.
                logger.warning(
                    "journal %s ends at entry %d; replacing it with the snapshot at entry %d",
                    self._folder, self.last_index, snapshot.at,
                )  # fmt: skip
                for path in self.replace(snapshot):
                    self._disk.remove(path)
            elif self._entries[0][2] == fmt.UNKNOWN_TERM:
                # The term at `first_index` is unknown, because the log was truncated to a point in
                # a segment that has since been deleted. Compact the log so that it starts at the
                # snapshot's last entry, whose term is known. Also delete the segments that
                # `compact` returns, because the journal no longer tracks them: they would outlive
                # later segments, and a later start would find a gap.
                for path in self.compact(snapshot.at):
                    self._disk.remove(path)
        else:
            self._snapshot_index = self.first_index
        self._durable_index = self.last_index

    def _continue_segment(
        self, path: Path, seed: int, head_bytes: int, file_bytes: int, torn: str
    ) -> None:
        """Opens the last segment for writing, and discards an incomplete write at its end."""
        if torn:
            logger.warning(
                "journal file %s: discarding an incomplete write at byte %d", path, self._size
            )
        self._fd = self._disk.open(path)
        self._seed = seed
        self._head_bytes = head_bytes
        self._allocated = file_bytes
        if torn or file_bytes < self._segment_bytes:
            self._disk.truncate(self._fd, self._size)
            self._allocated = max(self._segment_bytes, self._size)
            self._disk.allocate(self._fd, self._allocated)
        # Sync the records that were just read. After a crash of the process they may be only in the
        # page cache, and the node is about to acknowledge them.
        self._disk.sync(self._fd)
        self._disk.sync_folder(self._folder)
        if self._syncer is not None:
            self._syncer.attach(self._fd, self._folder)
