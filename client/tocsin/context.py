"""What a handler is given: which run and attempt this is, its token, and whether to go on.

A context belongs to one attempt. It can be used from the handler's thread and from others; it does
no I/O of its own, the worker does.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import hashlib
import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field, fields
from datetime import datetime

from tocsin.errors import ControlFlow, LeaseLost
from tocsin.types import AttemptDetails, Event

__all__ = ["Context", "current"]

CHECKPOINT_BYTES_MAX = 16 * 1024

log = logging.getLogger("tocsin.worker")
_current: ContextVar[Context] = ContextVar("tocsin.context")


def current() -> Context:
    """The context of the handler that is running here. LookupError outside of one."""
    return _current.get()


@dataclass(frozen=True, kw_only=True, eq=False)
class Context:
    """One attempt, as its handler sees it.

    Attributes:
        run: `namespace/job/run`, the same for all attempts.
        job: `namespace/job`.
        attempt: from 1; of at most `max_attempts`.
        nominal_time: the instant that the schedule names; None for a manual trigger.
        due_time: when it was to run: the nominal time plus jitter, or the time of the trigger.
        covers_from, covers_to: first and last nominal time that the run stands for.
        covers_count: how many; exact up to 1,000, a floor beyond; 0 for a manual trigger.
        fencing_token: rises with every attempt and every later run of a job that does not overlap:
            a store that remembers the highest it has seen can refuse an older attempt.
        idempotency_key: the same for all attempts, never used again: makes an effect happen once.
        deadline: when the attempt timeout ends, by this machine's clock.
        queue, handler, worker_id: where it came from, and who runs it.
        checkpoint: what an earlier attempt of the run saved last; empty: nothing.
        upstream_run: the run that this one comes after, or empty.
        event: what happened, for a run of a subscription; None for its test by a trigger.
        trigger_traceparent: the W3C trace context of the run's trigger, or empty.
        span_traceparent: that of the attempt's OpenTelemetry span, or empty.
        tracestate: the vendor data that accompanies `traceparent`, or empty.
    """

    run: str
    job: str
    attempt: int
    max_attempts: int
    nominal_time: datetime | None
    due_time: datetime | None
    covers_from: datetime | None
    covers_to: datetime | None
    covers_count: int
    fencing_token: int
    idempotency_key: str
    deadline: datetime
    queue: str = ""
    handler: str = ""
    worker_id: str = ""
    checkpoint: bytes = b""
    upstream_run: str = ""
    event: Event | None = None
    trigger_traceparent: str = ""
    span_traceparent: str = ""
    tracestate: str = ""
    control: Control = field(repr=False)

    @property
    def trace_id(self) -> str:
        """32 hex digits that all attempts of the run share: the trigger's trace id, if any."""
        return self.trigger_traceparent[3:35] or _hex(self.idempotency_key, 16)

    @property
    def traceparent(self) -> str:
        """The attempt as a span of W3C trace context, for calls that it makes.

        It names the attempt's OpenTelemetry span, or else the trigger's. Without either, the trace
        id derives from the idempotency key and the span id from the fencing token.
        """
        if recorded := self.span_traceparent or self.trigger_traceparent:
            return recorded
        return f"00-{self.trace_id}-{_hex(f'{self.idempotency_key}@{self.fencing_token}', 8)}-01"

    def progress(self, done: float) -> None:
        """Says how far the attempt is, 0 to 1; shown with the run from the next heartbeat on."""
        self.control.progress = min(1.0, max(0.0, done))

    def save_checkpoint(self, data: bytes, *, timeout: float = 30.0) -> None:
        """Leaves something for the next attempt, in case this one does not come to its end.

        Returns once it is in the cluster's log; the next attempt then finds it in `checkpoint`. It
        takes the place of what was saved before, and is gone when the run has succeeded. For
        handlers that are plain functions; in async ones, `await save_checkpoint_async`.

        Args:
            data: at most 16 KiB.
            timeout: seconds to wait; what was handed over may be saved all the same.

        Raises:
            LeaseLost, Cancelled, ...: the attempt is to stop; nothing counts any more.
            TimeoutError: no leader has taken it in time.
            Overloaded: the cluster's `limits.total_checkpoints` is reached; nothing was saved.
        """
        self.check()
        saved = self._save(data)
        try:
            saved.result(timeout)
        except concurrent.futures.TimeoutError:
            self.check()
            raise TimeoutError(f"the checkpoint was not acknowledged in {timeout:g} s") from None

    async def save_checkpoint_async(self, data: bytes, *, timeout: float = 30.0) -> None:
        """As `save_checkpoint`, for async handlers."""
        self.check()
        async with asyncio.timeout(timeout):
            await asyncio.wrap_future(self._save(data))

    def _save(self, data: bytes) -> concurrent.futures.Future[None]:
        text: object = data  # types alone do not keep it out
        if isinstance(text, str):
            raise TypeError("the checkpoint must be bytes, not text: use text.encode()")
        if len(data) > CHECKPOINT_BYTES_MAX:
            raise ValueError(
                f"the checkpoint is {len(data)} bytes; the limit is {CHECKPOINT_BYTES_MAX}: store "
                "the data elsewhere and save its location"
            )
        return self.control.save(bytes(data))

    def remaining(self) -> float:
        """Seconds until the attempt timeout; never negative."""
        return self.control.remaining()

    def check(self) -> None:
        """Returns if the attempt may go on.

        Raises:
            Cancelled, LeaseLost, TimedOut or Draining: it is to stop. Not an Exception, so that
                `except Exception` lets it pass.
        """
        stopped = self.control.stopped()
        if stopped is not None:
            raise stopped

    @property
    def stopped(self) -> ControlFlow | None:
        """Why the attempt is to stop: what `check` would raise, or None."""
        return self.control.stopped()

    def on_stop(self, callback: Callable[[ControlFlow], None]) -> Callable[[], None]:
        """Has `callback` called when the attempt is to stop; at once if it already is.

        It is called on a thread of the worker and must not block. While an attempt takes its time
        to stop, its lease may be lost as well: then the callback is called again, with LeaseLost.

        Returns:
            A function that takes the callback back.
        """
        return self.control.on_stop(callback)

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Makes this the `current()` context for the duration of a `with` block."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)


class _Asked:
    """A field that `partly` has left out: most handlers never need it.

    A context that has a value of its own is read without a call of this.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, context: Context | None, _: type[Context]) -> object:
        if context is None:
            raise AttributeError(f"{self._name!r} is an instance attribute of Context")
        value = context.__dict__[self._name] = context.control.field(self._name)
        return value


for _field in fields(Context):
    if _field.name not in ("control", "run", "attempt", "fencing_token"):
        setattr(Context, _field.name, _Asked(_field.name))


def partly(control: Control, run: str, known: dict[str, object]) -> Context:
    """A context of which all else is asked of its control when it is first read.

    Faster than to make one by its fields, each of which a frozen value sets by a call of its own.

    Args:
        known: fields whose values are at hand: `attempt`, `fencing_token`, and any others.
    """
    context = object.__new__(Context)
    values = context.__dict__
    values |= known  # first, since then it is copied as a whole
    values["control"] = control
    values["run"] = run
    return context


# Makes it the `current()` context of all that runs in this copy of the context variables.
enter: Callable[[Context], object] = _current.set


# Held for a moment, while the stop switch of any attempt changes: to make a lock for each takes
# longer than all of them wait for this one. The collector may call for it while it is held.
_switching = threading.RLock()


def _new_lock() -> None:
    """In a forked process nobody is left who would let go of it."""
    global _switching  # noqa: PLW0603 - it belongs to the process
    _switching = threading.RLock()


if hasattr(os, "register_at_fork"):  # not where processes cannot be forked
    os.register_at_fork(after_in_child=_new_lock)


class Control:
    """The stop switch of one attempt, shared by the handler and the worker.

    By itself it knows no time and saves nothing: who makes one for a real attempt says how.
    """

    __slots__ = ("_callbacks", "_cause", "progress")

    def __init__(self) -> None:
        self.progress = 0.0
        self._cause: ControlFlow | None = None
        self._callbacks: tuple[Callable[[ControlFlow], None], ...] = ()

    def remaining(self) -> float:
        """Seconds until the attempt timeout."""
        return float("inf")

    def save(self, data: bytes) -> concurrent.futures.Future[None]:
        """Hands a checkpoint to the session; the future is done when the leader has it."""
        raise RuntimeError("cannot save a checkpoint: this context has no session")

    def lease_limit(self) -> tuple[float, float]:
        """The lease's deadline on `boottime`, and how many seconds earlier a stop may begin."""
        return float("inf"), 0.0

    def record(self, details: AttemptDetails) -> None:
        """Attaches details to the attempt's report."""

    def log(self, data: bytes, *, in_report: bool = False) -> None:
        """Adds to the attempt's log. Output that is `in_report` is uploaded only if necessary."""

    def field(self, name: str) -> object:
        """A field of the context that `partly` has left out."""
        raise AttributeError(f"Context has no attribute {name!r}")

    def overdue(self) -> ControlFlow | None:
        """Why the attempt must stop by the time alone, or None.

        Asked on each check, so that a process that was frozen learns it before it goes on.
        """
        return None

    def stop(self, cause: ControlFlow) -> bool:
        """Asks the attempt to stop. Returns whether that is news.

        The first cause counts, but a lost lease takes the place of any other: until then there was
        time to stop in good order, now there is none.
        """
        with _switching:
            if isinstance(self._cause, LeaseLost):
                return False
            if self._cause is not None and not isinstance(cause, LeaseLost):
                return False
            self._cause = cause
            callbacks = self._callbacks
        for callback in callbacks:
            _call(callback, cause)
        return True

    def stopped(self) -> ControlFlow | None:
        if self._cause is None:
            overdue = self.overdue()
            if overdue is not None:
                self.stop(overdue)
        return self._cause

    def on_stop(self, callback: Callable[[ControlFlow], None]) -> Callable[[], None]:
        with _switching:
            cause = self._cause
            self._callbacks = (*self._callbacks, callback)
        if cause is not None:
            _call(callback, cause)
        return lambda: self._remove(callback)

    def _remove(self, callback: Callable[[ControlFlow], None]) -> None:
        with _switching, contextlib.suppress(ValueError):
            place = self._callbacks.index(callback)
            self._callbacks = self._callbacks[:place] + self._callbacks[place + 1 :]


def _hex(text: str, size: int) -> str:
    """A hash as hex digits, two for each of `size` bytes."""
    return hashlib.blake2b(text.encode(), digest_size=size).hexdigest()


def _call(callback: Callable[[ControlFlow], None], cause: ControlFlow) -> None:
    """A callback that fails must not keep the others, or the worker's session, from going on."""
    try:
        callback(cause)
    except Exception:
        log.exception("an attempt's stop callback failed")
