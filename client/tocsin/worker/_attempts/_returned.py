"""Runs a coroutine that a non-async handler returns.

That happens when a non-async decorator wraps an `async def` function.
"""

import asyncio
from types import CoroutineType
from typing import Any

from tocsin.context import Context


async def awaited(value: Any) -> Any:
    while type(value) is CoroutineType:
        value = await value
    return value


def result_of(
    coroutine: object, context: Context, loop: asyncio.AbstractEventLoop | None = None
) -> Any:
    """Runs the coroutine and returns its result. A request to stop the attempt cancels it.

    Args:
        loop: The loop of the async handlers, which runs on another thread. Default: a new one.
    """

    errors: list[BaseException] = []

    async def run() -> Any:
        task, own = asyncio.current_task(), asyncio.get_running_loop()
        assert task is not None, "must run inside an asyncio task"

        def cancel(cause: BaseException) -> None:
            own.call_soon_threadsafe(task.cancel, str(cause))

        unregister = context.on_stop(cancel)
        try:
            return await awaited(coroutine)
        # Store the error instead of raising it, because a `SystemExit` raised in a task would stop
        # the event loop.
        except BaseException as error:
            errors.append(error)
            return None
        finally:
            unregister()

    if loop is None:
        value = asyncio.run(run())
    else:
        value = asyncio.run_coroutine_threadsafe(run(), loop).result()
    if errors:
        raise errors.pop()  # a variable would form a cycle with the traceback
    return value
