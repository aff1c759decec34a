"""One member's log files. Every method blocks, and may be called from any thread.

    <folder>/<key>/<offset>    a segment: contiguous output from that decimal offset
    <folder>/<key>/by-<hash>   empty; names the principal that wrote the first chunk
    <folder>/<key>/end-<size>  empty; the log is complete at that size
    <folder>/<key>/of-<hash>-<namespace>  empty; names the job and its namespace
    <folder>/<key>/failed      empty; the attempt did not succeed

Logs only grow at their end, so a repeated or late chunk changes nothing. Names and sizes are the
only metadata, so a crash leaves a shorter log and nothing to repair.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
import sys
import threading
from dataclasses import dataclass
from pathlib import Path

import msgspec

from tocsin._runlog import CHUNK_BYTES, HEAD_BYTES, TAIL_BYTES
from tocsin.errors import InvalidArgument, NotAllowed, Unavailable
from tocsin_node.clock.clocks import HostClock
from tocsin_node.core.model import namespace_of
from tocsin_node.runlogs.index import Entry, LogIndex

ABOVE_RAFT_MARGIN_BYTES = 1024**3
BLOCK_BYTES = 4096  # files and folders are counted in whole blocks
SEGMENTS_MAX = 1024  # per log; every gap begins a new one

_KEY = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True)
class Limits:
    head_bytes: int = HEAD_BYTES
    tail_bytes: int = TAIL_BYTES
    segment_bytes: int = 1024 * 1024
    total_bytes: int = 10 * 1024**3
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


class Store:
    """Keeps logs within their limits by deleting from the namespace that holds the most."""

    def __init__(self, folder: Path, raft_margin_bytes: int, limits: Limits | None = None) -> None:
        self._folder = folder
        self._clock = HostClock()  # file times are the host's, not the cluster's
        self._free_min = raft_margin_bytes + ABOVE_RAFT_MARGIN_BYTES
        self._limits = limits or Limits()
        self._lock = threading.Lock()
        self._index = LogIndex()
        self._is_loaded = False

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
        try:
            with self._lock:
                self._load()
                if shutil.disk_usage(self._folder.parent).free - len(data) < self._free_min:
                    raise Unavailable("less than 1 GiB is free above raft.disk_min_free")
                try:
                    held = self._open(key, principal, job)
                    if held.final_size is None:
                        if failed:
                            (self._path(key) / "failed").touch()
                        self._append(key, held, offset, data, last)
                finally:
                    self._index.put(key, _entry(self._cut_middle(key)))
                self._evict()
        except OSError as error:
            raise Unavailable(f"cannot write the log: {error.strerror}") from error

    def holding(self, key: str) -> Holding:
        found, times = Holding(), []
        with contextlib.suppress(OSError), os.scandir(self._path(key)) as entries:
            for entry in entries:
                with contextlib.suppress(OSError, ValueError):  # deleted meanwhile, or not ours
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
        """Up to one chunk from an offset; empty if this member does not have it."""
        for start, end in self.holding(key).segments:
            if start <= offset < end:
                with (
                    contextlib.suppress(OSError),
                    (self._path(key) / str(start)).open("rb") as file,
                ):
                    file.seek(offset - start)
                    return file.read(CHUNK_BYTES)
        return b""

    def expire(self) -> None:
        with self._lock:
            self._load()
            while key := self._index.oldest():
                idle_s = self.holding(key).idle_s
                if idle_s is not None and idle_s < self._limits.age_s:
                    return
                self._delete(key)

    def _path(self, key: str) -> Path:
        assert _KEY.fullmatch(key), "a key is a SHA-256 that a node computed"
        return self._folder / key

    def _open(self, key: str, principal: str, job: str) -> Holding:
        """Creates a log, or checks that it is the principal's."""
        path, held = self._path(key), self.holding(key)
        owner = "by-" + hashlib.sha256(principal.encode()).hexdigest()[:32]
        if not held.owner:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            path.mkdir(exist_ok=True)
            (path / owner).touch()
        elif held.owner != owner:
            raise NotAllowed("the log belongs to another principal", reason="PERMISSION_DENIED")
        if not held.job:
            digest = hashlib.sha256(job.encode()).hexdigest()[:16]
            (path / f"of-{digest}-{namespace_of(job)}").touch()
        return held

    def _append(self, key: str, held: Holding, offset: int, data: bytes, last: bool) -> None:
        path = self._path(key)
        if len(held.segments) >= SEGMENTS_MAX:
            raise InvalidArgument("the log has too many gaps", reason="INVALID_ARGUMENT")
        position, step = max(offset, held.end), self._limits.segment_bytes
        while position < offset + len(data):
            continues = position == held.end and position % step
            start = held.segments[-1][0] if continues else position
            part = data[position - offset :][: step - position % step]
            with (path / str(start)).open("ab") as file:
                file.write(part)
            position += len(part)
        if last:
            (path / f"end-{position}").touch()

    def _cut_middle(self, key: str) -> Holding:
        held = self.holding(key)
        for segment in held.segments[:-1]:
            if self._limits.head_bytes <= segment[0] < held.end - self._limits.tail_bytes:
                (self._path(key) / str(segment[0])).unlink(missing_ok=True)
                held.segments.remove(segment)
        return held

    def _evict(self) -> None:
        index = self._index
        while index.sizes.total > self._limits.total_bytes:
            self._delete(index.victim(index.sizes))
        while index.counts.total > self._limits.logs:
            self._delete(index.victim(index.counts))

    def _delete(self, key: str) -> None:
        self._index.remove(key)
        shutil.rmtree(self._path(key), ignore_errors=True)

    def _load(self) -> None:
        if self._is_loaded:
            return
        found = []
        for key in filter(
            _KEY.fullmatch, os.listdir(self._folder) if self._folder.exists() else ()
        ):
            held = self.holding(key)
            found.append((self._clock.wall_ms() / 1000 - (held.idle_s or 0.0), key, _entry(held)))
        for _, key, entry in sorted(found):
            self._index.put(key, entry)
        self._is_loaded = True


def _entry(held: Holding) -> Entry:
    blocks = 1 + sum(-((start - end) // BLOCK_BYTES) for start, end in held.segments)
    return Entry(
        BLOCK_BYTES * blocks, sys.intern(held.namespace), sys.intern(held.job), held.failed
    )
