"""Fails the teardown of a file's last test if the file leaves a thread or child process behind."""

import contextlib
import os
import threading
import time
from pathlib import Path

import pytest

from tocsin._supervisor import pool

GRACE_S = 10  # for those that have been told to end
# Libraries start these once and share them, for as long as the process lives.
SHARED = ("(_poll_wrapper)", "multiprocessing.resource_tracker", "multiprocessing.forkserver")
SHARED += ("thread ThreadPoolExecutor-",)  # Apprise's pools have no name
# Threads of Tocsin's own pools. A reaper's process is reported by itself.
SHARED += ("thread audit_", "thread tocsin-idle", "thread monitor-reaper")


def alive():
    """Describes each thread that Python started, and each running child process."""
    from tests.support.forking import parents

    lasting = {str(parent.process.pid) for parent in parents.values()}
    found = {
        thread: f"thread {thread.name}"
        for thread in threading.enumerate()
        if not isinstance(thread, threading._DummyThread)
    }
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, ValueError):  # It has just ended.
            state, parent, *_ = (folder / "stat").read_bytes().rpartition(b")")[2].split()
            if int(parent) == os.getpid() and state != b"Z" and folder.name not in lasting:
                words = (folder / "cmdline").read_text(errors="replace").replace("\0", " ").split()
                found[folder.name] = f"process {folder.name}: {' '.join(words)[:300]}"
    return {key: text for key, text in found.items() if not any(each in text for each in SHARED)}


class Leftovers:
    def __init__(self):
        self._known = set()
        self._lines = []

    def pytest_collection_finish(self):
        self._known = set(alive())

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope not in ("session", "package"):
            return (yield)
        before = set(alive())
        try:
            return (yield)
        finally:
            self._known |= alive().keys() - before

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item, nextitem):
        is_last = nextitem is None or nextitem.path != item.path
        try:
            result = yield
        finally:
            left = self._new() if is_last else []
            item.user_properties += [("leftover", text) for text in left]
        if left:
            pytest.fail(f"this file left behind: {'; '.join(left)}", pytrace=False)
        return result

    def _new(self):
        deadline = time.monotonic() + GRACE_S
        while (found := alive()).keys() - self._known and time.monotonic() < deadline:
            while pool._idle:  # Monitors wait for the next attempt, whichever worker runs it.
                pool._idle.pop().close()
            time.sleep(0.05)
        known, self._known = self._known, set(found)
        return [text for key, text in found.items() if key not in known]

    def pytest_runtest_logreport(self, report):
        path = report.nodeid.partition("::")[0]
        self._lines += [
            f"{path}: {text}" for key, text in report.user_properties if key == "leftover"
        ]

    def pytest_terminal_summary(self, terminalreporter):
        if self._lines:
            terminalreporter.section("LEFT BEHIND", yellow=True)
            terminalreporter.write_line("\n".join(self._lines))
