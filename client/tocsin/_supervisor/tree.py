"""Lists and signals the descendants of a monitor."""

from __future__ import annotations

import contextlib
import os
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
