"""The context variables that attempts start with."""

from __future__ import annotations

import contextvars
import decimal
from collections.abc import Callable


def snapshot() -> Callable[[], contextvars.Context]:
    """Returns a function that makes copies of the caller's context variables as they are now.

    Code changes the `decimal` context in place, so each copy gets its own. A default one is left
    out, because `decimal` creates it on demand.
    """
    base = contextvars.Context()
    decimals: dict[contextvars.ContextVar[decimal.Context], decimal.Context] = {}
    for variable, value in contextvars.copy_context().items():
        if not isinstance(value, decimal.Context):
            base.run(variable.set, value)
            continue
        settings = value.copy()
        settings.clear_flags()
        if variable.name != "current_context" or repr(settings) != repr(decimal.Context()):
            decimals[variable] = settings

    def copy_with_decimals() -> contextvars.Context:
        context = base.copy()
        for variable, settings in decimals.items():
            context.run(variable.set, settings.copy())
        return context

    return copy_with_decimals if decimals else base.copy
