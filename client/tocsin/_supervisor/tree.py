"""Lists and signals the descendants of a monitor, or of a handler's subprocesses."""

import contextlib
import os
import signal
import time
from collections import defaultdict
from collections.abc import Sequence

from tocsin._platform.process import Process, processes


class Tree:
    """The descendants of a session leader.

    Sessions seen once are followed too, which finds orphans that the root could not adopt.
    """

    def __init__(self, root: int) -> None:
        self._root = root
        self._sessions = {root}

    def scan(self) -> list[Process]:
        children = defaultdict(list)
        found = []
        for process in processes():
            if process.pid == self._root:
                continue
            if process.session in self._sessions or process.parent == self._root:
                found.append(process)
            else:
                children[process.parent].append(process)
        for process in found:
            found.extend(children.pop(process.pid, ()))
        self._sessions = {self._root, *(process.session for process in found)}
        return found

    def signal(self, found: Sequence[Process], number: int, *, spare: int = 0) -> None:
        """Signals each process once, except the group leader `spare`.

        Signalling whole groups also reaches children forked since the scan.
        """
        targets = (
            process.pid if process.group in (self._root, spare) else -process.group
            for process in found
            if process.pid != spare
        )
        for target in dict.fromkeys(targets):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(target, number)


def end_children(pids: Sequence[int], grace: float) -> None:
    """Ends children of this process and their descendants, but not the rest of their groups."""
    found = pids and [p.pid for p in processes() if p.pid in pids and p.parent == os.getpid()]
    for number in (signal.SIGTERM, signal.SIGKILL) if found else ():
        # A shell goes first, or it could run its next command when a child dies.
        for pid in (found := _with_descendants(found)):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, number)
        end = time.monotonic() + grace
        while (found := _with_descendants(found)) and time.monotonic() < end:
            time.sleep(0.02)


def _with_descendants(pids: Sequence[int]) -> list[int]:
    parents = {process.pid: process.parent for process in processes()}
    found = [pid for pid in pids if parents.pop(pid, None) is not None]
    for pid in found:
        found.extend(child for child, parent in parents.items() if parent == pid)
    return found
