"""Loads a Celery application, and makes a worker that sends its tasks as beat does.

Celery is not a dependency. It comes with the application's environment.
"""

import contextlib
import importlib
import logging
import os
import sys
from collections.abc import Iterator
from typing import Any

from tocsin.errors import TocsinError
lazy from tocsin.context import Context
lazy from tocsin.worker import Worker

HANDLER = "celery"


class CeleryError(TocsinError):
    """The application cannot be loaded."""


def load_app(reference: str) -> Any:
    """Imports an application and its tasks, as `celery -A reference beat` does.

    This runs the application's code, but does not connect to its broker. Raises CeleryError.
    """
    try:
        celery = importlib.import_module("celery")
        find_app = importlib.import_module("celery.app.utils").find_app
    except ImportError as error:
        raise CeleryError(
            f"cannot import Celery ({error}); install Tocsin in the application's environment"
        ) from None
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        with contextlib.redirect_stdout(sys.stderr), _signal_errors():
            app = find_app(reference)
            if isinstance(app, celery.Celery):
                app.set_default()  # A handler's thread has no current application.
                app.loader.import_default_modules()
                app.finalize()
                app.conf.get("beat_schedule")  # The first read runs `on_after_configure`.
                return app
    except (Exception, SystemExit) as error:
        reason = f"{type(error).__name__}: {error}"
        if isinstance(error, ModuleNotFoundError):
            reason += "; run this in the application's directory and environment"
        raise CeleryError(f"cannot load {reference}: {reason}") from error
    raise CeleryError(f"{reference} is of type {type(app).__name__}, not a Celery application")


@contextlib.contextmanager
def _signal_errors() -> Iterator[None]:
    """Raises what a signal's receiver raised. Celery only logs it, and its entries are missing."""
    errors: list[BaseException] = []

    def keep(record: logging.LogRecord) -> bool:
        if record.exc_info and record.exc_info[1]:
            errors.append(record.exc_info[1])
        return not record.exc_info

    logger = logging.getLogger("celery.utils.dispatch.signal")
    logger.addFilter(keep)
    try:
        yield
    finally:
        logger.removeFilter(keep)
    if errors:
        raise errors[0]


def create_celery_worker(app: Any, target: str | None, **options: Any) -> Worker:
    """A worker whose handler sends a task. `options` are those of `Worker`."""

    def send(
        context: Context,
        task: str,
        args: list[Any] | None = None,
        kwargs: dict[str, Any] | None = None,
        options: dict[str, Any] | None = None,
        **others: Any,
    ) -> dict[str, str]:
        if unknown := others.keys() - context.params.keys():
            raise TypeError(f"the payload has the unknown key {min(unknown)!r}")
        if others:  # the job's parameters
            kwargs = {**(kwargs or {}), **others}
        options = dict(options or {})
        options["headers"] = {**(options.get("headers") or {}), "celery_beat_task": True}
        # A registered task adds its own options, such as its serializer.
        if known := app.tasks.get(task):
            sent = known.apply_async(args, kwargs, **options)
        else:
            sent = app.send_task(task, args, kwargs, **options)
        return {"task_id": sent.id}

    worker = Worker(target, **options)
    worker.add_handler(HANDLER, send)
    return worker
