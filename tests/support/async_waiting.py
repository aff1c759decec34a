"""Waits for a condition by the event loop's clock, which may be virtual."""

import asyncio
import inspect

from tests.support.waiting import PATIENCE_S, timed_out


async def until(condition, what="", *, within_s=PATIENCE_S, logs=str, every_s=0.002):
    """Like `waiting.until`. The condition may be async."""
    try:
        async with asyncio.timeout(within_s) as limit:
            while True:
                found = condition()
                if inspect.iscoroutine(found):
                    found = await found
                if found:
                    return found
                await asyncio.sleep(every_s)
    except TimeoutError:
        if not limit.expired():
            raise
        raise timed_out(condition, what, within_s, logs) from None
