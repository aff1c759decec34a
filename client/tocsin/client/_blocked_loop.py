"""Guards a blocking wait that is made on the event loop of a worker's async handlers.

Such a wait stops those handlers until it returns. If the awaited run needs one of them, it would
never return.
"""

import asyncio
import logging
import weakref
from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Protocol

from tocsin.errors import ApiError
from tocsin.types import AttemptOutcome, Run, RunState, WorkerInfo

CHECK_EVERY_S = 2.0  # long enough for the report of a handler that has just ended to arrive
OTHERS_WITHIN_S = 30.0  # for another worker with the same handler to take a run

_REMEDY = "use `await run.wait_async()` or an AsyncClient"

# Inside a call of the blocking client: the event loop that the call blocks, if any.
BLOCKED: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("tocsin.blocked", default=None)


class Source(Protocol):
    async def get_run(self, name: str, *, with_archived: bool = True) -> Run: ...

    async def list_workers(self, *, queue: str = "") -> list[WorkerInfo]: ...


@dataclass(eq=False, kw_only=True)
class LoopWorker:
    """A worker of this process, and the handlers that it runs on its event loop."""

    worker_id: str
    instance_id: str
    queues: Callable[[], Collection[str]]
    async_handlers: Collection[str]
    is_serving: Callable[[], bool]
    warned_jobs: set[str] = field(default_factory=set)

    def would_run(self, run: Run) -> bool:
        return run.queue in self.queues() and run.handler in self.async_handlers


_workers: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, weakref.WeakSet[LoopWorker]]
_workers = weakref.WeakKeyDictionary()


def register(worker: LoopWorker) -> None:
    """Records that the worker uses the running loop, for as long as the caller keeps `worker`."""
    _workers.setdefault(asyncio.get_running_loop(), weakref.WeakSet()).add(worker)


def blocked_workers() -> list[LoopWorker]:
    """The workers whose async handlers cannot run until the current call returns."""
    loop = BLOCKED.get()
    if loop is None:
        return []
    return [each for each in _workers.get(loop, ()) if each.async_handlers and each.is_serving()]


async def guard(
    source: Source, workers: Sequence[LoopWorker], job: str, awaited: Callable[[], list[Run]]
) -> None:
    """Warns once for each job, and then checks its awaited runs until it is cancelled.

    Raises:
        RuntimeError: a run needs one of the blocked `workers`.
    """
    _warn(workers[0], job)
    checks_without_progress = 0
    unfinished_count = len(awaited())
    while True:
        await asyncio.sleep(CHECK_EVERY_S)
        runs = awaited()
        if len(runs) < unfinished_count:
            unfinished_count = len(runs)
            checks_without_progress = 0
        own = [run for run in runs if any(worker.would_run(run) for worker in workers)]
        if not own or any(_is_running_elsewhere(run, workers) for run in runs):
            continue
        try:
            run = await source.get_run(own[0].name)  # the wait's own copy can be out of date
        except ApiError:
            continue
        if run.state.is_final or _is_running_elsewhere(run, workers):
            continue
        if _is_ready(run):
            checks_without_progress += 1
        is_overdue = checks_without_progress * CHECK_EVERY_S > OTHERS_WITHIN_S
        if is_overdue or not await _may_run_elsewhere(source, run, workers):
            raise RuntimeError(
                f"this wait blocks the event loop that {run.name} needs for its async handler "
                f"{run.handler!r}: {_REMEDY}. The run was not cancelled"
            )


def _warn(worker: LoopWorker, job: str) -> None:
    if job not in worker.warned_jobs:
        worker.warned_jobs.add(job)
        logging.getLogger("tocsin.client").warning(
            "a wait for a run of %s blocks all async handlers of this worker: %s",
            job,
            _REMEDY,
        )


def _is_running_elsewhere(run: Run, workers: Sequence[LoopWorker]) -> bool:
    if run.state is not RunState.LEASED or not run.attempts:
        return False
    return all(run.attempts[-1].worker_id != worker.worker_id for worker in workers)


def _is_ready(run: Run) -> bool:
    """Whether the run waits for a worker, and not for its children, its time or a backoff."""
    if run.children is not None:
        return False
    if run.attempts:
        return run.state is RunState.LEASED or run.attempts[-1].outcome is AttemptOutcome.RELEASED
    return run.due_time is None or run.due_time <= datetime.now(UTC)


async def _may_run_elsewhere(source: Source, run: Run, workers: Sequence[LoopWorker]) -> bool:
    """Whether another worker offers the run's handler. True if that is not known."""
    try:
        listed = await source.list_workers(queue=run.queue)
    except ApiError:
        return True
    blocked = {worker.instance_id for worker in workers}
    # A secured cluster lists an instance as PRINCIPAL/ID.
    offering = {
        each.instance_id.rpartition("/")[2] for each in listed if run.handler in each.handlers
    }
    # A list without these workers is incomplete, as it is just after a failover.
    return not offering or not offering <= blocked
