"""Looks at a node's run logs in either layout, while the node has locked its database."""

import contextlib
import sqlite3
import tempfile
from pathlib import Path

from tocsin_node.runlogs.small import _SELECT, FILE_NAME, _decode


def small_logs(folder):
    def files():
        with contextlib.suppress(FileNotFoundError):
            return {path.name: path.read_bytes() for path in folder.glob(f"{FILE_NAME}*")}

    while (found := files()) is None or found != files():
        pass
    with tempfile.TemporaryDirectory() as copy, contextlib.suppress(sqlite3.DatabaseError):
        for name, content in found.items():
            Path(copy, name).write_bytes(content)
        with contextlib.closing(sqlite3.connect(Path(copy, FILE_NAME))) as sql:
            sql.execute("PRAGMA synchronous = OFF")
            return {log.key: log for _, *row in sql.execute(_SELECT) if (log := _decode(*row))}
    return {}


def keys_in(folder):
    return small_logs(folder).keys() | {path.name for path in folder.glob("?" * 64)}
