"""Downloads a backup from one node to a file, atomically and one chunk at a time."""

import asyncio
import hashlib
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from tocsin._durable import move
from tocsin._platform import files
from tocsin.errors import ApiError
from tocsin.types import Backup
from tocsin.v1 import cluster_pb2

Progress = Callable[[int, int], None]


async def save(
    parts: AsyncIterator[cluster_pb2.StreamSnapshotResponse],
    path: Path,
    *,
    node_id: str,
    progress: Progress | None = None,
) -> Backup:
    """Writes a backup to a temporary file, verifies its checksum, syncs it and renames it.

    Args:
        path: an existing file is replaced only once the new one is complete.
        progress: called with the bytes received and the total.

    Raises:
        ApiError: the download was incomplete.
        OSError: the file could not be written. Any existing file is unchanged.
    """
    temporary = path.with_name(path.name + ".part")
    checksum, size, index, said = hashlib.sha256(), 0, 0, b""
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | files.O_BINARY, 0o600)
    try:
        async for part in parts:
            checksum.update(part.chunk)
            # On a thread, so that a slow disk does not make the connection time out.
            await asyncio.to_thread(_write, fd, part.chunk)
            size += len(part.chunk)
            index, said = part.applied_index, part.sha256
            if progress is not None:
                progress(size, part.total_bytes)
        if said != checksum.digest():
            raise ApiError(
                f"the backup from {node_id} is incomplete or corrupt ({size} bytes received); "
                "retry",
                reason="SNAPSHOT_CORRUPT",
            )
        await asyncio.to_thread(files.sync, fd)
        move(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    finally:
        os.close(fd)
    return Backup(
        path=path,
        node_id=node_id,
        index=index,
        size_bytes=size,
        sha256=checksum.hexdigest(),
    )


def _write(fd: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]
