"""One of the archive's processes. It runs its parent's calls until the parent closes the socket."""

import contextlib
import gc
import os
import pickle
import sys
from multiprocessing.connection import Connection
from pathlib import Path

from tocsin import _lazy_imports
from tocsin_node.archive.database import Database
from tocsin_node.archive.records import Unavailable

_PARENT_GONE = EOFError, OSError, pickle.UnpicklingError


def main(folder: str, niceness: str) -> None:
    _lazy_imports.load_for_node()
    os.nice(int(niceness))
    gc.set_threshold(100_000)  # A batch makes many tuples, and no cycles.
    parent, database = Connection(sys.stdin.fileno()), Database(Path(folder))
    with contextlib.closing(database), contextlib.suppress(*_PARENT_GONE):
        while True:
            try:
                parent.send(database.run(*pickle.load(sys.stdin.buffer)))  # noqa: S301
            except Unavailable as error:
                parent.send(error)


if __name__ == "__main__":
    main(*sys.argv[1:])
