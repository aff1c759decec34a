"""Remembers a test's triggers and cancellations, for `tocsin.django.triggered`.

The list is in memory, because a `SimpleTestCase` has no database. A call inside a transaction also
has its row in the outbox, and only the table knows whether a rollback has undone it.

No runner tells a library that a test has started. So each use asks which test is running, and the
list starts again when the answer changes.
"""

import json
import os
import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any

lazy from django.db import transaction

from tocsin.django._testing import is_test
from tocsin.worker._declaring._declared import Triggering, param_values
lazy from tocsin.django import _store, _task_jobs
lazy from tocsin.django._tickets import Ticket
lazy from tocsin.outbox import Entry
lazy from tocsin.v1 import job_pb2

type _Ticket = Ticket  # A dataclass would evaluate the name, which needs Django's models.


@dataclass(frozen=True, kw_only=True)
class RecordedCall:
    """A trigger or a cancellation that a test has caused.

    Attributes:
        job: The job's name, without its namespace if the declaration gives none.
        arguments: What the function would receive, by name. Its own defaults are left out.
        is_cancel: It is a cancellation of `key`.
        key, at, delay, priority: The options of `using`, or None.
        keep_existing, keep_unfinished: Likewise, or False.
        request_id: The one that `using` gave, or else a random one.
    """

    job: str
    arguments: dict[str, Any] = field(default_factory=dict)
    is_cancel: bool = False
    key: str | None = None
    at: datetime | None = None
    delay: timedelta | None = None
    priority: int | None = None
    keep_existing: bool = False
    keep_unfinished: bool = False
    request_id: str


@dataclass(frozen=True)
class _Call:
    ticket: _Ticket
    time: datetime
    # In a transaction without an outbox, a commit hook. A rollback drops Django's reference to it.
    hook: weakref.ref[Callable[[], None]] | None


_lock = threading.Lock()
_test: tuple[str, object] = ("", None)
_calls: list[_Call] = []


def note(tickets: Sequence[Ticket], joined: str | None) -> None:
    """Records calls that were made in the transaction of the database `joined`, or in none."""
    hook = None
    if joined is not None and not (tickets[0].place or tickets[0].is_committed):

        def committed() -> None: ...

        transaction.on_commit(committed, using=joined)
        hook = weakref.ref(committed)
    _of_this_test().extend(_Call(each, datetime.now(UTC), hook) for each in tickets)


def calls() -> list[_Call]:
    """The running test's calls that no rollback has undone, in order."""
    made = list(_of_this_test())
    stored = [each.ticket for each in made if each.ticket.place]
    # SQLite gives the ID of a row that was rolled back to the next row.
    owners = {(each.alias, each.place.id): each for each in stored if each.place}
    kept: set[int] = set()
    for alias in {each.alias for each in stored if not each.is_accepted}:
        ids = _store.rows(alias).values_list("id", flat=True)
        kept.update(id(owners[alias, row]) for row in ids if (alias, row) in owners)

    def stands(call: _Call) -> bool:
        if call.ticket.place:
            return call.ticket.is_accepted or id(call.ticket) in kept
        return call.ticket.is_committed or (call.hook is not None and call.hook() is not None)

    return list(filter(stands, made))


def triggered(job: Any) -> list[RecordedCall]:
    if not is_test():
        raise RuntimeError("triggers are recorded only under Django's test runner or pytest-django")
    if hasattr(job, "_tocsin_triggering"):
        own = job._tocsin_triggering
        return [_decoded(own, each) for each in _entries() if each.job == own.declared_name]
    if not hasattr(job, "enqueue"):
        raise TypeError(f"{job!r} has neither @worker.job nor @task")
    return _enqueued(job)


def _entries() -> list[Entry]:
    return [each.ticket.entry for each in calls()]


def _enqueued(task: Any) -> list[RecordedCall]:
    if not _task_jobs.backends():
        raise RuntimeError("settings.TASKS does not name tocsin.django.tasks.Backend")
    jobs = {each.triggering.declared_name: each for each in _task_jobs.jobs_of(task)}
    found = []
    for entry in _entries():
        if job := jobs.get(entry.job):
            call = _decoded(job.triggering, entry)
            found.append(replace(call, arguments=job.parameters.by_name(call.arguments)))
    return found


def _decoded(own: Triggering, entry: Entry) -> RecordedCall:
    if entry.is_cancel:
        [key] = job_pb2.CancelByKeyRequest.FromString(entry.request).keys
        return RecordedCall(job=entry.job, is_cancel=True, key=key, request_id=entry.request_id)
    message = job_pb2.TriggerJobsRequest.Trigger.FromString(entry.request)
    arguments = json.loads(message.payload_override or own.job_payload or b"{}")
    arguments |= json.loads(message.args or "{}")
    arguments |= param_values(own.job_params, dict(message.params))
    return RecordedCall(
        job=entry.job,
        arguments=own.parameters.decode(arguments),
        key=message.key or None,
        at=message.due_time.ToDatetime(UTC) if message.HasField("due_time") else None,
        delay=message.delay.ToTimedelta() if message.HasField("delay") else None,
        priority=message.priority if message.HasField("priority") else None,
        keep_existing=message.keep_existing,
        keep_unfinished=message.keep_unfinished,
        request_id=entry.request_id,
    )


def _of_this_test() -> list[_Call]:
    global _test, _calls
    # pytest's variable ends with the phase. A fixture's calls belong to the test that uses it.
    name, case = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0], _running_case()
    with _lock:
        if name != _test[0] or case is not _test[1]:
            _test, _calls = (name, case), []
        return _calls


def _running_case() -> object:
    """The `unittest.TestCase` that runs. Async tests and live servers call from other threads."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None and frame.f_code.co_qualname != "TestCase.run":
        frame = frame.f_back
    return frame and frame.f_locals["self"]
