"""A registered handler, its options, and the clocks that its attempts read.

Every program that declares a job loads this module, and most never run an attempt. So it is apart
from `_attempt`, which needs protobuf and the machinery of processes and logs.
"""

import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

from tocsin._platform.clock import boottime
from tocsin.errors import AttemptFailed
from tocsin.worker._attempts._arguments import takes_only_context
from tocsin.worker._attempts._exception_groups import is_all
lazy from tocsin.worker._attempts import _process
lazy from tocsin.worker._capture._text import text_of

_Function = Callable[..., Any]


def _utc_now() -> datetime:
    return datetime.now(UTC)


@dataclass(frozen=True, slots=True)
class Environment:
    """The worker's clocks and error callback, which the test kit replaces.

    Attributes:
        clock: returns the current time in seconds, for leases and timeouts.
        now: returns the wall-clock time.
        on_error: called with the run, attempt number and exception when a handler raises.
        can_time_handlers: whether the clock moves at the pace of the handlers' event loop. The
            test kit's clock can jump ahead of it, so a late answer from that loop shows nothing.
    """

    clock: Callable[[], float] = boottime
    now: Callable[[], datetime] = _utc_now
    on_error: Callable[[str, int, BaseException], None] | None = None
    can_time_handlers: bool = True


@dataclass(frozen=True, kw_only=True)
class Retry:
    """A handler's own retry rules, which can only make the job's `RetryPolicy` stricter.

    Attributes:
        max_attempts: Give up after this many attempts. None leaves it to the job.
        give_up_on: Exception classes that fail the run without a retry.
        wait: The minimum delay before the next attempt. None leaves it to the job.
    """

    max_attempts: int | None = None
    give_up_on: tuple[type[BaseException], ...] = ()
    wait: timedelta | None = None

    def __post_init__(self) -> None:
        if self.max_attempts is not None and self.max_attempts < 1:
            raise ValueError(f"max_attempts is {self.max_attempts}: it must be at least 1")
        for kind in self.give_up_on:
            if not (isinstance(kind, type) and issubclass(kind, BaseException)):
                raise TypeError(f"give_up_on contains {kind!r}, expected exception classes")

    def failure(self, error: BaseException, attempt: int) -> AttemptFailed:
        """Applies these rules to a handler's exception, and returns the failure to report."""
        if isinstance(error, AttemptFailed):
            kind, retryable, after = error.kind, error.retryable, error.retry_after
        else:
            kind, retryable, after = type(error).__qualname__, True, None
        if is_all(error, self.give_up_on):
            retryable = False
        if self.max_attempts is not None and attempt >= self.max_attempts:
            retryable = False
        if retryable and self.wait is not None:
            after = max(self.wait, after or self.wait)
        return AttemptFailed(
            text_of(error) or kind, kind=kind, retryable=retryable, retry_after=after
        )


@dataclass(frozen=True, kw_only=True, slots=True)
class Handler:
    """A handler function and its options; see `Worker.add_handler`.

    Attributes:
        takes_nothing: whether the function can be called with the context as its only argument.
    """

    name: str
    function: _Function
    raw: bool = False
    retry: Retry = Retry()
    timeout: timedelta | None = None
    in_process: bool = False
    interrupt: bool = False
    grace: float = 10.0
    parts: _Function | None = None
    is_async: bool = field(init=False)
    takes_nothing: bool = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "is_async", inspect.iscoroutinefunction(self.function))
        object.__setattr__(
            self, "takes_nothing", not self.raw and takes_only_context(self.function)
        )
        if self.timeout is not None and self.timeout <= timedelta(0):
            raise ValueError(f"timeout is {self.timeout}: it must be above zero")
        if self.is_async and (self.in_process or self.interrupt):
            raise ValueError(
                f"handler {self.name!r} is async and is cancelled on its event loop; "
                "executor='process' and interrupt=True apply only to plain functions"
            )
        if not _is_top_level(self.function):
            self.check_importable()

    def check_importable(self) -> None:
        """Raises ValueError if the handler runs in a child process that cannot import it."""
        if self.in_process and not _process.is_importable(self.function):
            raise ValueError(
                f"handler {self.name!r} cannot be imported by another process: executor='process' "
                "needs a function at the top level of a module, with @worker.handler or "
                "@worker.job as its outermost decorator"
            )


def _is_top_level(function: _Function) -> bool:
    """Whether the function is defined at the top level of a module.

    Unlike `_process.is_importable`, this works while the function is being decorated, when its name
    is not bound yet.
    """
    return inspect.isfunction(function) and function.__qualname__.isidentifier()
