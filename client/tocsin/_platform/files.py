"""Durable writes and file locks.

The node's sync helper loads this file by path, so it imports only the standard library.
"""

import errno
import os

try:
    import fcntl
except ImportError:
    _HAS_FCNTL = False
else:
    _HAS_FCNTL = True

# Without this flag, os.open translates line endings on Windows.
O_BINARY: int = getattr(os, "O_BINARY", 0)
_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)
# On macOS, fsync leaves data in the drive's cache.
_FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None) if _HAS_FCNTL else None


def sync(fd: int) -> None:
    """Makes a file's data and metadata durable."""
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(fd, _FULL_SYNC)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            return
    os.fsync(fd)


def datasync(fd: int) -> None:
    """Makes a file's data durable."""
    if _FULL_SYNC is None and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync(fd)


def sync_folder(path: os.PathLike[str]) -> None:
    """Makes changes to a folder's entries durable. Windows has no such call."""
    if hasattr(os, "O_DIRECTORY"):
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync(fd)
        finally:
            os.close(fd)


def allocate(fd: int, size_bytes: int) -> None:
    """Reserves zeroed blocks for a file, if the platform and the file system support it."""
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(fd, 0, size_bytes)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise


def lock(fd: int, *, wait: bool = True) -> None:
    """Locks a file exclusively until it is closed.

    Raises:
        BlockingIOError: it is already locked, and `wait` is false.
    """
    if not _HAS_FCNTL:
        raise OSError(errno.ENOTSUP, "file locks need Linux or macOS")
    fcntl.flock(fd, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
