"""Attempt hooks that treat Django's connections as Django does around a request.

A plain handler keeps its thread's connections for as long as `CONN_MAX_AGE` allows. An async
handler gets a thread of its own for the ORM, like an ASGI request, so its connections end with it.
Django leaves the connections of a thread that has ended to the garbage collector. In a worker they
are closed at once, also for the threads that a handler starts.
"""

import contextlib
import functools
import os
import threading
import weakref
from collections.abc import Awaitable
from contextvars import ContextVar

import django
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django import db
from django.apps import apps
from django.core.cache import close_caches
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from tocsin._event_loop import in_event_loop
from tocsin.context import Context
from tocsin.worker._attempts import _process

_orm_thread: ContextVar[ThreadSensitiveContext] = ContextVar("tocsin_django_orm_thread")
_local = threading.local()


class _ThreadConnections:
    """Closes a thread's connections when Python discards its thread-local data, as it ends."""

    def __init__(self) -> None:
        self.opened: weakref.WeakSet[BaseDatabaseWrapper] = weakref.WeakSet()
        weakref.finalize(self, _close_own, self.opened, _this_thread()).atexit = False


def _this_thread() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()


def _close_own(opened: weakref.WeakSet[BaseDatabaseWrapper], owner: tuple[int, int]) -> None:
    if owner != _this_thread():
        return  # a forked child discards other threads' data, but shares their sockets
    for connection in opened:
        if not connection.allow_thread_sharing:
            with contextlib.suppress(db.Error):
                connection.close()


def _note_connection(connection: BaseDatabaseWrapper, **_: object) -> None:
    if not hasattr(_local, "connections"):
        _local.connections = _ThreadConnections()
    _local.connections.opened.add(connection)


@functools.cache
def _watch_connections() -> None:
    connection_created.connect(_note_connection)


def before_attempt(context: Context) -> Awaitable[None] | None:
    _watch_connections()
    if in_event_loop():
        return _open_orm_thread()
    db.reset_queries()
    db.close_old_connections()
    return None


def after_attempt(context: Context, error: BaseException | None) -> Awaitable[None] | None:
    if in_event_loop():
        return _close_orm_thread()
    _release(keep=error is None)  # the worker does not reuse the thread of a failed attempt
    return None


async def _open_orm_thread() -> None:
    thread = ThreadSensitiveContext()
    await thread.__aenter__()  # type: ignore[no-untyped-call]
    _orm_thread.set(thread)


async def _close_orm_thread() -> None:
    try:
        await sync_to_async(_release)(keep=False)
    finally:
        await _orm_thread.get().__aexit__(None, None, None)  # type: ignore[no-untyped-call]


def _release(*, keep: bool) -> None:
    unfinished = any(each.in_atomic_block for each in db.connections.all(initialized_only=True))
    if keep and not unfinished:
        db.close_old_connections()
    else:
        db.connections.close_all()
    close_caches()
    if unfinished:  # raising makes the worker retire the thread, whose connection is now unusable
        raise RuntimeError("the handler left an atomic block open, so its changes were rolled back")


# The process of an `executor="process"` attempt imports the hooks first, and then the handler,
# whose module may import models.
if _process.importing.is_set() and not apps.loading:
    django.setup()
