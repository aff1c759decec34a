"""Functions that run before and after each attempt, on the attempt's thread, task or process."""

import inspect
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeVar
lazy import asyncio

from tocsin._signature import signature_of
lazy from tocsin.context import Context
lazy from tocsin.worker._capture._text import loggable, traceback_of

log = logging.getLogger("tocsin.worker")

_T = TypeVar("_T")
type _Before = Callable[[Context], object]
type _After = Callable[[Context, BaseException | None], object]


@dataclass(frozen=True, slots=True)
class Hooks:
    """The functions that a worker calls before and after each attempt, in calling order."""

    before: tuple[_Before, ...] = ()
    after: tuple[_After, ...] = ()

    def around(
        self, context: Context, call: Callable[[], _T], on_failed_cleanup: Callable[[], object]
    ) -> _T:
        """Runs the `before` hooks, `call` and the `after` hooks, and returns the call's result.

        The `after` hooks always run. If one raises, its exception is logged and `on_failed_cleanup`
        is called.
        """
        error: BaseException | None = None
        try:
            for before in self.before:
                _finish(before(context))
            return call()
        except BaseException as raised:
            error = raised
            raise
        finally:
            for after in self.after:
                try:
                    _finish(after(context, error))
                except BaseException as failure:
                    _log_failure(context, failure)
                    on_failed_cleanup()
            del error  # its traceback refers to this frame

    async def around_async(self, context: Context, call: Callable[[], Awaitable[_T]]) -> _T:
        """Runs the `before` hooks, awaits `call`, and runs the `after` hooks even on failure."""
        error: BaseException | None = None
        try:
            for before in self.before:
                if inspect.isawaitable(pending := before(context)):
                    await pending
            return await call()
        except BaseException as raised:
            error = raised
            raise
        finally:
            for after in self.after:
                try:
                    if inspect.isawaitable(pending := after(context, error)):
                        await pending
                except KeyboardInterrupt:
                    raise
                except BaseException as failure:
                    _log_failure(context, failure)
            del error  # its traceback refers to this frame


def check_hook(function: Callable[..., Any], *parameters: str) -> None:
    """Raises TypeError unless the function can be called with these positional arguments."""
    try:
        signature_of(function).bind(*parameters)
    except TypeError as error:
        raise TypeError(
            f"the hook {function!r} must be a function of ({', '.join(parameters)}): {error}"
        ) from None
    except ValueError:  # some built-in functions have no signature
        pass


def _finish(returned: object) -> None:
    """If a hook returned a coroutine, runs that coroutine to its end on a new event loop."""
    if inspect.iscoroutine(returned):
        asyncio.run(returned)


def _log_failure(context: Context, failure: BaseException) -> None:
    trace = loggable(traceback_of(failure))
    log.error("%s: an after_attempt hook failed:\n    %s", context.run, trace)
