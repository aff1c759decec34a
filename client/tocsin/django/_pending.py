"""What `trigger` and `cancel` return while the cluster has not answered.

Such a result never guesses. Before the commit, reading it raises, because a wait could never end.
After the commit, reading it waits for the answer.
"""

import contextvars
import dataclasses
import math
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import total_ordering
from typing import Any, cast

from asgiref.sync import sync_to_async
from django import db
from django.db.transaction import TransactionManagementError

from tocsin._event_loop import in_event_loop
from tocsin.client._calling_run import is_in_handler
from tocsin.client._triggered import TriggeredRun
from tocsin.django import _outbox, _store, _tickets
from tocsin.django._testing import refuse_project_cluster
from tocsin.django._tickets import Ticket
from tocsin.django._worker import project_worker
from tocsin.errors import ApiError, WaitTimeout
from tocsin.outbox._sending import is_outage
from tocsin.types import Run
from tocsin.v1 import job_pb2, run_pb2

READ_S = 10.0  # how long reading a field or a count waits for the answer
POLL_S = 0.2

_OF_THE_ANSWER = "replaced", "kept", "repeated"  # A stored run does not have these.


def off_the_loop[T](function: Callable[[], T]) -> T:
    """The ORM refuses an event loop's thread, on which a blocking `trigger` is allowed."""
    if not in_event_loop():
        return function()

    def call() -> T:
        try:
            for alias in _store.aliases():
                _store.use_autocommit(alias)
            return function()
        finally:
            db.connections.close_all()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(contextvars.copy_context().run, call).result()


def run_of(ticket: Ticket, *, has_own_id: bool) -> TriggeredRun:
    """The result of a trigger. `has_own_id` means that the caller chose its request ID."""
    if ticket.is_accepted:
        return _answered(ticket, has_own_id)
    return PendingRun._with(_ticket=ticket, _has_own_id=has_own_id, _client=Waiter())


def count_of(tickets: Sequence[Ticket]) -> int:
    """The result of a cancellation, which may only behave like a number."""
    count = PendingCount(tickets)
    return int(count) if all(each.is_accepted for each in tickets) else cast(int, count)


def _answered(ticket: Ticket, has_own_id: bool) -> TriggeredRun:
    """Returns or raises what `Client.trigger` would for an accepted trigger."""
    run = ticket.answer
    if isinstance(run, ApiError):
        if not (is_in_handler() or ticket.place):
            raise run
        run = run_pb2.Run(name=run.metadata["run"], repeated=True)
    assert isinstance(run, run_pb2.Run), "a trigger is answered with a run"
    if not has_own_id:
        run.repeated = False  # Only another sender of the same row can have repeated a random ID.
    return TriggeredRun._read(run, project_worker()._client())


def _how_to_commit() -> str:
    is_atomic = any(each.in_atomic_block for each in db.connections.all(initialized_only=True))
    if is_atomic and _outbox.open_transaction() is None:  # Only a `TestCase`'s blocks are open.
        return "a TestCase never commits, so use a TransactionTestCase and a tocsin.testing.Cluster"
    return (
        "use its result after the atomic block, or mark the view with "
        "@transaction.non_atomic_requests"
    )


def _await_acceptance(ticket: Ticket, timeout: float | None) -> None:
    """Returns once the cluster has the entry. If another process sent it, there is no answer."""
    if not ticket.is_committed:
        raise TransactionManagementError(
            f"the call to {ticket.entry.job} has no outcome until its transaction commits; "
            + _how_to_commit()
        )
    if ticket.is_accepted:
        return
    if _outbox.is_recording():
        refuse_project_cluster()
    assert ticket.place is not None, "a committed ticket has an answer or a row"
    deadline = time.monotonic() + (math.inf if timeout is None else timeout)
    sender = _tickets.sender(ticket.alias)
    row = _store.rows(ticket.alias).filter(id=ticket.place.id, request_id=ticket.entry.request_id)
    while not ticket.is_accepted and row.exists():
        if isinstance(ticket.answer, ApiError) and not is_outage(ticket.answer):
            error, ticket.answer = ticket.answer, None
            error.add_note("the call stays in the outbox and is retried, so do not repeat it")
            raise error
        left_s = deadline - time.monotonic()
        if left_s <= 0:
            raise WaitTimeout(f"the call to {ticket.entry.job} is still in the outbox", runs=())
        limited = dataclasses.replace(sender, within=min(sender.within, left_s), deadline=deadline)
        if limited.flush([ticket.place], retries_refused=True).left:
            time.sleep(POLL_S)


class PendingRun(TriggeredRun):
    """A trigger that had no answer when `trigger` returned."""

    _ticket: Ticket
    _has_own_id: bool
    _run: Run | None = None

    @property
    def request_id(self) -> str:
        return self._ticket.entry.request_id

    def __repr__(self) -> str:
        return f"<pending run of {self._ticket.entry.job}, request ID {self.request_id}>"

    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def _field(self, name: str) -> Any:
        # A timer that replaces another keeps that one's name.
        if name == "name" and not self._ticket.is_accepted and not self._key():
            return self._own_name()
        run = off_the_loop(lambda: self._accepted(READ_S))
        if name in _OF_THE_ANSWER and not self._ticket.is_accepted:
            raise RuntimeError(f"{name} is unknown, because another process sent this trigger")
        return getattr(run, name)

    def _accepted(self, timeout: float | None) -> Run:
        if self._run is None:
            _await_acceptance(self._ticket, timeout)
            object.__setattr__(self, "_run", self._find())
        assert self._run is not None, "it has just been found"
        return self._run

    def _find(self) -> Run:
        if self._ticket.is_accepted:
            return _answered(self._ticket, self._has_own_id)
        client = project_worker()._client()
        if key := self._key():
            return client.get_by_key(self._ticket.entry.job, key, with_archived=True)
        return client.get_run(self._own_name(), with_archived=True)

    def _key(self) -> str:
        return job_pb2.TriggerJobsRequest.Trigger.FromString(self._ticket.entry.request).key

    def _own_name(self) -> str:
        return f"{self._ticket.entry.job}/manual-{self.request_id}"


def _pending_field(name: str) -> property:
    return property(lambda run: run._field(name))


for _each in dataclasses.fields(Run):
    setattr(PendingRun, _each.name, _pending_field(_each.name))


class Waiter:
    """Waits for runs like the project's client, but first for the acceptance of pending ones."""

    def wait_for_runs(
        self, runs: Iterable[Run], timeout: float | None = None, **options: Any
    ) -> list[Run]:
        start = time.monotonic()
        found = off_the_loop(lambda: [_accepted(run, _left(timeout, start)) for run in runs])
        return project_worker()._client().wait_for_runs(found, _left(timeout, start), **options)

    async def _wait_async(self, run: Run, timeout: float | None, **options: Any) -> Run:
        start = time.monotonic()
        found = await sync_to_async(_accepted)(run, timeout)
        return await project_worker()._client()._wait_async(found, _left(timeout, start), **options)


def _accepted(run: Run, timeout: float | None) -> Run:
    return run._accepted(timeout) if isinstance(run, PendingRun) else run


def _left(timeout: float | None, start: float) -> float | None:
    return None if timeout is None else max(0.0, start + timeout - time.monotonic())


@total_ordering
class PendingCount:
    """The count of a cancellation that had no answer when `cancel` returned."""

    def __init__(self, tickets: Sequence[Ticket]) -> None:
        self._tickets = tickets

    def __index__(self) -> int:
        if not all(each.is_accepted for each in self._tickets):
            off_the_loop(self._await_all)
        counts = [each.answer for each in self._tickets if isinstance(each.answer, int)]
        if len(counts) < len(self._tickets):
            raise RuntimeError(
                "the count is unknown, because another process sent the cancellation"
            )
        return sum(counts)

    def _await_all(self) -> None:
        start = time.monotonic()
        for ticket in self._tickets:
            _await_acceptance(ticket, _left(READ_S, start))

    def __bool__(self) -> bool:
        return bool(int(self))

    def __eq__(self, other: object) -> bool:
        return int(self) == other

    def __lt__(self, other: float) -> bool:
        return int(self) < other

    def __add__(self, other: int) -> int:
        return int(self) + other

    __radd__ = __add__

    def __hash__(self) -> int:
        return hash(int(self))

    def __repr__(self) -> str:
        if all(isinstance(each.answer, int) for each in self._tickets):
            return str(int(self))
        return "<pending count>"
