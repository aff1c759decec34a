"""Passes attempts to the async handlers' event loop, and reacts when that loop is blocked.

While attempts run, the sessions' loop probes the handlers' loop. If a probe or an attempt waits too
long, the waiting attempts are released, and the worker offers no slots until the loop responds. It
then offers one slot, and doubles that after each batch that starts promptly. Credit does not name
handlers, so a worker that also has plain handlers keeps offering its slots, which those can use.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Sequence

from tocsin.worker._attempts._attempt import Attempt, WorkerServices
from tocsin.worker._attempts._executor import Runner
from tocsin.worker._attempts._stacks import stack_of
from tocsin.worker._capture._text import loggable
from tocsin.worker._lease import START_WITHIN
from tocsin.worker._link._shards import ShardSessions

log = logging.getLogger("tocsin.worker")

CHECK_EVERY = 0.25  # seconds
CROWDED_CHECK_EVERY = 1.5  # while the leader reports a crowd, and no attempt or probe waits
PROMPT = START_WITHIN / 2  # if a batch starts this soon, one twice as large can start in time
WARN_EVERY = 60.0  # seconds between two warnings about one handler


class HandlerLoop:
    """The sessions' view of the handlers' loop. Methods run on the sessions' loop unless noted."""

    def __init__(
        self,
        runner: Runner[Attempt],
        sessions: ShardSessions,
        services: WorkerServices,
        *,
        has_plain_handlers: bool,
    ) -> None:
        self._runner = runner
        self._sessions = sessions
        self._loop = asyncio.get_running_loop()  # It is created on the handlers' loop.
        self._thread_id = services.loop_thread_id
        self._clock = services.environment.clock
        self._can_probe = services.environment.can_time_handlers
        self._has_plain_handlers = has_plain_handlers
        self._is_waking = False  # It needs no lock, as waking the runner twice is harmless.
        self._timer: asyncio.TimerHandle | None = None
        self._interval = math.inf  # of that timer
        self._probe_time: float | None = None  # when the unanswered probe was sent
        self._batch: int | None = None  # how many slots to offer at once; None means all
        self._is_trial = False  # the probe measures how soon such a batch starts
        self._warned: dict[str, float] = {}  # when each handler was last named

    def add(self, attempts: Sequence[Attempt]) -> None:
        """Queues attempts of async handlers."""
        self._runner.calls.extend(attempts)
        if not self._is_waking:
            self._is_waking = True
            self._loop.call_soon_threadsafe(self._wake_runner)
        if self._batch is not None:
            self._is_trial = True
            self._offer(0)
            self._probe()
        if self._interval > CHECK_EVERY:
            self._check_in(CHECK_EVERY)

    def _wake_runner(self) -> None:
        """Runs on the handlers' loop."""
        self._is_waking = False
        self._runner.start()

    def _check_in(self, interval: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._interval = interval
        self._timer = asyncio.get_running_loop().call_later(interval, self._check)

    def _next_interval(self) -> float:
        pace = self._sessions.home.pace()
        if pace is None or not pace.is_crowded:
            return CHECK_EVERY
        is_waiting = self._probe_time is not None or self._runner.calls
        return CHECK_EVERY if is_waiting else CROWDED_CHECK_EVERY

    def _check(self) -> None:
        self._timer = None
        self._interval = math.inf
        if self._probe_time is None and not self._sessions.running_count():
            return
        self._check_in(self._next_interval())
        now = self._clock()
        overdue = self._runner.take_back(lambda attempt: attempt.is_too_late(now))
        waited = 0.0 if self._probe_time is None else now - self._probe_time
        if waited > START_WITHIN or (overdue and waited):
            self._blocked(now)
        for attempt in overdue:
            attempt.release()
        self._probe()

    def _blocked(self, now: float) -> None:
        self._warn(now)
        if not self._has_plain_handlers:
            self._batch = 1
            self._is_trial = False
            self._offer(0)

    def _warn(self, now: float) -> None:
        attempt = self._runner.executing(self._loop)
        handler = "" if attempt is None else attempt.handler_name
        if now - self._warned.get(handler, -math.inf) < WARN_EVERY:
            return
        self._warned[handler] = now
        log.warning(
            "%s is blocking the event loop, so async handlers cannot start: "
            "make blocking calls in asyncio.to_thread, or in a plain def handler\n    %s",
            "a task" if attempt is None else f"handler {handler!r} (run {attempt.name})",
            loggable(stack_of(self._thread_id)),
        )

    def _probe(self) -> None:
        if self._probe_time is None and self._can_probe:
            self._probe_time = self._clock()
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._answer)

    def _answer(self) -> None:
        """Runs on the handlers' loop. After a block, it waits for the queued attempts to start."""
        if self._batch is not None and self._runner.calls:
            self._loop.call_soon(self._answer)
        else:
            self._sessions.soon(self._answered)

    def _answered(self) -> None:
        assert self._probe_time is not None, "no probe was sent"
        waited = self._clock() - self._probe_time
        self._probe_time = None
        if self._batch is None:
            return
        if self._is_trial and waited < PROMPT:
            self._batch *= 2
        self._is_trial = False
        if self._batch >= self._sessions.start_window.window:
            self._batch = None
        self._offer(self._batch)

    def _offer(self, most: int | None) -> None:
        if self._sessions.start_window.cap != most:
            self._sessions.start_window.cap = most
            self._sessions.soon(self._sessions.balance)  # `add` is called while slots change
            self._sessions.wake_up()
