"""One member's log files. Every method blocks, and may be called from any thread.

    <folder>/<key>/<offset>    a segment: contiguous output from that decimal offset
    <folder>/<key>/by-<hash>   empty; names the principal that wrote the first chunk
    <folder>/<key>/end-<size>  empty; the log is complete at that size
    <folder>/<key>/of-<hash>-<namespace>  empty; names the job and its namespace
    <folder>/<key>/failed      empty; the attempt did not succeed

Uploads only add to a log's end, so a repeated or late chunk changes nothing. Copies from other
members also fill gaps. Names, sizes and times are the only metadata, so a crash leaves a shorter
log and nothing inconsistent.

A new log gets a folder only once it has a gap or is no longer `small`.

Only readers treat an unreadable log as absent. Whatever writes or deletes must know what is there.
"""

import contextlib
import hashlib
import logging
import os
import re
import shutil
import sys
import threading
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta
from msgspec.structs import replace as replace_fields

from tocsin._runlog import CHUNK_BYTES, HEAD_BYTES, TAIL_BYTES
from tocsin.errors import ApiError, InvalidArgument, NotAllowed, Unavailable
from tocsin_node.clock.clocks import HostClock
from tocsin_node.core.model import namespace_of
from tocsin_node.core.shares import Holdings
from tocsin_node.disk_space import RAFT_INODES
from tocsin_node.raft.storage.disk import DISK
from tocsin_node.runlogs.index import Entry, LogIndex
from tocsin_node.runlogs.small import DATA_BYTES, FILE_NAME, SmallLog, SmallLogs
from tocsin_node.runtime.paths import exists

BLOCK_BYTES = 4096  # files and folders are counted in whole blocks
SEGMENTS_MAX = 1024  # per log; every gap begins a new one
FULL = 0.99  # above this share of a limit, a copy displaces another log
RELOAD_MS = 1_000  # until an unreadable database is tried again; doubles with each failure

_KEY = re.compile(r"[0-9a-f]{64}")

log = logging.getLogger(__name__)

Key = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
Offset = Annotated[int, Meta(ge=0, le=2**53)]


@dataclass(frozen=True)
class Limits:
    head_bytes: int = HEAD_BYTES
    tail_bytes: int = TAIL_BYTES
    segment_bytes: int = 1024 * 1024
    total_bytes: int = 10 * 1024**3
    inodes: int = sys.maxsize
    logs: int = 250_000  # bounds the index in memory
    age_s: float = 30 * 86_400.0


class Holding(msgspec.Struct):
    """What one member has of a log."""

    segments: list[tuple[int, int]] = []  # start and end offsets, in order
    final_size: int | None = None
    idle_s: float | None = None  # since the last write
    owner: str = ""
    namespace: str = ""
    job: str = ""  # a hash of its name
    failed: bool = False

    @property
    def end(self) -> int:
        return self.segments[-1][1] if self.segments else 0


class Copy(msgspec.Struct):
    """A part of another member's log. The names become file names; see `Holding`."""

    key: Key
    owner: Annotated[str, Meta(pattern=r"\Aby-[0-9a-f]{32}\Z")]
    namespace: Annotated[str, Meta(pattern=r"\A[A-Za-z0-9._-]{0,128}\Z")]
    job: Annotated[str, Meta(pattern=r"\A[0-9a-f]{0,16}\Z")]
    failed: bool
    idle_s: Annotated[float, Meta(ge=-1e9, le=1e9)]
    offset: Offset = 0
    data: Annotated[bytes, Meta(max_length=CHUNK_BYTES)] = b""
    last: bool = False


class Append(NamedTuple):
    """An uploaded chunk of a log of `job`."""

    key: str
    principal: str
    offset: int
    data: bytes
    last: bool
    job: str
    failed: bool = False


class Store:
    """Keeps logs within their limits by deleting from the namespace that holds the most."""

    def __init__(self, folder: Path, raft_margin_bytes: int, limits: Limits | None = None) -> None:
        self.losses = 0  # how often damage was found
        self._rows = SmallLogs(folder)
        self._has_rows = False  # The database could be read.
        self._folder = folder
        self._disk = folder.parent  # exists before the first log does
        self._clock = HostClock()  # file times are the host's, not the cluster's
        self._free_min = raft_margin_bytes
        self._limits = limits or Limits()
        self._lock = threading.RLock()
        self._index = LogIndex()
        self._is_loaded = False
        self._reload_time_ms = 0
        self._reload_pause_ms = RELOAD_MS
        self._unindexed: set[str] = set()  # logs whose folder may differ from the index
        self._is_sorted = True  # copies arrive in any order of age

    def close(self) -> None:
        with self._lock:
            self._rows.shrink()
            self._rows.close()

    def count(self) -> int:
        with self._locked():
            return self._index.counts.total

    def has(self, key: str) -> bool:
        """Whether the log is in the index, even if it cannot be read now."""
        with self._locked():
            return key in self._index.entries

    def has_unlisted(self) -> bool:
        """Whether an error may have kept logs out of the index."""
        with self._locked():
            return bool(self._unindexed) or not self._has_rows

    def size_bytes(self) -> int:
        with self._locked():
            return self._index.sizes.total

    def inodes(self) -> int:
        with self._locked():
            return self._index.inodes.total

    def fit(self, total_bytes: int, raft_margin_bytes: int, inodes: int = sys.maxsize) -> None:
        """Changes the limits on bytes and inodes, and the free space that must be left."""
        with self._locked():
            self._limits = replace(self._limits, total_bytes=total_bytes, inodes=inodes)
            self._free_min = raft_margin_bytes
            self._index_folders()
            self._evict()
            self._rows.shrink()

    def forget(self, deleted: Iterable[tuple[str, int]]) -> None:
        """Deletes the logs that jobs had at their deletion, given as names and Unix ms."""
        with self._locked():
            entries = self._index.entries.copy()
        ends_ms = {entry.job: 0 for entry in entries.values()}
        for job, time_ms in deleted:
            if (digest := _digest(job)) in ends_ms:
                ends_ms[digest] = max(ends_ms[digest], time_ms)
        for key, entry in entries.items():
            if entry.written_s * 1000 <= ends_ms[entry.job]:
                with self._locked():
                    self._delete(key)
        with self._locked():
            self._rows.erase()

    def newest_first(self) -> list[str]:
        with self._locked():
            return list(reversed(self._index.entries))

    def append(
        self,
        key: str,
        principal: str,
        offset: int,
        data: bytes,
        *,
        last: bool,
        job: str,
        failed: bool = False,
    ) -> None:
        """Stores a chunk of a log of `job`. Raises Unavailable if the disk cannot take it."""
        if error := self.append_many([Append(key, principal, offset, data, last, job, failed)])[0]:
            raise error

    def append_many(self, chunks: Sequence[Append]) -> list[ApiError | None]:
        """Stores chunks, and returns for each the error that `append` would raise."""
        errors: list[ApiError | None] = []
        try:
            with self._writing(sum(len(chunk.data) for chunk in chunks)):
                for key, principal, offset, data, last, job, failed in chunks:
                    owner = "by-" + hashlib.sha256(principal.encode()).hexdigest()[:32]
                    names = owner, namespace_of(job), _digest(job)
                    try:
                        self._add(Copy(key, *names, failed, 0, offset, data, last), is_upload=True)
                        errors.append(None)
                    except ApiError as error:
                        errors.append(error)
        except Unavailable as error:
            return [error] * len(chunks)
        return errors

    def fill(self, copy: Copy) -> None:
        """Stores what is missing here of another member's copy, and keeps the log's age."""
        with self._writing(len(copy.data)):
            self._is_sorted = False
            self._add(copy, is_upload=False)

    def gaps(self, own: Holding, other: Holding) -> list[tuple[int, int]]:
        """The ranges that another member lacks and would keep. An empty one stands for the end."""
        size, unwanted = max(own.end, other.end), list(other.segments)
        tail = size - self._limits.tail_bytes
        if self._limits.head_bytes < tail:
            unwanted.append((self._limits.head_bytes, tail + -tail % self._limits.segment_bytes))
        if other.final_size is not None:
            unwanted.append((other.final_size, size))
        gaps = [gap for segment in own.segments for gap in _outside(*segment, unwanted)]
        end, last = own.final_size, gaps[-1][1] if gaps else None
        if end is not None and other.final_size is None and other.end <= end != last:
            gaps.append((end, end))
        return gaps

    def idle_s_max(self) -> float:
        """The age up to which copies are welcome. They displace only logs that are older."""
        with self._locked():
            if not self._has_room(CHUNK_BYTES):
                return -1e9
            index, limits = self._index, self._limits
            for held, limit in self._usage():
                if held and held.total >= FULL * limit:
                    victim = index.entries[index.victim(held)]
                    return self._clock.wall_ms() / 1000 - victim.written_s
            return limits.age_s

    def holdings(self, keys: Iterable[str]) -> dict[str, Holding]:
        """What this member has of each log, leaving out those that it lacks."""
        return {key: held for key in keys if (held := self.holding(key)).owner}

    def holding(self, key: str) -> Holding:
        """What this member can read of a log now."""
        try:
            return self._holding(key)
        except OSError:
            return Holding()

    def _holding(self, key: str) -> Holding:
        if not (small := self._small(key)):
            return self._in_folder(key)
        size, idle_s = len(small.data), self._clock.wall_ms() / 1000 - small.written_s
        extent = [(0, size)] if size else [], size if small.is_complete else None
        return Holding(*extent, idle_s, small.owner, small.namespace, small.job, small.failed)

    def _in_folder(self, key: str) -> Holding:
        found, times = Holding(), []
        with (
            contextlib.suppress(FileNotFoundError, NotADirectoryError),
            os.scandir(self._path(key)) as entries,
        ):
            for entry in entries:
                with contextlib.suppress(FileNotFoundError, ValueError):  # deleted, or not ours
                    stat = entry.stat()
                    times.append(stat.st_mtime)
                    if entry.name.startswith("by-"):
                        found.owner = entry.name
                    elif entry.name.startswith("end-"):
                        found.final_size = int(entry.name.removeprefix("end-"))
                    elif entry.name.startswith("of-"):
                        _, found.job, found.namespace = entry.name.split("-", 2)
                    elif entry.name == "failed":
                        found.failed = True
                    elif stat.st_size:
                        found.segments.append((int(entry.name), int(entry.name) + stat.st_size))
        found.segments.sort()
        found.idle_s = self._clock.wall_ms() / 1000 - max(times) if times else None
        return found

    def read(self, key: str, offset: int) -> bytes:
        """Up to one chunk from an offset; empty if this member lacks it or cannot read it now."""
        with contextlib.suppress(OSError):
            if small := self._small(key):
                return small.data[offset:]
            for start, end in self._in_folder(key).segments:
                if start <= offset < end:
                    with Path(self._path(key), str(start)).open("rb") as file:
                        file.seek(offset - start)
                        return file.read(CHUNK_BYTES)
        return b""

    def expire(self) -> None:
        self._reload_time_ms = 0
        with self._locked():
            self._index_folders()
            self._sort()
            while (key := self._index.oldest()) and self._is_expired(key):
                self._delete(key)
            self._rows.erase()

    def _is_expired(self, key: str) -> bool:
        written_s = self._index.entries[key].written_s
        try:
            idle_s = self._holding(key).idle_s
        except OSError:
            idle_s = self._clock.wall_ms() / 1000 - written_s
        return idle_s is None or idle_s >= self._limits.age_s

    def _path(self, key: str) -> str:
        """Text, because `Path` objects would double the cost of storing a short log."""
        assert _KEY.fullmatch(key), "a key is a SHA-256 that a node computed"
        return f"{self._folder}/{key}"

    def _add_to(self, key: str, name: str, data: bytes = b"") -> None:
        """Appends to a file of a log, which is created if it is missing."""
        file = os.open(f"{self._path(key)}/{name}", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
        try:
            while data:
                data = data[os.write(file, data) :]
        finally:
            os.close(file)

    def _has_room(self, size: int) -> bool:
        has_bytes = shutil.disk_usage(self._disk).free - size >= self._free_min
        return has_bytes and not DISK.lacks_inodes(self._disk, RAFT_INODES)

    def _require_room(self, size: int) -> None:
        if not self._has_room(size):
            raise Unavailable("the journal needs the remaining space or inodes")

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with self._lock:
            try:
                self._load()
                yield
            finally:
                self.losses += bool(self._rows.lost)
                while self._rows.lost:
                    entry = self._index.entries.get(key := self._rows.lost.pop())
                    if entry and not entry.inodes and key not in self._rows:
                        self._index.remove(key)

    @contextlib.contextmanager
    def _writing(self, size: int) -> Iterator[None]:
        try:
            with self._locked():
                self._require_room(size)
                self._rows.commit()  # A failing database must not collect ever more changes.
                yield
                self._rows.commit()
        except OSError as error:
            raise Unavailable(f"cannot write the log: {error.strerror}") from error

    def _small(self, key: str) -> SmallLog | None:
        # The reader of a folder does not wait for the lock or the index.
        if key in self._rows or not (self._is_loaded or os.path.isdir(self._path(key))):
            with self._locked():
                return self._rows.get(key)
        return None

    def _add(self, part: Copy, *, is_upload: bool) -> None:
        key = part.key
        if key in self._unindexed:
            self._index_folder(key)
        small = self._rows.get(key)
        if small:
            self._index.put(key, self._index.entries[key])
            _require_owner(small.owner, part.owner)
            if small.is_complete and is_upload:
                return
        has_folder = key in self._index.entries and self._index.entries[key].inodes
        is_small = small or (self._has_rows and not has_folder)
        if not (is_small and self._add_to_row(small, part, is_upload=is_upload)):
            self._require_room(len(part.data))  # One batch can take many inodes.
            self._unindexed.add(key)
            if small:
                self._move_to_folder(small)
            try:
                (self._append_to_folder if is_upload else self._fill_folder)(part)
            finally:
                self._index.put(key, self._entry(self._cut_middle(key)))
                self._unindexed.remove(key)
        self._evict()

    def _add_to_row(self, old: SmallLog | None, part: Copy, *, is_upload: bool) -> bool:
        """Returns False if the log needs a folder."""
        small = before = old or SmallLog(part.key, part.owner, part.namespace, part.job)
        size, end = len(small.data), part.offset + len(part.data)
        end_max = size if small.is_complete else min(DATA_BYTES, self._limits.segment_bytes)
        if part.offset > size or end > end_max or not part.job:
            return False
        small = replace_fields(
            small,
            failed=small.failed or part.failed,
            is_complete=small.is_complete or (part.last and (is_upload or end >= size)),
            written_s=max(small.written_s, self._clock.wall_ms() / 1000 - max(0.0, part.idle_s)),
            data=small.data + part.data[size - part.offset :],
        )
        if not is_upload or replace_fields(small, written_s=before.written_s) != old:
            self._rows.put(small)  # A repeated chunk does not make the log younger.
            self._index.put(small.key, _row_entry(small))
        return True

    def _move_to_folder(self, small: SmallLog) -> None:
        names = small.key, small.owner, small.namespace, small.job
        idle_s = self._clock.wall_ms() / 1000 - small.written_s
        self._fill_folder(Copy(*names, small.failed, idle_s, 0, small.data, small.is_complete))
        self._rows.remove(small.key)

    def _append_to_folder(self, part: Copy) -> None:
        held = self._open(part.key, part.owner, part.job, part.namespace)
        if held.final_size is None:
            if part.failed:
                self._add_to(part.key, "failed")
            start = max(part.offset, held.end)
            self._write(part.key, held, start, part.data[start - part.offset :])
            if part.last:
                self._add_to(part.key, f"end-{max(start, part.offset + len(part.data))}")

    def _fill_folder(self, copy: Copy) -> None:
        path, end = self._path(copy.key), copy.offset + len(copy.data)
        held = self._open(copy.key, copy.owner, copy.job, copy.namespace)
        for low, high in _outside(copy.offset, end, held.segments):
            self._write(copy.key, held, low, copy.data[low - copy.offset : high - copy.offset])
        if copy.failed:
            self._add_to(copy.key, "failed")
        if copy.last and held.final_size is None and end >= held.end:
            self._add_to(copy.key, f"end-{end}")
        idle_s = copy.idle_s if held.idle_s is None else min(copy.idle_s, held.idle_s)
        written_s = self._clock.wall_ms() / 1000 - max(0.0, idle_s)
        for file in Path(path).iterdir():
            os.utime(file, (written_s, written_s))

    def _open(self, key: str, owner: str, job: str, namespace: str) -> Holding:
        """Creates a log, or checks that it is the owner's."""
        path, held = self._path(key), self._in_folder(key)
        if not held.owner:
            try:
                os.mkdir(path)
            except FileExistsError, FileNotFoundError:
                self._folder.mkdir(mode=0o700, exist_ok=True)
                Path(path).mkdir(exist_ok=True)
            self._add_to(key, owner)
        _require_owner(held.owner or owner, owner)
        if job and not held.job:
            self._add_to(key, f"of-{job}-{namespace}")
        return held

    def _write(self, key: str, held: Holding, offset: int, data: bytes) -> None:
        """Writes a range of which no byte is stored yet."""
        if len(held.segments) >= SEGMENTS_MAX:
            raise InvalidArgument("the log has too many gaps", reason="INVALID_ARGUMENT")
        starts = {end: start for start, end in held.segments}
        position, step = offset, self._limits.segment_bytes
        while position < offset + len(data):
            start = starts.get(position, position) if position % step else position
            part = data[position - offset :][: step - position % step]
            self._add_to(key, str(start), part)
            position += len(part)

    def _cut_middle(self, key: str) -> Holding:
        held = self._in_folder(key)
        for segment in held.segments[:-1]:
            if self._limits.head_bytes <= segment[0] < held.end - self._limits.tail_bytes:
                Path(self._path(key), str(segment[0])).unlink(missing_ok=True)
                held.segments.remove(segment)
        return held

    def _usage(self) -> Iterator[tuple[Holdings, int]]:
        yield self._index.sizes, self._limits.total_bytes
        yield self._index.inodes, self._limits.inodes
        yield self._index.counts, self._limits.logs

    def _evict(self) -> None:
        for held, limit in self._usage():
            while held.total > max(0, limit):
                self._delete(self._index.victim(held))

    def _delete(self, key: str) -> None:
        if key in self._index.entries:
            self._index.remove(key)
        if key in self._unindexed or key not in self._rows:
            shutil.rmtree(self._path(key), ignore_errors=True)
        self._rows.remove(key)

    def _load(self) -> None:
        if self._is_loaded and (self._has_rows or self._clock.wall_ms() < self._reload_time_ms):
            return
        if not self._is_loaded and exists(self._folder):
            self._unindexed = set(filter(_KEY.fullmatch, os.listdir(self._folder)))
        found = self._load_rows()
        self._unindexed |= found.keys() & self._index.entries.keys()
        for key in self._unindexed - found.keys():
            with contextlib.suppress(OSError):
                found[key] = self._entry(self._in_folder(key))
                self._unindexed.remove(key)
        self._index = LogIndex({**self._index.entries, **found}.items())
        self._index_folders()
        self._sort()
        self._is_loaded = True

    def _load_rows(self) -> dict[str, Entry]:
        """Returns nothing if the database is unreadable. New logs then get folders."""
        rows = SmallLogs(self._folder)
        self._rows.close()
        try:
            found = {small.key: _row_entry(small) for small in rows.load()}
        except OSError as error:
            log.warning("cannot read the small run logs in %s: %s", self._folder, error.strerror)
            self._reload_time_ms = self._clock.wall_ms() + self._reload_pause_ms
            self._reload_pause_ms *= 2
            self._has_rows = not exists(self._folder / FILE_NAME)
            return {}
        self._rows = rows
        self._has_rows = True
        return found

    def _index_folders(self) -> None:
        for key in list(self._unindexed):
            with contextlib.suppress(OSError, InvalidArgument):  # The next call tries again.
                self._index_folder(key)

    def _index_folder(self, key: str) -> None:
        """Indexes a log's folder, and joins it with the log's row if there is one.

        A log has both after an interrupted move, or if it grew while the database was unreadable.
        """
        held = self._in_folder(key)
        small = self._rows.get(key)
        if small and not _adds_to(small, held):
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(self._path(key))
        elif small or held.owner:
            if small:
                self._move_to_folder(small)
            self._index.put(key, self._entry(self._in_folder(key)))
            self._is_sorted = False
        self._unindexed.remove(key)

    def _sort(self) -> None:
        if not self._is_sorted:
            self._index, self._is_sorted = LogIndex(self._index.entries.items()), True

    def _entry(self, held: Holding) -> Entry:
        blocks = 1 + sum(-((start - end) // BLOCK_BYTES) for start, end in held.segments)
        written_s = self._clock.wall_ms() / 1000 - (held.idle_s or 0.0)
        names = sys.intern(held.namespace), sys.intern(held.job)
        marks = bool(held.owner) + bool(held.job) + held.failed + (held.final_size is not None)
        inodes = 1 + len(held.segments) + marks
        return Entry(BLOCK_BYTES * blocks, inodes, *names, held.failed, written_s)


def _row_entry(small: SmallLog) -> Entry:
    names = sys.intern(small.namespace), sys.intern(small.job)
    return Entry(small.size, 0, *names, small.failed, small.written_s)


def _adds_to(small: SmallLog, folder: Holding) -> bool:
    """Whether a folder has something of the same writer's that the row lacks."""
    if folder.owner != small.owner:
        return False
    has_new_end = folder.final_size is not None and not small.is_complete
    return has_new_end or folder.end > len(small.data)


def _require_owner(owner: str, writer: str) -> None:
    if owner != writer:
        raise NotAllowed("the log belongs to another principal", reason="PERMISSION_DENIED")


def _digest(job: str) -> str:
    return hashlib.sha256(job.encode()).hexdigest()[:16]


def _outside(start: int, end: int, ranges: Iterable[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """The parts of a range that lie in none of the others."""
    for low, high in sorted(ranges):
        if start < min(low, end):
            yield start, min(low, end)
        start = max(start, high)
    if start < end:
        yield start, end
