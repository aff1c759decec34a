"""Maps functions to the handler names under which workers registered them, to build jobs.

`Worker.add_handler` fills this registry, which is local to the process. A program that applies jobs
by function must therefore import the module that registers their handlers.
"""

from __future__ import annotations

import contextlib
import dataclasses
import weakref
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, NamedTuple, TypedDict, cast

from tocsin import _values
from tocsin._signature import Parameters, misfit, signature_of
from tocsin.calendar import OnExcluded
from tocsin.errors import NotAHandler
from tocsin.params import Param
from tocsin.schedule import At, Cron, Every, Schedule
from tocsin.types import After, Job, MisfirePolicy, Need, Notify, OverlapPolicy, RetryPolicy

DEFAULT_QUEUE = "default"

_FILE_WORDS = {
    "cron": "schedule=Cron(...)",
    "every": "schedule=Every(...)",
    "tz": "schedule=Cron(..., time_zone=...)",
    "max_attempts": "retry_policy=RetryPolicy(max_attempts=...)",
}


class _Declared(NamedTuple):
    raw: bool
    queues: Sequence[str]  # the queues that its worker serves


_declared: weakref.WeakKeyDictionary[Any, dict[str, _Declared]] = weakref.WeakKeyDictionary()


class JobFields(TypedDict, total=False):
    """The other `Job` fields that `apply_job` accepts with `handler=`."""

    schedules: Sequence[Schedule]
    after: Sequence[After | str]
    needs: Sequence[Need | str]
    needs_timeout: timedelta | None
    queue: str
    payload: bytes
    content_type: str
    retry_policy: RetryPolicy | None
    attempt_timeout: timedelta | None
    lease_duration: timedelta | None
    priority: int | None
    overlap_policy: OverlapPolicy
    misfire_policy: MisfirePolicy
    misfire_grace: timedelta | None
    catchup_limit: int
    labels: Mapping[str, str]
    jitter: timedelta | None
    must_succeed_within: timedelta | None
    max_runs: int
    keep_runs: int
    uncounted_drains: int
    finish_within: timedelta | None
    pause_after_failures: int
    start_paused: bool
    params: Sequence[Param]
    parts: int | Sequence[str]
    each_host: bool | Mapping[str, str]
    max_parallel: int
    tolerate: int
    stop_on_failure: bool
    host_wait: timedelta | None
    start_deadline: timedelta | None
    max_concurrent_runs: int
    concurrency_key: str
    max_concurrent_per_key: int
    exclusions: Sequence[str]
    on_excluded: OnExcluded
    notify: Notify | None
    description: str
    etag: int


def declare(
    function: Callable[..., Any], name: str, *, raw: bool, queues: Sequence[str] = (DEFAULT_QUEUE,)
) -> None:
    """Records that a worker registered `function` as the handler `name`."""
    with contextlib.suppress(TypeError):  # not weakly referenceable; jobs must use its name
        _declared.setdefault(_plain(function), {})[name] = _Declared(raw, queues)


def job_of(
    job: Job | str | None,
    handler: Callable[..., Any] | str | None,
    schedule: Schedule | Sequence[Schedule],
    args: Mapping[str, Any] | None,
    fields: JobFields,
) -> Job:
    """The job that the arguments of `apply_job` describe.

    Raises:
        NotAHandler: no worker has declared the function, or several have, under different names;
            or its worker serves several queues, and the job names none.
        TypeError: arguments that do not belong together, or `args` do not fit the function.
        ValueError: `args` are not JSON.
    """
    if isinstance(job, Job):
        if handler is not None or schedule != () or args is not None or fields:
            raise TypeError(
                "a Job cannot be combined with other fields: pass a Job, or a name and handler=..."
            )
        return job
    if handler is None:
        raise TypeError("apply_job takes a Job, or handler=... with a function or a name")
    if "name" in fields:
        if job is not None:
            raise TypeError(f"the job has two names: {job!r} and {dict(fields)['name']!r}")
        others: dict[str, Any] = dict(fields)
        job, fields = str(others.pop("name")), cast("JobFields", others)
    for key in fields.keys() & _FILE_WORDS.keys():
        raise TypeError(
            f"{key} is a key of job files and @worker.job; here, use {_FILE_WORDS[key]}"
        )
    if "schedules" in fields and schedule != ():
        raise TypeError("give schedule or schedules, not both")
    if args is not None and "payload" in fields:
        raise TypeError("args and payload are mutually exclusive")
    if isinstance(handler, str):
        name = handler
    else:
        name, (raw, queues) = _name_of(handler)
        if "queue" not in fields and queues and DEFAULT_QUEUE not in queues:
            fields = {**fields, "queue": _only(queues, name)}
        if args is not None and raw:
            raise TypeError(f"handler {name!r} takes raw bytes: pass payload, not args")
        if not raw and "payload" not in fields:
            params = {
                each.name: None for each in fields.get("params", ()) if isinstance(each, Param)
            }
            _check_fit(handler, name, {**(args or {}), **params})
    schedule = fields.get("schedules", schedule)
    schedules = (schedule,) if isinstance(schedule, Cron | Every | At | str) else tuple(schedule)
    if args is not None:
        fields = {**fields, "payload": _json(args, handler)}
    complete: JobFields = {**fields, "schedules": schedules}
    return Job(name=job or name, handler=name, **complete)


def _only(queues: Sequence[str], name: str) -> str:
    if len(queues) > 1:
        told = " and ".join(map(repr, queues))
        raise NotAHandler(
            f"the worker of handler {name!r} serves {told}: choose one with queue='...'"
        )
    return queues[0]


def _name_of(function: Callable[..., Any]) -> tuple[str, _Declared]:
    try:
        names = _declared.get(_plain(function), {})
    except TypeError:
        names = {}
    called = getattr(function, "__qualname__", None) or repr(function)
    if not names:
        raise NotAHandler(
            f"{called} is not declared as a handler: use @worker.handler or worker.add_handler "
            "before applying the job, or pass handler='...' for a handler in another program"
        )
    if len(names) > 1:
        told = " and ".join(map(repr, sorted(names)))
        raise NotAHandler(f"{called} is declared as {told}: choose one with handler='...'")
    return next(iter(names.items()))


def _check_fit(function: Callable[..., Any], name: str, args: Mapping[str, Any]) -> None:
    try:
        if hasattr(function, "_tocsin_declared"):  # by `Worker.job`, so the context is optional
            Parameters(function).signature.bind(**args)
        else:
            signature_of(function).bind(None, **args)
    except TypeError as error:
        raise TypeError(
            f"args do not match the parameters of handler {name!r}: {misfit(error)}"
        ) from None
    except ValueError:
        return  # it has no signature to check


def _json(args: Mapping[str, Any], handler: Callable[..., Any] | str) -> bytes:
    try:
        if callable(handler) and hasattr(handler, "_tocsin_declared"):
            args = Parameters(handler).forms(args)
        return _values.encode_arguments(args)
    except (TypeError, ValueError) as error:
        raise ValueError(f"args cannot be sent as JSON: {error}") from None


def _plain(function: Any) -> Any:
    """The function behind a bound method, as each attribute access creates a new method object."""
    return getattr(function, "__func__", function)


def with_overlap_for_needs(job: Job) -> Job:
    """For an edit that names no overlap policy: adding `needs` replaces the usual default."""
    if job.needs and job.overlap_policy is OverlapPolicy.QUEUE_ONE:
        return dataclasses.replace(job, overlap_policy=OverlapPolicy.QUEUE_ALL)
    return job
