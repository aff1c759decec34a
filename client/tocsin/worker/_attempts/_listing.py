"""Runs the function that lists a run's parts.

The function is wrapped in a raw handler with the options of the job's own handler. Hooks, timeouts,
processes and retry rules therefore apply to it without knowing about listings.
"""

import contextlib
import functools
import inspect
from collections.abc import AsyncIterable, Callable, Iterator
from dataclasses import replace
from inspect import Parameter
from typing import Any

from tocsin import _parts
from tocsin._signature import Parameters, signature_of
from tocsin.context import Context
from tocsin.errors import AttemptFailed, Permanent
from tocsin.v1 import worker_pb2
from tocsin.worker._attempts import _process, _returned
from tocsin.worker._attempts._arguments import EncodedList, call_arguments, received_by
from tocsin.worker._attempts._handler import Handler
from tocsin.worker._capture._environment import environment
from tocsin.worker._capture._secrets import Masker, revealed

SUFFIX = f"@{_parts.LISTING}"  # of a listing's run name; no other part begins with an underscore

# Kinds of error. Both are retryable, because another worker may have the matching code.
LISTING_MISSING = "listing-missing"
PARTS_MISSING = "parts-missing"

_Function = Callable[..., Any]


def check(name: str, handler: _Function, lister: object, *, in_process: bool) -> None:
    """Raises TypeError or ValueError unless `lister` can list the parts of this handler."""
    if not callable(lister):
        raise TypeError(
            f"parts of handler {name!r} must be a function, got {type(lister).__name__}: pass the "
            "function without calling it, or set fixed parts on the job"
        )
    if in_process and not _process.is_importable(lister):
        raise ValueError(
            f"the parts function of handler {name!r} cannot be imported by another process: "
            "executor='process' needs a function at the top level of a module"
        )
    wanted = Parameters(lister).signature.parameters.values()
    offered = signature_of(handler).parameters
    takes_any = any(each.kind is Parameter.VAR_KEYWORD for each in offered.values())
    if takes_any or hasattr(lister, "__wrapped__"):  # A decorator may supply arguments.
        return
    for each in wanted:
        is_required = each.default is Parameter.empty and each.kind is not Parameter.VAR_KEYWORD
        if is_required and each.name not in offered:
            raise TypeError(
                f"the parts function of handler {name!r} needs {each.name!r}: it can take only "
                "ctx and the handler's own arguments"
            )


def handler_for(run: str, handler: Handler) -> Handler:
    """Returns what to call for a run: the handler, its listing, or a refusal."""
    if run.endswith(SUFFIX):
        return listing_of(handler)
    if "@" in run or handler.raw:  # A raw handler, such as `shell`, serves every kind of job.
        return handler
    # With an empty `ctx.part`, the handler could succeed without doing any part's work.
    return _refusal(
        handler,
        PARTS_MISSING,
        "has a parts function, but this run has no parts: set `parts: {listed: true}` "
        "(--parts-listed) on the job, or sync it",
    )


def listing_of(handler: Handler) -> Handler:
    """Returns a raw handler that calls this one's `parts` function."""
    lister = handler.parts
    if lister is None:
        problem = (
            "has no function that lists its parts: register it with parts=FUNCTION, "
            "and restart the worker with the new code"
        )
        return _refusal(handler, LISTING_MISSING, problem)
    is_async = inspect.iscoroutinefunction(lister) or inspect.isasyncgenfunction(lister)
    if is_async and not handler.in_process:
        on_loop = functools.partial(_list_async, handler)
        return replace(handler, function=on_loop, raw=True, interrupt=False)
    return replace(handler, function=functools.partial(_list, handler), raw=True)


def has_secret(name: str, *maskers: Masker | None) -> bool:
    """Whether a listed name would disclose a secret, in a run's name or in an error."""
    if _parts.NAME.fullmatch(name):
        # An ID may resemble a piece of a secret by chance, which must not stop its job.
        return any(each.has_whole_secret(name) for each in maskers if each)
    text = name.encode(errors="replace").decode()
    return any(each.mask(text) != text for each in maskers if each)


@contextlib.contextmanager
def failing_if_invalid() -> Iterator[None]:
    try:
        yield
    except _parts.InvalidPartsError as error:
        raise Permanent(str(error), kind=_parts.INVALID) from None


def _refusal(handler: Handler, kind: str, problem: str) -> Handler:
    def refuse(context: Context, payload: bytes) -> None:
        message = f"handler {handler.name!r} of worker {context.worker_id} {problem}"
        raise AttemptFailed(message, kind=kind)

    async def refuse_async(context: Context, payload: bytes) -> None:
        refuse(context, payload)

    # Hooks may expect to run where the handler does.
    function = refuse_async if handler.is_async else refuse
    return Handler(name=handler.name, function=function, raw=True)


def _list(handler: Handler, context: Context, payload: bytes) -> object:
    """Returns the encoded list, or a coroutine for it, which the attempt then awaits."""
    items = _call(handler, context, payload)
    is_only_async = isinstance(items, AsyncIterable) and not hasattr(items, "__iter__")
    if inspect.iscoroutine(items) or is_only_async:
        return _read_async(context, items)
    return _read(context, items)


async def _list_async(handler: Handler, context: Context, payload: bytes) -> EncodedList:
    return await _read_async(context, _call(handler, context, payload))


def _call(handler: Handler, context: Context, payload: bytes) -> object:
    """Calls the `parts` function with those of the handler's arguments that it takes."""
    assert handler.parts is not None, "`listing_of` checked it"
    call = call_arguments(handler.name, handler.function, context, payload, raw=handler.raw)
    keywords = received_by(handler.function, call.keywords)
    bound = signature_of(call.func).bind(*call.args, **keywords)
    bound.apply_defaults()
    offered = bound.arguments | keywords

    lister = Parameters(handler.parts)
    arguments: dict[str, Any] = {}
    for name, parameter in lister.signature.parameters.items():
        if parameter.kind is Parameter.VAR_KEYWORD:
            arguments |= keywords
        elif name in offered:
            arguments[name] = offered[name]
    return lister.call(context, arguments)


def _read(context: Context, items: object) -> EncodedList:
    if isinstance(items, _parts.PartList):  # A built-in worker has checked it.
        return _encoded(context, items)
    names = _parts.ListBuilder(_has_known_secret)
    try:
        with failing_if_invalid():
            for item in _parts.iterable(items):
                context.check()
                names.add(item)
    finally:
        if inspect.isgenerator(items):
            items.close()  # while the hooks still hold its database connection
    return _encoded(context, names.result())


async def _read_async(context: Context, returned: object) -> EncodedList:
    items = await _returned.awaited(returned)
    if not isinstance(items, AsyncIterable):
        return _read(context, items)
    names = _parts.ListBuilder(_has_known_secret)
    try:
        with failing_if_invalid():
            async for item in items:
                context.check()
                names.add(item)
    finally:
        if inspect.isasyncgen(items):
            await items.aclose()
    return _encoded(context, names.result())


def _has_known_secret(name: str) -> bool:
    return has_secret(name, revealed.masker, environment.masker)


def _encoded(context: Context, found: _parts.PartList) -> EncodedList:
    context.check()  # A function that was asked to stop may have returned only some names.
    note = f"listed {_counted(len(found.names), 'part')}"
    if found.duplicate_count:
        note += f"; ignored {_counted(found.duplicate_count, 'duplicate')}"
    context.control.log(f"[tocsin: {note}]\n".encode())
    return EncodedList(worker_pb2.Completions.PartList(names=found.names).SerializeToString())


def _counted(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{count or 'no'} {noun}s"
