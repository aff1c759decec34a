"""Reads the journal at startup, and tells an unfinished (torn) last write from damage.

This module changes no file. Records are written in groups, each only after the previous group was
synced. A valid record that starts a group therefore proves that everything before it was durable.
The rules are:

- the log ends where only zeros follow to the end of the file;
- a record is torn if the file ends inside it or a whole 512-byte sector of it is still zero, and no
  later record starts a group; only the last segment may end with a torn record;
- any other invalid record is damage, and so is a log that ends before the position that the
  watermark file records as synced (watermark.py).
"""

from dataclasses import dataclass, field
from pathlib import Path

from tocsin_node.raft.errors import JournalDamaged
from tocsin_node.raft.storage import records as fmt
from tocsin_node.raft.storage.disk import Disk
from tocsin_node.raft.storage.eviction import EvictionQueue, Location
from tocsin_node.raft.storage.records import Base
from tocsin_node.raft.storage.watermark import WatermarkFile
from tocsin_node.runtime.paths import files_in


@dataclass
class Recovery:
    """Rebuilds the Raft log from its segment files. The methods raise JournalDamaged or OSError.

    Attributes:
        size: bytes of records in the last segment that has a complete header.
        tail: the segment to append to, as (path, checksum seed, header size, file size, why its
            last write is incomplete, if it is). None if a new segment is needed.
    """

    folder: Path
    disk: Disk
    watermark: WatermarkFile
    evictable: EvictionQueue
    entries: list[tuple[bytes | Location, int, int]] = field(default_factory=list)
    segments: list[fmt.Segment] = field(default_factory=list)
    term: int = 0
    vote: str | None = None
    size: int = 0
    tail: tuple[Path, int, int, int, str] | None = None

    def read(self, names: list[str]) -> None:
        expected = self.watermark.value.segment
        if expected > (fmt.segment_number(self.folder / names[-1]) if names else 0):
            raise JournalDamaged(self.folder / fmt.segment_name(expected), 0, "the file is missing")
        for name in names:
            self._load_segment(self.folder / name, last=name == names[-1])

    def check_start(self, snapshot: Base | None) -> None:
        """Raises JournalDamaged if there is a gap between the snapshot and the log's start."""
        if not self.segments:
            return
        number, index = self.segments[0]
        path = self.folder / fmt.segment_name(number)
        # After a snapshot install or a restore, the log starts at that snapshot, even if older
        # segment files are still on disk.
        index = max(index, self.entries[0][1])
        if snapshot is None and (number != 1 or self.entries[0][2] != 0):
            entries = f"entries up to {index}"
        elif snapshot is not None and snapshot.at < index:
            entries = f"entries {snapshot.at + 1} to {index}"
        else:
            return
        cause = "a snapshot file is missing or damaged"
        if number != 1:
            cause += f", or segments before {number} are missing"
        raise JournalDamaged(path, 0, f"{entries} are in no segment and in no snapshot: {cause}")

    def _check_end(self, path: Path, *, end: int, size: int, torn: str) -> None:
        """Raises JournalDamaged if a segment's valid records end earlier than a crash explains.

        Args:
            torn: why the bytes at `end` are not a record; empty if only zeros follow.
        """
        mark = self.watermark.value
        if self.watermark.damaged and (torn or not end):
            found = torn or "it has no records"
            raise JournalDamaged(path, end, f"{found}, and {self.watermark.path} is damaged too")
        if mark.segment != fmt.segment_number(path):
            return
        if end < mark.synced_bytes:
            found = torn or ("the file ends here" if end == size else "only zeros follow")
            raise JournalDamaged(path, end, f"{found}, but {mark.synced_bytes} bytes were synced")
        if torn == fmt.CUT_SHORT and size < mark.allocated_bytes:
            raise JournalDamaged(
                path, end, f"the file was shortened from {mark.allocated_bytes} to {size} bytes"
            )

    def _load_segment(self, path: Path, *, last: bool) -> None:
        number = fmt.segment_number(path)
        if self.segments and number != self.segments[-1].number + 1:
            raise JournalDamaged(
                path, 0, f"segment {self.segments[-1].number + 1} is missing before it"
            )
        data = self.disk.read(path)
        offset = 0
        records = head_bytes = seed = 0
        torn = ""
        while offset < len(data):
            record = fmt.read_record(data, offset, seed)
            if isinstance(record, str):
                if fmt.is_blank(data, offset):
                    break
                if not last or not fmt.is_torn(data, offset, seed):
                    raise JournalDamaged(path, offset, record)
                torn = record
                break
            if (record.type == fmt.TYPE_SEGMENT) != (records == 0):
                raise JournalDamaged(path, offset, "the segment header is missing or misplaced")
            if record.type == fmt.TYPE_SEGMENT:
                head = fmt.decode_head(path, number, record)
                seed = head.seed
            else:
                if records == 1:
                    self._enter_segment(path, head)
                    head_bytes = record.end
                self._replay(path, offset, record)
            if record.type == fmt.TYPE_ENTRY:
                self.evictable.add(record.at, Location(number, seed, offset, record.end - offset))
            records += 1
            offset = record.end
        self._check_end(path, end=offset, size=len(data), torn=torn)
        if records < 2:
            # A crash interrupted this segment's creation, so nothing in it was acknowledged.
            if not last:
                raise JournalDamaged(path, offset, "the segment header is incomplete")
            if not self.segments and number != 1:
                raise JournalDamaged(path, 0, f"it is empty, and segment {number - 1} is missing")
            return
        self.size = offset
        if last:
            self.tail = (path, seed, head_bytes, len(data), torn)

    def _enter_segment(self, path: Path, head: fmt.Head) -> None:
        if self.segments and head.used_before != self.size:
            raise JournalDamaged(
                path,
                0,
                f"the segment before it holds {self.size} bytes of records, not {head.used_before}",
            )
        # If the log was truncated to a point in a deleted segment, the term of the entry at which
        # it now starts is unknown. If no entry has been added since, this segment's header supplies
        # that term.
        lacks_term = [entry[1:] for entry in self.entries[:2]] == [
            (head.written.at, fmt.UNKNOWN_TERM)
        ]
        if head.replaced or not self.segments or lacks_term:
            self.entries[:] = [(fmt.PLACEHOLDER, *head.written)]
        elif head.written != (end := self.entries[-1][1:]):
            raise JournalDamaged(
                path, 0, f"the log before it ends at entry {end[0]}, not {head.written.at}"
            )
        self.segments.append(fmt.Segment(head.number, head.written.at))

    def _replay(self, path: Path, offset: int, record: fmt.Record) -> None:
        if record.type == fmt.TYPE_TERM:
            self.term = record.term
            self.vote = record.payload.decode() or None
        elif record.type == fmt.TYPE_ENTRY:
            if record.at != self.entries[-1][1] + 1:
                raise JournalDamaged(
                    path, offset, f"entry {record.at} does not follow {self.entries[-1][1]}"
                )
            self.entries.append((record.payload, record.at, record.term))
        elif record.type == fmt.TYPE_TRUNCATE:
            self._replay_truncation(path, offset, record.at)
        else:
            raise JournalDamaged(path, offset, f"unknown record type {record.type}")

    def _replay_truncation(self, path: Path, offset: int, index: int) -> None:
        if index > self.entries[-1][1]:
            raise JournalDamaged(path, offset, f"no entry {index} to truncate from")
        if index > self.entries[0][1]:
            del self.entries[index - self.entries[0][1] :]
        else:
            # The log was truncated to a point in a segment that has since been deleted, so restart
            # it there with an unknown term. A snapshot covers the deleted range, and the next
            # records hold the replacement entries.
            self.entries[:] = [(fmt.PLACEHOLDER, index - 1, fmt.UNKNOWN_TERM)]


def is_untouched(folder: Path) -> bool:
    """Whether a journal holds no term, vote or entry, so that its node never voted or acknowledged.

    A node stores a term of at least 1 before it sends any vote or ack. A missing folder counts as
    untouched, and an unreadable one as touched. No file is changed.
    """
    try:
        paths = files_in(folder, ".seg")
        if not paths:
            return True
        if [path.name for path in paths] != [fmt.segment_name(1)]:
            return False
        data = paths[0].read_bytes()
        seed = offset = 0
        while not fmt.is_blank(data, offset):
            record = fmt.read_record(data, offset, seed)
            if isinstance(record, str) or (record.type == fmt.TYPE_SEGMENT) != (offset == 0):
                return False
            if record.type == fmt.TYPE_SEGMENT:
                head = fmt.decode_head(paths[0], 1, record)
                seed = head.seed
                if head.written.term:
                    return False
            elif record.type != fmt.TYPE_TERM or record.term or record.payload:
                return False
            offset = record.end
    except OSError, JournalDamaged:
        return False
    return True
