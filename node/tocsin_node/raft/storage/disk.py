"""The file operations of the journal and snapshots. Tests replace them to simulate lost writes,
torn writes and full disks.
"""

import contextlib
import os
import tempfile
from pathlib import Path
from typing import NamedTuple

from tocsin._platform import files


class Inodes(NamedTuple):
    total: int
    free: int


class Disk:
    """The real file system. Every method passes on the OSError of its system call."""

    def make_folder(self, path: Path) -> None:
        path.mkdir(mode=0o700, exist_ok=True)
        self.sync_folder(path.parent)

    def names(self, folder: Path) -> list[str]:
        """Names of the files in a folder, sorted; empty if there is no such folder."""
        try:
            return sorted(os.listdir(folder))
        except FileNotFoundError:
            return []

    def read(self, path: Path) -> bytes:
        return path.read_bytes()

    def create(self, path: Path) -> int:
        """Creates or empties a file, and returns a descriptor for reading and writing."""
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)

    def open(self, path: Path) -> int:
        return os.open(path, os.O_RDWR | os.O_CLOEXEC)

    def allocate(self, fd: int, size_bytes: int) -> None:
        """Preallocates a file's blocks as zeros, if the file system supports it."""
        files.allocate(fd, size_bytes)

    def size(self, fd: int) -> int:
        return os.fstat(fd).st_size

    def write(self, fd: int, data: bytes, offset: int) -> None:
        view = memoryview(data)
        while view:
            written = os.pwrite(fd, view, offset)
            offset += written
            view = view[written:]

    def read_at(self, fd: int, size_bytes: int, offset: int) -> bytes:
        """Reads `size_bytes` at an offset, or fewer at the end of the file."""
        return os.pread(fd, size_bytes, offset)

    def truncate(self, fd: int, size_bytes: int) -> None:
        os.ftruncate(fd, size_bytes)

    def datasync(self, fd: int) -> None:
        files.datasync(fd)

    def sync(self, fd: int) -> None:
        files.sync(fd)

    def close(self, fd: int) -> None:
        os.close(fd)

    def rename(self, old: Path, new: Path) -> None:
        """Renames a file. The new name is durable only after `sync_folder`."""
        old.replace(new)

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def sync_folder(self, path: Path) -> None:
        """Makes names created, renamed or removed in a folder durable."""
        files.sync_folder(path)

    def free_bytes(self, path: Path) -> int:
        """Returns the bytes available to this process on the file system that holds `path`."""
        found = os.statvfs(path)
        return found.f_bavail * found.f_frsize

    def inodes(self, folder: Path) -> Inodes | None:
        """Returns None if the file system has no fixed number, as with Btrfs and CephFS."""
        found = os.statvfs(folder)
        if found.f_files <= 0 or not 0 <= found.f_favail <= found.f_files:
            return None
        if not found.f_favail:  # A file system may count only the inodes in use.
            with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=folder):
                return None
        return Inodes(found.f_files, found.f_favail)

    def lacks_inodes(self, folder: Path, count: int) -> bool:
        return (inodes := self.inodes(folder)) is not None and inodes.free < count


class _ReadOnly(Disk):
    """Opens existing files for reading only, so that they can be on read-only media."""

    def open(self, path: Path) -> int:
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)


DISK = Disk()
READ_ONLY = _ReadOnly()
