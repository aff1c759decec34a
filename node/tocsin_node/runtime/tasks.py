"""Starts the tasks of a node and of its web process, so that none fails unnoticed.

asyncio reports a task's exception only when the task is garbage collected, and never while its
owner keeps a reference. All tasks therefore start here, each with a policy for exceptions:

    spawn           work that ends: log the exception
    keep_running    a loop that can start again: log it and restart the loop
    essential       a loop that cannot: stop the process

Keep the returned task, because the event loop holds only a weak reference, and cancel it to end it.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

RESTART_MIN_S = 1.0
RESTART_MAX_S = 30.0

log = logging.getLogger("tocsin_node.tasks")

_T = TypeVar("_T")


class RestartLoop:
    """Repeats work after a pause that doubles from `min_s` up to `max_s`.

    Work that has run for `max_s` gets the shortest pause again.

    Attributes:
        pause_s: the pause that follows the current run.
    """

    def __init__(self, min_s: float, max_s: float) -> None:
        self._min_s, self._max_s = min_s, max_s
        self.pause_s = min_s

    def reset(self) -> None:
        self.pause_s = self._min_s

    async def run(
        self,
        work: Callable[[], Awaitable[bool]],
        pause: Callable[[float], Awaitable[object]] | None = None,
    ) -> None:
        """Calls `work` until it returns False. `pause` replaces the sleep between two calls."""
        while True:
            timer = asyncio.get_running_loop().call_later(self._max_s, self.reset)
            try:
                if not await work():
                    return
            finally:
                timer.cancel()
            await (pause or asyncio.sleep)(self.pause_s)
            self.pause_s = min(2 * self.pause_s, self._max_s)


def spawn(
    work: Coroutine[Any, Any, _T], name: str, *, expected: tuple[type[Exception], ...] = ()
) -> asyncio.Task[_T]:
    """Runs `work` once and logs its exception, which awaiting the task also raises.

    Args:
        name: describes the work in the log, such as "writing a backup".
        expected: exceptions that are normal outcomes, and that the owner of the task handles.
    """

    def report(error: Exception) -> None:
        if not isinstance(error, expected):
            log.error("%s failed with an internal error", name, exc_info=error)

    return _start(work, name, report)


def keep_running(loop: Callable[[], Awaitable[object]], name: str) -> asyncio.Task[None]:
    """Runs `loop()` until it returns. After an exception it is called again, with backoff."""
    return spawn(_restarting(loop, name), name)


def essential(
    work: Coroutine[Any, Any, _T], name: str, on_fatal: Callable[[Exception], object]
) -> asyncio.Task[_T]:
    """Runs `work` once and passes its exception to `on_fatal`, which logs it and stops."""
    return _start(work, name, on_fatal)


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancels tasks and waits until they have ended. Their exceptions are not raised."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def _start(
    work: Coroutine[Any, Any, _T], name: str, on_error: Callable[[Exception], object]
) -> asyncio.Task[_T]:
    def ended(task: asyncio.Task[_T]) -> None:
        # asyncio itself passes SystemExit and KeyboardInterrupt on to the caller of the loop.
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            on_error(error)

    task = asyncio.get_running_loop().create_task(work, name=name)
    task.add_done_callback(ended)
    return task


async def _restarting(loop: Callable[[], Awaitable[object]], name: str) -> None:
    restarts = RestartLoop(RESTART_MIN_S, RESTART_MAX_S)

    async def fails() -> bool:
        try:
            await loop()
        except Exception:
            pause_s = restarts.pause_s
            log.exception("%s failed with an internal error; restarting in %g s", name, pause_s)
            return True
        return False

    await restarts.run(fails)
