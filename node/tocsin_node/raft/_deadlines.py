"""Lets calls share one timer if they have equal timeouts and start in the same loop iteration.

A timer per call costs more than the rest of a cheap call, and under load hundreds of calls start
per iteration. The timer is cancelled when its last call ends.
"""

import asyncio
from collections.abc import Callable

Expire = Callable[[float], None]


class Deadline:
    """A timer shared by several calls. Each must call `leave` exactly once, even if it fails."""

    __slots__ = ("_expire", "_left", "_timeout", "_timer")

    def __init__(self, loop: asyncio.AbstractEventLoop, timeout: float) -> None:
        self._timeout = timeout
        self._expire: list[Expire] = []
        self._left = 0
        self._timer = loop.call_later(timeout, self._fire)

    def enter(self, expire: Expire) -> None:
        self._expire.append(expire)
        self._left += 1

    def leave(self) -> None:
        self._left -= 1
        if self._left == 0:
            self._timer.cancel()
            self._expire.clear()

    def _fire(self) -> None:
        for expire in list(self._expire):
            expire(self._timeout)


class Deadlines:
    """The timers that calls in the current event loop iteration can still join."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._open: dict[float, Deadline] = {}

    def enter(self, timeout: float, expire: Expire) -> Deadline:
        """Adds a call to a shared timer, and returns that timer.

        The timer calls `expire(timeout)` after `timeout` seconds, unless all calls that share it
        have called `leave` by then. So `expire` may run for a call that has already finished.
        """
        deadline = self._open.get(timeout)
        if deadline is None:
            if not self._open:
                self._loop.call_soon(self._open.clear)
            deadline = self._open[timeout] = Deadline(self._loop, timeout)
        deadline.enter(expire)
        return deadline
