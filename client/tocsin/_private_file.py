"""Writes files that only their owner can read."""

from __future__ import annotations

import contextlib
import os
import secrets
from pathlib import Path

from tocsin._platform import files


def write_private(path: Path, content: bytes, *, replace: bool = False) -> None:
    """Creates a file with mode 0600, or with `replace` swaps an existing one atomically.

    Raises:
        OSError: nothing was changed. FileExistsError if the file exists without `replace`.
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
    except BaseException:
        target.unlink(missing_ok=True)
        raise
