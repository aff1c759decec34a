"""How a worker's two loops hand work to each other, and how async handlers are run: many at a time.

Owns the pace alone: what is called and reported is the worker's. A thread that wakes another loop
pays for it in system calls and in turns of the interpreter, so a wake-up carries whatever has
gathered by then; and a handler that never waits does not need a task of its own.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import time
import types
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable
from typing import Any, Generic, Protocol, TypeVar

log = logging.getLogger("tocsin.worker")

SLICE_S = 0.005  # handlers that never wait run for so long between two turns of the loop
_UNBEGUN = object()

_T = TypeVar("_T")


class Handover(Generic[_T]):
    """Things on their way to another loop, from any thread; taken in order, many at a time.

    Args:
        wake: has a function called on that loop.
        take: given what has come, on that loop.
    """

    def __init__(
        self,
        wake: Callable[[Callable[[], None]], object],
        take: Callable[[list[_T]], object],
    ) -> None:
        self._wake = wake
        self._take = take
        self._things: deque[_T] = deque()
        # Adds one thing to those that `send` hands over; the deque's own, since each run needs it.
        self.add: Callable[[_T], None] = self._things.append
        self._awake = False  # a wake-up is on its way; one too many does no harm

    def put(self, thing: _T) -> None:
        """Hands over one thing, and what was added before."""
        self._things.append(thing)
        self.send()

    def send(self) -> None:
        """Hands over what was added."""
        if self._things and not self._awake:
            self._awake = True
            self._wake(self._deliver)

    def _deliver(self) -> None:
        # Cleared first: what is put from now on wakes again, whether or not it is taken below.
        self._awake = False
        # Only this takes from them, so as many as there are now can be taken.
        found = [self._things.popleft() for _ in range(len(self._things))]
        if found:
            self._take(found)


class Call(Protocol):
    """An async call that is to be made."""

    name: str  # for the task that makes it

    def begin(self) -> Coroutine[Any, Any, Any] | None:
        """What to run, with the context variables of now; None: it is not to begin any more."""

    def waits(self, task: asyncio.Task[None]) -> None:
        """It has not ended at once; `task` is its own from now on."""

    def done(self, value: Any, error: BaseException | None) -> None:
        """It has ended; `value` is what it returned if there is no error."""


class Runner:
    """Runs async calls on the loop it is used on.

    A task takes one call after the other. When one of them waits for something, the task stays with
    it, as if it had been made for it, and another task goes on with the rest. Each call has a copy
    of the context variables of its own.

    Args:
        tell: called when calls have ended, once for all that have done so without a pause.
        new_context: makes the context variables of one call.
    """

    def __init__(
        self,
        tell: Callable[[], object] = lambda: None,
        new_context: Callable[[], contextvars.Context] = contextvars.copy_context,
    ) -> None:
        self._new_context = new_context
        self._tell = tell
        self._calls: deque[Call] = deque()
        self._tasks: set[asyncio.Task[None]] = set()
        self._turn: object | None = None  # of the task that is about to take the next call

    def add(self, calls: Iterable[Call]) -> None:
        self._calls.extend(calls)
        self._go_on()

    def _go_on(self) -> None:
        if self._turn is not None or not self._calls:
            return
        self._turn = turn = object()
        task = asyncio.get_running_loop().create_task(self._take(turn))
        self._tasks.add(task)

        def over(task: asyncio.Task[None]) -> None:
            # However it has ended, and even if it was cancelled before it began.
            self._tasks.discard(task)
            self._tell()
            self._end_turn(turn)

        task.add_done_callback(over)

    def _end_turn(self, turn: object) -> None:
        if self._turn is turn:
            self._turn = None
            self._go_on()

    async def _take(self, turn: object) -> None:
        task = asyncio.current_task()
        assert task is not None, "must run inside an asyncio task"
        until = time.monotonic() + SLICE_S
        while self._calls:
            call = self._calls.popleft()
            task.set_name(call.name)
            run = self._new_context().run
            try:
                # Here and not in a coroutine of its own: most calls end in this first step.
                coroutine, value = run(_first_step, call)
            except BaseException as error:
                _done(call, None, error)
            else:
                if coroutine is None:
                    if value is not _UNBEGUN:
                        _done(call, value, None)
                else:
                    self._tell()
                    self._end_turn(turn)  # another task goes on with the rest
                    call.waits(task)
                    await _end_of(call, _steps(run, coroutine, value))
                    return
            if task.cancelling():
                # The call has cancelled what it took for its own task; no other must be struck.
                break
            if time.monotonic() >= until:
                self._tell()
                await asyncio.sleep(0)
                until = time.monotonic() + SLICE_S
        self._end_turn(turn)


def _first_step(call: Call) -> tuple[Coroutine[Any, Any, Any] | None, Any]:
    """Begins a call, and goes on until it waits.

    Returns:
        The coroutine and what it waits for; or None and what the call has returned, which is
        `_UNBEGUN` if it was not to begin any more.
    """
    coroutine = call.begin()
    if coroutine is None:
        return None, _UNBEGUN
    try:
        return coroutine, coroutine.send(None)
    except StopIteration as end:
        return None, end.value


async def _end_of(call: Call, steps: Awaitable[Any]) -> None:
    try:
        value = await steps
    except BaseException as error:
        _done(call, None, error)
    else:
        _done(call, value, None)


def _done(call: Call, value: Any, error: BaseException | None) -> None:
    """Tells the call that it has ended. What that raises ends neither this task nor the others."""
    try:
        call.done(value, error)
    except KeyboardInterrupt:
        raise
    except BaseException:
        log.exception("%s: could not report the attempt's outcome", call.name)
    if isinstance(error, KeyboardInterrupt):
        raise error


@types.coroutine
def _steps(
    run: Callable[..., Any], coroutine: Coroutine[Any, Any, Any], awaited: Any
) -> Generator[Any, Any, Any]:
    """Runs the rest of a coroutine that waits for something, within the task that awaits this.

    Args:
        run: of the context variables that the coroutine has for its own.
    """
    while True:
        try:
            try:
                value = yield awaited
            except BaseException as error:
                awaited = run(coroutine.throw, error)
            else:
                awaited = run(coroutine.send, value)
        except StopIteration as end:
            return end.value
