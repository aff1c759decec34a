"""Saves a record of what each member has stored, and checks a member's log against that record.

Every value is a lower bound, so a stale or missing file can only let a loss of data go unnoticed.
It can never cause a healthy node to be refused.
"""

import asyncio
import logging
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from tocsin_node.raft._frames import LogState, Progress
from tocsin_node.raft.storage.datadir import write_durably

PROGRESS_NAME = "progress.json"

logger = logging.getLogger(__name__)


def describe_loss(known: Progress, log: LogState) -> str:
    """Describes the data that a node is `known` to have stored but lacks in `log`; empty if none.

    It reports only losses that neither a crash nor normal Raft operation can cause.
    """
    if log.term < known.term:
        return f"it is in term {log.term}, but had reached term {known.term}"
    # Acknowledged entries are required only while the node is still in the same term, because a
    # later leader may remove those that were never committed.
    required = known.acked if log.term == known.term else 0
    # The log must also contain the committed entries that the node had stored. That is not checked
    # if the log has an entry from a term after `known.term`, because a later leader has then
    # already built on this log. If that leader lacked committed entries, the nodes that still have
    # them stop with LogConflict.
    if log.last_term <= known.term:
        required = max(required, known.committed)
    if log.last_index < required:
        return f"its log ends at entry {log.last_index}, but it had stored entry {required}"
    if log.term == known.term and known.voted and not log.voted:
        return f"it has no record of its vote in term {known.term}"
    return ""


class _Content(msgspec.Struct):
    crc32: int
    nodes: msgspec.Raw


class ProgressFile:
    """Reads and writes `progress.json`, which records what each node is known to have stored."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / PROGRESS_NAME
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="progress")
        self._writing: asyncio.Future[None] | None = None
        self._saved = b""
        self._failing = False
        self._closed = False

    def load(self) -> dict[str, Progress]:
        """Returns the saved records by node id; empty if the file is missing or damaged."""
        try:
            content = msgspec.json.decode(self.path.read_bytes(), type=_Content)
            if zlib.crc32(content.nodes) == content.crc32:
                return msgspec.json.decode(content.nodes, type=dict[str, Progress])
            reason = "checksum mismatch"
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
            reason = str(error)
        logger.warning("ignoring %s, which cannot be read: %s", self.path, reason)
        return {}

    def save(self, records: dict[str, Progress]) -> None:
        """Writes changed records in the background, unless a write is still in progress."""
        if self._closed or (self._writing is not None and not self._writing.done()):
            return
        nodes = msgspec.json.encode(records)
        if nodes != self._saved:
            loop = asyncio.get_running_loop()
            self._writing = loop.run_in_executor(self._writer, self._write, nodes)

    def close(self, records: dict[str, Progress]) -> None:
        """Writes the final records and waits for the disk. Later calls do nothing."""
        self._writer.shutdown()
        self._write(msgspec.json.encode(records))
        self._closed = True

    def _write(self, nodes: bytes) -> None:
        if self._closed or nodes == self._saved:
            return
        content = _Content(zlib.crc32(nodes), msgspec.Raw(nodes))
        try:
            write_durably(self.path, msgspec.json.encode(content) + b"\n")
        except OSError as error:
            if not self._failing:
                logger.warning("cannot write %s: %s", self.path, error)
            self._failing = True
        else:
            self._saved, self._failing = nodes, False
