"""The context variables that attempts start with."""

import contextvars
import decimal
import logging
import sys
from collections.abc import Callable
from typing import Any

from tocsin._transport.worker_settings import OF_WORKER, Connection


def snapshot(connection: Connection) -> Callable[[], contextvars.Context]:
    """Returns a function that makes copies of the caller's context variables as they are now.

    The `decimal` context and Sentry's scopes are mutable, so each copy gets its own, and one
    attempt's changes do not reach another. A default `decimal` context is left out, because
    `decimal` creates it on demand. So is a database session or connection, through which attempts
    would commit or discard each other's changes.
    """
    base = contextvars.Context()
    makers: dict[contextvars.ContextVar[Any], Callable[[], object]] = {}
    sentry_scope = getattr(sys.modules.get("sentry_sdk"), "Scope", ())
    for variable, value in contextvars.copy_context().items():
        if isinstance(value, decimal.Context):
            settings = value.copy()
            settings.clear_flags()
            if variable.name != "current_context" or repr(settings) != repr(decimal.Context()):
                makers[variable] = settings.copy
        elif isinstance(value, sentry_scope) and hasattr(value, "fork"):
            makers[variable] = value.fork
        elif hasattr(type(value), "commit") and hasattr(type(value), "rollback"):
            logging.getLogger("tocsin.worker").warning(
                "attempts do not get the %s in the context variable %s; if handlers need one, "
                "set it in a before_attempt hook",
                type(value).__name__,
                variable.name,
            )
        else:
            base.run(variable.set, value)
    base.run(OF_WORKER.set, connection)

    def copy_with_own_values() -> contextvars.Context:
        context = base.copy()
        for variable, make in makers.items():
            context.run(variable.set, make())
        return context

    return copy_with_own_values if makers else base.copy
