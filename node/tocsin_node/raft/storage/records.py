"""The journal's format: segments and their records.

A segment is a zero-filled file of fixed size that holds a sequence of records. A record is a
32-byte header (little-endian: CRC-32 of the rest of the header, CRC-32 of the payload, payload
length, type, flags, index, term, a constant marker) and its payload. Records are written in groups.
The first record of a group is flagged, and a group is written only after the group before it was
synced.

Every segment starts with its number, a random checksum seed (so that user data cannot imitate a
record), the last index and term, the bytes used in the previous segment, and the current term and
vote, which must survive the deletion of older segments.
"""

import struct
import zlib
from pathlib import Path
from typing import NamedTuple

from tocsin_node.raft.errors import JournalDamaged

FORMAT_VERSION = 2
# PySyncObj's no-op entry. It stands in for the last compacted entry, at the start of the log.
PLACEHOLDER = b"\x01"

HEADER = struct.Struct("<IIIBBQQH")
# The fields of a segment's first record: the format version, the segment number, the checksum seed,
# the bytes used in the previous segment, whether earlier segments are obsolete, and the index and
# term of the last entry before this segment.
SEGMENT = struct.Struct("<IQIQBQQ")
_MARK = 0xC51A
_MARK_BYTES = struct.pack("<H", _MARK)
# The non-zero marker is the last field of a record's header, so the disk sector that holds the end
# of a written header is never all zero. `is_torn` relies on that when it treats an all-zero sector
# as never written.
_MARK_OFFSET = 30
GROUP_START = 1
_SECTOR_BYTES = 512

TYPE_SEGMENT = 1
TYPE_TERM = 2  # holds a term; the payload is the id of the node voted for, or empty
TYPE_ENTRY = 3  # holds a log entry's index and term; the payload is the entry's bytes
TYPE_TRUNCATE = 4  # removes the entries from its index on

UNKNOWN_TERM = 2**64 - 1
CUT_SHORT = "the file ends inside a record"


class Base(NamedTuple):
    """The log index and term of the entry at which a snapshot ends or a log begins."""

    at: int
    term: int


class Record(NamedTuple):
    type: int
    flags: int
    at: int
    term: int
    payload: bytes
    end: int


class Head(NamedTuple):
    number: int
    seed: int
    used_before: int  # bytes of records in the previous segment
    replaced: bool  # whether all earlier segments are obsolete
    written: Base  # the last entry before this segment


class Segment(NamedTuple):
    number: int
    last_index_before: int


def segment_name(number: int) -> str:
    return f"{number:016d}.seg"


def segment_number(path: Path) -> int:
    if not path.stem.isdigit():
        raise JournalDamaged(path, 0, "the file name is not a segment number")
    return int(path.stem)


def decode_head(path: Path, number: int, record: Record) -> Head:
    version = int.from_bytes(record.payload[:4], "little")
    if version != FORMAT_VERSION or len(record.payload) != SEGMENT.size:
        raise JournalDamaged(path, 0, f"format {version}; this program reads {FORMAT_VERSION}")
    _, found, seed, used, replaced, index, term = SEGMENT.unpack(record.payload)
    if found != number:
        raise JournalDamaged(path, 0, f"its header belongs to segment {found}")
    return Head(found, seed, used, bool(replaced), Base(index, term))


def encode_record(
    seed: int, type_: int, flags: int, *, index: int, term: int, payload: bytes
) -> bytes:
    rest = HEADER.pack(
        0, zlib.crc32(payload, seed), len(payload), type_, flags, index, term, _MARK
    )[4:]
    return b"".join((struct.pack("<I", zlib.crc32(rest, seed)), rest, payload))


def read_record(data: bytes, offset: int, seed: int) -> Record | str:
    """Returns the record at an offset, or the reason why the bytes there are not a valid one."""
    body = offset + HEADER.size
    if body > len(data):
        return CUT_SHORT
    crc, payload_crc, length, type_, flags, index, term, mark = HEADER.unpack_from(data, offset)
    if crc != zlib.crc32(data[offset + 4 : body], seed) or mark != _MARK:
        return "a record's header does not match its checksum"
    if body + length > len(data):
        return CUT_SHORT
    payload = data[body : body + length]
    if payload_crc != zlib.crc32(payload, seed):
        return "a record's content does not match its checksum"
    return Record(type_, flags, index, term, payload, body + length)


def is_torn(data: bytes, offset: int, seed: int) -> bool:
    """Whether an unreadable record can be an unfinished write rather than damage."""
    body = offset + HEADER.size
    if body <= len(data):
        header_good = HEADER.unpack_from(data, offset)[0] == zlib.crc32(
            data[offset + 4 : body], seed
        )
        length = HEADER.unpack_from(data, offset)[2]
        end = body + length if header_good else body
        if end <= len(data) and not _has_zero_sector(data, offset, end):
            return False
    position = data.find(_MARK_BYTES, offset + 1)
    while position >= 0:
        start = position - _MARK_OFFSET
        if start > offset:
            record = read_record(data, start, seed)
            if not isinstance(record, str) and record.flags & GROUP_START:
                return False
        position = data.find(_MARK_BYTES, position + 1)
    return True


def _has_zero_sector(data: bytes, start: int, end: int) -> bool:
    """Whether any sector that overlaps `start:end` is all zero, ignoring bytes before `start`."""
    while start < end:
        stop = (start // _SECTOR_BYTES + 1) * _SECTOR_BYTES
        if not data[start:stop].strip(b"\0"):
            return True
        start = stop
    return False


def is_blank(data: bytes, offset: int) -> bool:
    """Whether `data` is all zeros from `offset` on, like space that was never written."""
    return data.count(0, offset) == len(data) - offset
