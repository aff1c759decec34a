"""Schedules the background lookups by which a client follows membership changes."""

import asyncio
import math
import weakref
from collections.abc import Callable, Coroutine
from typing import Any

PERIOD = 5.0  # seconds; a removed node keeps answering for longer than this
AFTER_FAILURE = 0.2  # seconds from a failed call to the next lookup
TIMEOUT = 2.0  # seconds


class Discovery:
    """Calls a method periodically on the running loop, without keeping its object alive."""

    def __init__(self, look_up: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._look_up = weakref.WeakMethod(look_up)
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._hurried = -math.inf
        self._timer = self._loop.call_later(PERIOD, self._run)

    def hurry(self) -> None:
        """Brings the next lookup forward, at most once a period."""
        if self._loop.time() - self._hurried >= PERIOD and not self._loop.is_closed():
            self._hurried = self._loop.time()
            self._timer.cancel()
            self._timer = self._loop.call_later(AFTER_FAILURE, self._run)

    async def close(self) -> None:
        self._timer.cancel()
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    def _run(self) -> None:
        if (look_up := self._look_up()) is None:
            return
        self._timer = self._loop.call_later(PERIOD, self._run)
        if self._task is None or self._task.done():
            self._task = self._loop.create_task(look_up())
