"""Notices when files change, and restarts a Python worker when its source does.

`--reload` runs this command again in a child process. The parent imports none of the application,
so a broken file ends only the child.
"""

import contextlib
import hashlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from stat import S_ISREG

from tocsin.cli import _output
from tocsin.cli._children import stop_with_parent

CHILD_VARIABLE = "_TOCSIN_RELOADED"
POLL_S = 0.3
SKIPPED_FOLDERS = frozenset({"__pycache__", "node_modules", "site-packages"})


class Watch:
    """Polls the files that `names` returns.

    It compares their content, because an application may rewrite a file each time it is imported.
    """

    def __init__(self, names: Callable[[], Iterable[str]]) -> None:
        self._names = names
        self._digests: dict[str, tuple[object, bytes]] = {}  # by file, with the status it had
        self._reported = self._seen = self._versions()

    def changed(self) -> str:
        """A file that was changed, added or removed since the last one returned; or "".

        It waits for two equal polls, because a save can take several steps.
        """
        before, self._seen = self._seen, self._versions()
        if self._seen != before or self._seen == self._reported:
            return ""
        name = min(name for name, _ in self._reported.items() ^ self._seen.items())
        self._reported = self._seen
        return os.path.relpath(name)

    def _versions(self) -> dict[str, bytes]:
        found = {}
        for name in self._names():
            with contextlib.suppress(OSError):  # an editor may be replacing it
                status = os.stat(name)
                stamp = status.st_mtime_ns, status.st_size, status.st_ino
                if name not in self._digests or self._digests[name][0] != stamp:
                    self._digests[name] = stamp, _digest(name) if S_ISREG(status.st_mode) else b""
                found[name] = self._digests[name][1]
        return found


def _digest(name: str) -> bytes:
    with open(name, "rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def enter_child() -> bool:
    """Whether `supervise` started this process. If so, it will stop when its parent dies."""
    if os.environ.pop(CHILD_VARIABLE, None) is None:
        return False
    stop_with_parent()
    return True


def supervise(folder: Path) -> None:
    """Keeps a child running the current code, until a signal arrives or the child exits with 0."""
    signals: list[int] = []
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: signals.append(number))
    watch = Watch(lambda: sources(folder))
    while not signals:
        with _start() as child:
            failed = False
            while not signals and not (changed := watch.changed()):
                if child.poll() == 0:
                    return
                if child.returncode is not None and not failed:
                    failed = True
                    _output.note("warning: the worker has stopped; waiting for a file to change")
                time.sleep(POLL_S)
            if not signals:
                _output.note(f"{changed} changed: restarting the worker")
            _drain(child, signals)


def sources(folder: Path) -> list[str]:
    """The Python files outside hidden folders and virtual environments."""
    found = []
    for parent, folders, names in os.walk(folder):
        folders[:] = [
            name
            for name in folders
            if not name.startswith(".")
            and name not in SKIPPED_FOLDERS
            and not os.path.exists(os.path.join(parent, name, "pyvenv.cfg"))
        ]
        for name in names:
            if name.endswith(".py") and not name.startswith("."):
                found.append(os.path.join(parent, name))
    return found


def _start() -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, *sys.orig_argv[1:]],
        # Cached bytecode would hide a second edit of the same size within one second.
        env={**os.environ, CHILD_VARIABLE: "1", "PYTHONDONTWRITEBYTECODE": "1"},
        stdin=subprocess.PIPE,
        process_group=0,  # Ctrl-C reaches only the parent, which passes it on once
    )


def _drain(child: subprocess.Popen[bytes], signals: list[int]) -> None:
    """Waits for the child's attempts. Each signal after the first is passed on to stop them."""
    child.terminate()
    passed = 1
    while child.poll() is None:
        if len(signals) > passed:
            passed += 1
            child.terminate()
        time.sleep(POLL_S / 10)
