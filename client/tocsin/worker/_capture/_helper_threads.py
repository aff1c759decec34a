"""Links threads to the attempt that started them, so their log records reach its run log.

By default, threads do not inherit context variables. `install` therefore wraps `Thread.start` and
`ThreadPoolExecutor.submit`. When a handler calls either, the wrapper records which attempt the
thread belongs to. It does nothing outside an attempt. A stopped attempt's report also waits for the
calls that it has submitted.

Under `PYTHON_THREAD_INHERIT_CONTEXT=1`, a shared thread would belong for ever to the attempt that
started it. It therefore starts with an empty context, as it does by default.
"""

import concurrent.futures
import contextvars
import functools
import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from tocsin.context import Control, current


@dataclass(slots=True)
class _Call:
    """A function that an attempt has submitted to a pool."""

    owner: weakref.ref[Control]
    thread_id: int = 0  # until it starts


_owners: weakref.WeakKeyDictionary[threading.Thread, weakref.ref[Control]] = (
    weakref.WeakKeyDictionary()
)
_calls: dict[concurrent.futures.Future[Any], _Call] = {}  # until they end
_local = threading.local()


def current_control() -> Control | None:
    """Returns the `Control` of the attempt that this task or thread belongs to, or None."""
    try:
        return current().control
    except LookupError:
        owner = _owners.get(threading.current_thread()) if _owners else None
        return None if owner is None else owner()


def unfinished_call(control: Control) -> tuple[concurrent.futures.Future[Any], int] | None:
    """An attempt's newest unfinished call in a pool, and the ID of a busy thread, or else 0."""
    newest, thread_id = None, 0
    for future, call in _calls.copy().items():
        if call.owner() is control and not future.done():
            newest = future
            thread_id = thread_id or call.thread_id
    return None if newest is None else (newest, thread_id)


@functools.cache
def install() -> None:
    """Wraps `Thread.start` and `ThreadPoolExecutor.submit`, once per process."""
    start = threading.Thread.start
    submit: Callable[..., Any] = concurrent.futures.ThreadPoolExecutor.submit
    # Calls submitted to an InterpreterPoolExecutor are not wrapped, because it pickles them and
    # runs them in another interpreter, which lacks this module's state.
    isolated = getattr(concurrent.futures, "InterpreterPoolExecutor", ())

    @functools.wraps(start)
    def start_for_attempt(thread: threading.Thread) -> None:
        # Do not tie a pool's thread, or one of the worker's own, to the attempt that starts it,
        # because it will work for other attempts later.
        is_shared = getattr(_local, "submitting", False) or thread.name.startswith("tocsin")
        if is_shared and current_control() is not None:
            contextvars.Context().run(start, thread)
            return
        if (owner := _owner()) is not None:
            _owners[thread] = owner
        start(thread)

    def submit_to_shared(*args: Any, **kwargs: Any) -> Any:
        _local.submitting = True
        try:
            return submit(*args, **kwargs)
        finally:
            _local.submitting = False

    @functools.wraps(submit)
    def submit_for_attempt(pool: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        if (owner := _owner()) is None or isinstance(pool, isolated):
            return submit_to_shared(pool, function, *args, **kwargs)
        call = _Call(owner)
        owned = functools.partial(_call_for, call, function)
        future = submit_to_shared(pool, owned, *args, **kwargs)
        _calls[future] = call
        future.add_done_callback(_calls.pop)
        return future

    threading.Thread.start = start_for_attempt  # type: ignore[method-assign, assignment]
    concurrent.futures.ThreadPoolExecutor.submit = submit_for_attempt  # type: ignore[method-assign]


def _owner() -> weakref.ref[Control] | None:
    control = current_control()
    if control is None or not (control.captures_logging or control.captures_printing):
        return None
    return weakref.ref(control)


def _call_for(call: _Call, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    thread = threading.current_thread()
    call.thread_id = threading.get_ident()
    _owners[thread] = call.owner
    try:
        return function(*args, **kwargs)
    finally:
        _owners.pop(thread, None)
