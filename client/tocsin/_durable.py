"""Writes files and folders so that they survive a power loss once the call has returned.

A file's name is stored in its folder, so both are synced. Every function raises OSError.
"""

import contextlib
import errno
import os
import secrets
from collections.abc import Iterator, Mapping
from itertools import takewhile
from pathlib import Path

from tocsin._platform import files

# A pipe, a folder that may be written but not read, or a file system without the call.
_CANNOT_SYNC = (errno.EINVAL, errno.EACCES, errno.ENOTSUP, errno.EOPNOTSUPP)


def write_private(path: Path, content: bytes, *, replace: bool = False) -> None:
    """Creates a file with mode 0600, or with `replace` swaps an existing one atomically.

    Raises:
        OSError: no partial file is left. FileExistsError if the file exists without `replace`.
    """
    target = path.with_name(f".{path.name}.{secrets.token_hex(4)}") if replace else path
    fd = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL | files.O_BINARY, 0o600)
    try:
        with os.fdopen(fd, "wb") as file:
            if replace and hasattr(os, "fchown"):
                # When root replaces a service's file, the service must still be able to read it.
                with contextlib.suppress(OSError):
                    previous = path.stat()
                    os.fchown(fd, previous.st_uid, previous.st_gid)
            file.write(content)
            file.flush()
            files.sync(fd)
        if replace:
            target.replace(path)
        _sync_folders(path.parent)
    except BaseException:
        target.unlink(missing_ok=True)
        raise


def write_files(contents: Mapping[Path, bytes]) -> None:
    """Writes files in place, as a shell's `>` does. A path may be a link, a pipe or a device."""
    for path, content in contents.items():
        with path.open("wb") as file:
            file.write(content)
            file.flush()
            with _where_possible():
                files.sync(file.fileno())
    _sync_folders(*(path.resolve().parent for path in contents if path.is_file()))


def make_folder(path: Path, mode: int = 0o777) -> None:
    """Creates a folder and its missing parents, unless it exists. Only the folder gets `mode`."""
    missing = list(takewhile(lambda each: not each.exists(), (path, *path.parents)))
    path.mkdir(mode, parents=True, exist_ok=True)
    _sync_folders(*(each.parent for each in missing))


def move(source: Path, target: Path) -> None:
    """Renames a file or folder whose content is already durable, and replaces `target`."""
    source.replace(target)
    _sync_folders(target.parent, source.parent)


def sync_existing(*paths: Path) -> None:
    """Syncs files that another program wrote, and every folder above them, which may be new too."""
    for path in filter(Path.is_file, paths):
        with path.open("rb") as file, _where_possible():
            files.sync(file.fileno())
    names = (name for path in paths for name in (path.resolve(), path.absolute()))
    _sync_folders(*(folder for name in names for folder in name.parents))


def _sync_folders(*folders: Path) -> None:
    for folder in dict.fromkeys(folders):
        with _where_possible():
            files.sync_folder(folder)


@contextlib.contextmanager
def _where_possible() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in _CANNOT_SYNC:
            raise
