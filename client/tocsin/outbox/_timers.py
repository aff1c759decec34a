"""Keeps a timer from running while its cancellation or move still waits in an outbox.

The worker decides nothing itself. It sends the rows of the run's key, and the cluster cancels the
run if one of them calls for that. So a row means the same whoever sends it, and one that was
accepted, such as the run's own trigger, changes nothing.

Another sender may have sent and deleted a row since the grant. The worker therefore asks the leader
about the run after it has read the table. If either step fails, the run snoozes, which uses no
attempt. No step compares the times of two clocks.
"""

import asyncio
import contextlib
import contextvars
import functools
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

from tocsin._event_loop import in_event_loop
from tocsin.client import Client
from tocsin.context import Context
from tocsin.errors import Snooze
from tocsin.outbox._entries import Entry, timer_lane
from tocsin.outbox._order import ID_MAX, PAGE_ROWS, Place, Sender, Store
from tocsin.outbox._sending import Answer, is_accepted

STEP_S = 5.0  # the longest wait for the tables, and then for the leader
SNOOZE_S_MAX = 30
THREADS = 4  # They are not the attempts' own, because a database that hangs would keep those.

type _Stores = Callable[[], contextlib.AbstractContextManager[Iterable[Store]]]


def check_timer(
    ctx: Context, client: Callable[[], Client], stores: _Stores
) -> Awaitable[None] | None:
    """Stops a timer that was cancelled or moved before it was due. A run without a key passes.

    Return its result from a hook of `Worker.before_attempt`.

    Args:
        client: Returns the client. It is called only if there are rows to send.
        stores: Returns a context manager that gives the stores. They are used on another thread.

    Raises:
        Cancelled: The run was cancelled, or its key has a newer run instead.
        Snooze: A table cannot be read, or a row of the key cannot be sent yet.
    """
    if not ctx.key:
        return None
    steps = _steps(ctx, client, stores)
    if in_event_loop():
        return _wait_async(ctx, steps)
    for step in steps:
        with _snoozing(ctx, step):
            step.result(_patience_s(ctx))
    return None


async def _wait_async(ctx: Context, steps: Iterable[Future[None]]) -> None:
    for step in steps:
        with _snoozing(ctx, step):
            await asyncio.wait_for(asyncio.wrap_future(step), _patience_s(ctx))


def _steps(ctx: Context, client: Callable[[], Client], stores: _Stores) -> Iterator[Future[None]]:
    variables = contextvars.copy_context()  # They name the lease, which allows the calls.
    yield _threads().submit(variables.run, _send_changes, ctx, client, stores)
    yield ctx.control.catch_up()
    ctx.check()


def _send_changes(ctx: Context, client: Callable[[], Client], stores: _Stores) -> None:
    with stores() as opened:
        for store in opened:
            if changes := _changes(ctx, store):
                _send(ctx, client(), store, changes)


def _changes(ctx: Context, store: Store) -> list[Place]:
    """The key's rows from before the run was due.

    A later row must not hold the run, because it may be waiting for the room that the run takes.
    """
    places = store.in_lanes([timer_lane(ctx.job, ctx.key)], ID_MAX, PAGE_ROWS)
    if not places:
        return []
    names = ctx.job, ctx.job.partition("/")[2]
    entries = store.load([each.id for each in places])
    ids = {id for id, each in entries.items() if each.job in names and each.age >= _lateness_s(ctx)}
    return [each for each in places if each.id in ids]


def _send(ctx: Context, client: Client, store: Store, changes: list[Place]) -> None:
    def answered(id: int, entry: Entry, answer: Answer) -> None:
        if not is_accepted(answer):  # Only the relay stores an error, as this lease may have ended.
            raise _snooze(ctx, f"{_waiting(id, store)}: {answer}")

    deadline = time.monotonic() + STEP_S
    sender = Sender(client, store, within=STEP_S, deadline=deadline, answered=answered)
    if left := sender.flush(changes, retries_refused=True).left:
        raise _snooze(ctx, _waiting(left[0].id, store))
    if ctx.part:  # The leader cancels the parts of a cancelled run in a later step.
        raise Snooze(1, "the outbox had a change of this key")


def _waiting(id: int, store: Store) -> str:
    return f"a change of this key waits for row {id} of {store}"


def _lateness_s(ctx: Context) -> float:
    """By the cluster's clock. It leaves out the time since the grant, and so is never too high."""
    assert ctx.grant_time, "a run with a key has the time of its grant"
    assert ctx.due_time, "every run has a due time"
    return (ctx.grant_time - ctx.due_time).total_seconds()


@contextlib.contextmanager
def _snoozing(ctx: Context, step: Future[None]) -> Iterator[None]:
    """Turns the failure of a step into a snooze, because the timer may have been cancelled."""
    try:
        yield
    except Snooze:
        raise
    except Exception as error:
        problem = str(error) or "no answer in time"
        raise _snooze(ctx, f"cannot check for a change of this key: {problem}") from error
    finally:
        step.cancel()


def _snooze(ctx: Context, message: str) -> Snooze:
    return Snooze(min(1 + ctx.snooze_count, SNOOZE_S_MAX), message)


def _patience_s(ctx: Context) -> float:
    """A step must not use up the attempt's time, because a timeout counts as an attempt."""
    return min(STEP_S, ctx.control.remaining() / 2)


@functools.cache
def _threads() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(THREADS, thread_name_prefix="tocsin-timers")
