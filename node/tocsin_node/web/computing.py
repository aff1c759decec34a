"""Runs the web process's long computations, such as rendering a page, off its event loop.

They do not use the loop's default threads, which belong to the log store. Teams take turns, and
each has one computation at a time for its pages and one for its API calls.
"""

from collections.abc import Callable
from functools import partial
from typing import Literal, TypeVar

from tocsin_node.core.access import team_of
from tocsin_node.runtime.threads import in_own_thread
from tocsin_node.runtime.turns import Turns
from tocsin_node.service.access.caller import Caller

THREADS_MAX = 4  # They share the GIL with the loop, so more would only slow it down.

_T = TypeVar("_T")


class Computing:
    def __init__(self) -> None:
        self._turns = Turns(THREADS_MAX, slots_each=1)

    async def run(
        self,
        caller: Caller,
        purpose: Literal["page", "call"],
        function: Callable[..., _T],
        *args: object,
    ) -> _T:
        owner = team_of(caller.name) or caller.name
        async with self._turns.slot(f"{purpose} {owner}"):
            return await in_own_thread(partial(function, *args))
