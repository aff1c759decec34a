"""Maps functions to the handler names under which workers registered them, to build jobs.

`Worker.add_handler` fills this registry, which is local to the process. A program that applies jobs
by function must therefore import the module that registers their handlers.
"""

import contextlib
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from tocsin import _parts, _values
from tocsin._signature import Parameters, misfit, signature_of
from tocsin.client._job_keys import to_attributes
from tocsin.errors import NotAHandler
from tocsin.params import Param
from tocsin.schedule import At, Cron, Every, Schedule
from tocsin.types import Job

DEFAULT_QUEUE = "default"
_BUILT_IN_WORK = {"command", "url", "http", "kubernetes"}


class _Declared(NamedTuple):
    raw: bool
    queues: Sequence[str]  # the queues that its worker serves
    parts: Callable[..., Any] | None  # the function that lists its parts


_declared: weakref.WeakKeyDictionary[Any, dict[str, _Declared]] = weakref.WeakKeyDictionary()


def declare(
    function: Callable[..., Any],
    name: str,
    *,
    raw: bool,
    queues: Sequence[str] = (DEFAULT_QUEUE,),
    parts: Callable[..., Any] | None = None,
) -> None:
    """Records that a worker registered `function` as the handler `name`."""
    with contextlib.suppress(TypeError):  # not weakly referenceable; jobs must use its name
        _declared.setdefault(_plain(function), {})[name] = _Declared(raw, queues, parts)


def parts_function(handler: Callable[..., Any]) -> Callable[..., Any] | None:
    """The function that was registered to list a handler's parts. Raises NotAHandler."""
    return _name_of(handler)[1].parts


def job_of(
    job: Job | str | None,
    handler: Callable[..., Any] | str | None,
    schedule: Schedule | Sequence[Schedule],
    args: Mapping[str, Any] | None,
    fields: Mapping[str, Any],
) -> Job:
    """The job that the arguments of `apply_job` describe.

    Raises:
        NotAHandler: no worker has declared the function, or several have, under different names;
            or its worker serves several queues, and the job names none.
        TypeError: arguments that do not belong together, or `args` do not fit the function.
        ValueError: `args` are not JSON, or a job file's key has an invalid value.
    """
    if isinstance(job, Job):
        if handler is not None or schedule != () or args is not None or fields:
            raise TypeError(
                "a Job cannot be combined with other fields: pass a Job, or a name and handler=..."
            )
        return job
    if "name" in fields:
        if job is not None:
            raise TypeError(f"the job has two names: {job!r} and {dict(fields)['name']!r}")
        others: dict[str, Any] = dict(fields)
        job, fields = str(others.pop("name")), others
    if handler is None and (job is None or not fields.keys() & _BUILT_IN_WORK):
        raise TypeError(
            "apply_job takes a Job, or handler=... with a function or a name, "
            "or a name with command=... or url=..."
        )
    if handler is None and args is not None:
        raise TypeError("args needs a handler")
    if callable(fields.get("parts")):
        raise TypeError("a parts function belongs to the handler: @worker.handler(parts=...)")
    fields = to_attributes(fields, _name_of(handler)[0] if callable(handler) else handler)
    built_in: str = fields.pop("handler", "")
    if handler is None:
        handler = built_in
    if "schedules" in fields and schedule != ():
        raise TypeError("give schedule, or keys such as cron and schedules, not both")
    if args is not None and "payload" in fields:
        raise TypeError("args and payload are mutually exclusive")
    if isinstance(handler, str):
        name = handler
    else:
        name, (raw, queues, lister) = _name_of(handler)
        if lister is not None:
            fields = {"parts": _parts.LISTED, **fields}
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
    complete: dict[str, Any] = {**fields, "schedules": schedules}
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
