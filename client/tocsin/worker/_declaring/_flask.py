"""Attempt hooks that give each attempt its own Flask application context.

Flask-SQLAlchemy keeps one session per context, so attempts that share a context commit and discard
each other's changes. Flask is used only if the program has imported it.
"""

import contextvars
import importlib
import inspect
import sys
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from tocsin.errors import ConfigError
from tocsin.worker._attempts._hooks import Hooks
lazy from tocsin.context import Context
lazy from tocsin.worker._attempts._process import is_importable

_FOR_PROCESSES = "create it at the top level of a module, or pass use_flask a factory that is there"
_outer: contextvars.ContextVar[Any] = contextvars.ContextVar("tocsin_flask_outer")


@dataclass(frozen=True)
class _Push:
    """The first hook. An application cannot be pickled, so a child process builds its own hook."""

    source: Any  # an application or its factory; None pushes nothing
    in_child: tuple[Any, ...] | None = None  # the function that builds it, and its arguments

    def __call__(self, context: Context) -> None:
        _outer.set(_current())
        if self.source:
            _application(self.source).app_context().push()

    def __reduce__(self) -> tuple[Any, ...]:
        return self.in_child or (_Push, (None,))


class Source:
    """The application or factory that `use_flask` was given, if any."""

    def __init__(self, given: Any = None) -> None:
        self.given = given
        self._is_loaded = given is None or hasattr(given, "app_context")
        self._unused: Any = None  # the application that `load` built

    def load(self) -> None:
        """Calls a factory once, so that the modules that it imports declare their jobs."""
        if self._is_loaded:
            return
        self._is_loaded = True  # The factory itself may sync.
        try:
            _require_no_arguments(self.given)
            self._unused = _application(self.given)
        except BaseException:
            self._is_loaded = False
            raise

    def take(self) -> Any:
        """The application for one start of the worker."""
        app, self._unused = self._unused, None
        return app or _application(self.given)


def _require_no_arguments(factory: Any) -> None:
    try:
        inspect.signature(factory, follow_wrapped=False).bind()
    except TypeError as error:
        raise ConfigError(
            f"use_flask calls its factory without arguments ({error}); pass the application, or a "
            "function that calls the factory with its arguments"
        ) from None
    except ValueError:
        return  # It has no signature to check.


def hooks(source: Source, *, has_processes: bool) -> Hooks:
    """The hooks for the given application or factory, or else for the caller's application."""
    if source.given is not None:
        in_child = _for_child(source.given) if has_processes else None
        return Hooks((_Push(source.take(), in_child),), (_pop,))
    if (inherited := _current()) is None:
        return Hooks()
    if held := _contents(inherited):
        raise ConfigError(
            f"the worker starts in a Flask application context that holds {held}, which attempts "
            "cannot share without losing rows; call worker.use_flask(app), and set up what the "
            "handlers need in a before_attempt hook"
        )
    return Hooks((_Push(inherited.app),), (_pop,))


def _application(source: Any) -> Any:
    app = source if hasattr(source, "app_context") else source()
    if not (hasattr(app, "app_context") and hasattr(sys.modules.get("flask.globals"), "app_ctx")):
        raise TypeError(f"use_flask needs an application of Flask 2.2 or later, got {app!r}")
    return app


def _for_child(source: Any) -> tuple[Any, ...]:
    if not hasattr(source, "app_context") and is_importable(source):
        return _Push, (source,)
    # A child skips the guarded part of the main module, so that module comes last.
    for name, module in sorted(sys.modules.items(), key=lambda each: each[0].startswith("__")):
        for key, value in list(vars(module).items()) if type(module) is ModuleType else ():
            if value is source:
                return _imported, (name, key)
    raise ValueError(f"executor='process' cannot import {source!r}: {_FOR_PROCESSES}")


def _imported(module: str, name: str) -> _Push:
    def missing() -> None:
        raise RuntimeError(f"importing {module} does not create {name}: {_FOR_PROCESSES}")

    return _Push(getattr(importlib.import_module(module), name, None) or missing)


def _current() -> Any:
    proxy = getattr(sys.modules.get("flask.globals"), "app_ctx", None)
    return proxy._get_current_object() if proxy else None


def _session(context: Any) -> Any:
    """Flask-SQLAlchemy's scoped session, or None."""
    return getattr(context.app.extensions.get("sqlalchemy"), "session", None)


def _contents(context: Any) -> str:
    """What handlers may rely on in the caller's context, and would not find in a new one."""
    if sys.modules["flask"].has_request_context():
        return "a request"
    if list(context.g):
        return "values in flask.g"
    return "database objects" if list(_session(context) or ()) else ""


def _pop(context: Context, error: BaseException | None) -> None:
    """Pops the attempt's context, and any that its handler left above it."""
    while (top := _current()) is not _outer.get(top):
        inside = contextvars.copy_context()
        try:
            top.pop(error)
        except BaseException:
            # Flask skipped the other teardown functions. Sessions are stored by the context's
            # `id`, so a later context at the same address would get this one's changes.
            if session := _session(top):
                inside.run(session.remove)
            raise
