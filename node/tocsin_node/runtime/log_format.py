"""The text and JSON formats of a node's own log."""

import logging
import sys

from tocsin._log_format import JsonFormatter, time_of


def log_to_stderr(level: str, form: str, shard_id: int | None = None) -> None:
    handler = logging.StreamHandler(sys.stderr)
    fields = {} if shard_id is None else {"shard": shard_id}
    handler.setFormatter(JsonFormatter(**fields) if form == "json" else _Text(shard_id))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    logging.captureWarnings(True)


class _Text(logging.Formatter):
    """2026-11-29T07:00:00.123Z info tocsin_node.server: ..., with `shard-2` after the level."""

    def __init__(self, shard_id: int | None = None) -> None:
        super().__init__()
        self._shard_id = shard_id

    def format(self, record: logging.LogRecord) -> str:
        source = record.name if self._shard_id is None else f"shard-{self._shard_id} {record.name}"
        line = f"{time_of(record)} {record.levelname.lower()} {source}: {record.getMessage()}"
        if record.exc_info:
            line = f"{line}\n{self.formatException(record.exc_info)}"
        return line
