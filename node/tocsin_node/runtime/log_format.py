"""The text and JSON formats of a node's own log."""

from __future__ import annotations

import json
import logging
import sys
from datetime import UTC, datetime


def log_to_stderr(level: str, form: str, shard_id: int | None = None) -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Json(shard_id) if form == "json" else _Text(shard_id))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    logging.captureWarnings(True)


class _Format(logging.Formatter):
    def __init__(self, shard_id: int | None = None) -> None:
        super().__init__()
        self._shard_id = shard_id


class _Text(_Format):
    """2026-11-29T07:00:00.123Z info tocsin_node.server: ..., with `shard-2` after the level."""

    def format(self, record: logging.LogRecord) -> str:
        source = record.name if self._shard_id is None else f"shard-{self._shard_id} {record.name}"
        line = f"{_time(record)} {record.levelname.lower()} {source}: {record.getMessage()}"
        if record.exc_info:
            line = f"{line}\n{self.formatException(record.exc_info)}"
        return line


class _Json(_Format):
    """One object per line."""

    def format(self, record: logging.LogRecord) -> str:
        said: dict[str, object] = {
            "time": _time(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if self._shard_id is not None:
            said["shard"] = self._shard_id
        if record.exc_info:
            said["exception"] = self.formatException(record.exc_info)
        return json.dumps(said, ensure_ascii=True)


def _time(record: logging.LogRecord) -> str:
    instant = datetime.fromtimestamp(record.created, UTC)
    return instant.isoformat(timespec="milliseconds").replace("+00:00", "Z")
