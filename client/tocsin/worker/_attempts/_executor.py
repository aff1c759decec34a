"""Passes work between a worker's two event loops, and runs async handlers in batches.

One loop runs the sessions with the cluster, and the other runs the async handlers. Waking another
loop costs system calls and GIL switches, so each wake-up delivers everything that has accumulated.
A handler that never suspends does not get a task of its own.
"""

import asyncio
import contextlib
import contextvars
import logging
import time
import types
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable
from typing import Any, Generic, Protocol, TypeVar

log = logging.getLogger("tocsin.worker")

SLICE_S = 0.005  # the longest that the runner calls handlers without yielding to the event loop
_UNBEGUN = object()

_T = TypeVar("_T")


class LoopQueue(Generic[_T]):
    """A thread-safe queue that delivers items to another event loop, in order and in batches.

    Args:
        wake: schedules a function on the receiving loop.
        take: called on that loop with each batch.
    """

    def __init__(
        self,
        wake: Callable[[Callable[[], None]], object],
        take: Callable[[list[_T]], object],
    ) -> None:
        self._wake = wake
        self._take = take
        self._items: deque[_T] = deque()
        # `add` queues an item without waking the receiving loop; the next `send` delivers it. It is
        # the deque's own `append`, which is faster than a wrapper method.
        self.add: Callable[[_T], None] = self._items.append
        # Whether a delivery is scheduled. It needs no lock, as scheduling one twice is harmless.
        self._awake = False

    def put(self, item: _T) -> None:
        """Queues an item, and schedules the delivery of everything that is queued."""
        self._items.append(item)
        self.send()

    def send(self) -> None:
        """Schedules the delivery of the queued items."""
        if self._items and not self._awake:
            self._awake = True
            self._wake(self._deliver)

    def _deliver(self) -> None:
        # Clear the flag first, so that an item added from here on schedules another wake-up.
        self._awake = False
        # This is the only consumer, so the deque cannot shrink during the loop.
        found = [self._items.popleft() for _ in range(len(self._items))]
        if found:
            self._take(found)


class Call(Protocol):
    """An async call for `Runner` to run."""

    name: str  # becomes the name of the asyncio task that runs the call

    def begin(self) -> Coroutine[Any, Any, Any] | None:
        """Returns the coroutine to run, or None to skip the call.

        It is called with the call's own context variables.
        """

    def waits(self, task: asyncio.Task[None]) -> None:
        """Called when the coroutine first suspends. From then on, `task` runs only this call."""

    def done(self, value: Any, error: BaseException | None) -> None:
        """Called when the call ends, with its return value or its exception."""


_C = TypeVar("_C", bound=Call)


class Runner(Generic[_C]):
    """Runs async calls on the current event loop.

    One task runs the calls in sequence. When a call suspends, it keeps that task, and a new task
    continues with the remaining calls. Each call has its own copy of the context variables.

    Args:
        flush: called once after each batch of calls that ended without yielding to the loop.
        new_context: creates the context variables for one call.

    Attributes:
        calls: those that have not begun. Another thread may append, and then schedule `start`.
    """

    def __init__(
        self,
        flush: Callable[[], object] = lambda: None,
        new_context: Callable[[], contextvars.Context] = contextvars.copy_context,
    ) -> None:
        self._new_context = new_context
        self._flush = flush
        self.calls: deque[_C] = deque()
        self._tasks: dict[asyncio.Task[None], _C | None] = {}  # with the latest call of each
        # Identifies the only task that may take calls from `calls`. None if there is no such task.
        self._turn: object | None = None

    def add(self, calls: Iterable[_C]) -> None:
        self.calls.extend(calls)
        self.start()

    def take_back(self, is_overdue: Callable[[_C], bool]) -> list[_C]:
        """Removes the oldest calls while they are overdue. Any thread may call this.

        Each call is either begun or returned, because `popleft` is atomic. If the runner takes an
        overdue call first, the next one is returned in its place.
        """
        taken = []
        with contextlib.suppress(IndexError):
            while is_overdue(self.calls[0]):
                taken.append(self.calls.popleft())
        return taken

    def executing(self, loop: asyncio.AbstractEventLoop) -> _C | None:
        """The call that occupies the runner's loop now, if any. Any thread may call this."""
        task = asyncio.current_task(loop)
        return None if task is None else self._tasks.get(task)

    def start(self) -> None:
        if self._turn is not None or not self.calls:
            return
        self._turn = turn = object()
        task = asyncio.get_running_loop().create_task(self._take(turn))
        self._tasks[task] = None

        def over(task: asyncio.Task[None]) -> None:
            # Clean up here and not in `_take`, because a done callback runs even if the task was
            # cancelled before it started.
            del self._tasks[task]
            self._flush()
            self._end_turn(turn)

        task.add_done_callback(over)

    def _end_turn(self, turn: object) -> None:
        if self._turn is turn:
            self._turn = None
            self.start()

    async def _take(self, turn: object) -> None:
        task = asyncio.current_task()
        assert task is not None, "must run inside an asyncio task"
        until = time.monotonic() + SLICE_S
        while self.calls:
            try:
                call = self._tasks[task] = self.calls.popleft()
            except IndexError:  # `take_back` was faster
                break
            task.set_name(call.name)
            run = self._new_context().run
            try:
                # Start the coroutine in this task instead of creating one for it, because most
                # calls end without suspending.
                coroutine, value = run(_first_step, call)
            except BaseException as error:
                _done(call, None, error)
            else:
                if coroutine is None:
                    if value is not _UNBEGUN:
                        _done(call, value, None)
                else:
                    self._flush()
                    self._end_turn(turn)  # a new task continues with the remaining calls
                    call.waits(task)
                    await _end_of(call, _steps(run, coroutine, value))
                    return
            if task.cancelling():
                # The call cancelled the current task. End this task, so that the cancellation does
                # not reach the next call. A new task takes the remaining calls.
                break
            if time.monotonic() >= until:
                self._flush()
                await asyncio.sleep(0)
                until = time.monotonic() + SLICE_S
        self._end_turn(turn)


def _first_step(call: Call) -> tuple[Coroutine[Any, Any, Any] | None, Any]:
    """Starts a call and runs it until it first suspends.

    Returns:
        The coroutine and what it awaits, if the call suspended. Otherwise None and the call's
            return value, which is `_UNBEGUN` if the call was skipped.
    """
    coroutine = call.begin()
    if coroutine is None:
        return None, _UNBEGUN
    try:
        return coroutine, coroutine.send(None)
    except StopIteration as end:
        # A decorator around the handler returned a coroutine without awaiting it. The caller must
        # run that coroutine next.
        if type(end.value) is types.CoroutineType:
            return end.value, None
        return None, end.value


async def _end_of(call: Call, steps: Awaitable[Any]) -> None:
    try:
        value = await steps
    except BaseException as error:
        _done(call, None, error)
    else:
        _done(call, value, None)


def _done(call: Call, value: Any, error: BaseException | None) -> None:
    """Calls `call.done`. An exception from it is logged, so that other calls continue."""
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
    """Runs the rest of a suspended coroutine in the task that awaits this generator.

    Args:
        run: the `run` method of the coroutine's own `contextvars.Context`.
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
            if type(end.value) is not types.CoroutineType:
                return end.value
            coroutine, awaited = end.value, None
