"""Bounds the calls that a client has in flight. The others wait here, in order.

A node reads calls one at a time, so each call in flight delays every other caller. The window of
calls therefore adapts as in TCP Vegas: enough to cover the round trip, and a few more.
"""

import asyncio
import time
from collections import deque
from typing import NamedTuple

from tocsin._transport import retry
from tocsin.errors import ApiError, DeadlineExceeded

WINDOW_MIN = 4  # also how many calls are meant to wait in the node
WINDOW_MAX = 64
STALL_S = 0.25  # without a finished call, the window doubles, so that slow calls block no others


class _Waiter(NamedTuple):
    admitted: asyncio.Future[bool]
    deadline: float
    timeout: float


class CallQueue:
    """The calls of one pool, on one event loop.

    A call keeps its place between tries, so an outage is not met by thousands of retries.
    """

    def __init__(self) -> None:
        self.failure: retry.Failure | None = None  # the latest, unless a call succeeded since
        self.window = float(WINDOW_MIN)
        self._in_flight = 0
        self._waiting: deque[_Waiter] = deque()
        self._fastest_s: dict[str, float] = {}  # by method: the round trip without queueing
        self._usual_s = 0.0  # a moving average of how long calls take
        self._is_alone = False  # one call is in flight, and no other has been since it began
        self._progressed = False
        self._stall_timer: asyncio.TimerHandle | None = None

    async def enter(self, deadline: float, timeout: float) -> bool:
        """Waits for a place. Returns False if there is none while the call could still finish."""
        self._is_alone = not self._in_flight
        if self._in_flight < int(self.window):
            self._in_flight += 1
            return True
        loop = asyncio.get_running_loop()
        admitted: asyncio.Future[bool] = loop.create_future()
        self._waiting.append(_Waiter(admitted, deadline, timeout))
        self._stall_timer = self._stall_timer or loop.call_later(STALL_S, self._check_progress)
        expiry = loop.call_later(deadline - time.monotonic(), _reject, admitted)
        try:
            return await admitted
        except asyncio.CancelledError:
            if not admitted.cancelled() and admitted.result():
                self.leave()
            raise
        finally:
            expiry.cancel()

    def note_success(self, method: str, took_s: float) -> None:
        """Adapts the window. Over one round trip it moves to the part that was not queueing."""
        fastest_s = took_s if self._is_alone else min(took_s, self._fastest_s.get(method, took_s))
        self._fastest_s[method] = fastest_s
        self._usual_s += (took_s - self._usual_s) / 16
        wanted = WINDOW_MIN + self.window * (fastest_s / took_s if took_s else 1)
        if self._waiting or wanted < self.window:
            self.window = min(WINDOW_MAX, self.window + (wanted - self.window) / self.window)

    def leave(self) -> None:
        self._in_flight -= 1
        self._progressed = True
        self._admit()

    def expired(self, what: str, timeout: float) -> ApiError:
        """The error of a call that was never sent. In an outage it is that of the calls ahead."""
        if self.failure is not None:
            return retry.out_of_time([self.failure], what=what, timeout=timeout, request_id=None)
        return DeadlineExceeded(
            f"{what} was not sent within {timeout:g} s, because this client's earlier calls "
            "had not finished",
            hint="raise the timeout, make fewer calls at once, or use a batch call like apply_jobs",
        )

    def _admit(self) -> None:
        while self._waiting and self._in_flight < int(self.window):
            admitted, deadline, timeout = self._waiting.popleft()
            # Without a margin, a queue that stays full would send every call just as it expires.
            if deadline - time.monotonic() < min(2 * self._usual_s, timeout / 2):
                _reject(admitted)
            elif not admitted.done():
                self._in_flight += 1
                admitted.set_result(True)

    def _check_progress(self) -> None:
        if not self._progressed:
            self.window = min(WINDOW_MAX, 2 * self.window)
            self._admit()
        self._progressed, self._stall_timer = False, None
        if self._waiting:
            self._stall_timer = asyncio.get_running_loop().call_later(STALL_S, self._check_progress)


def _reject(admitted: asyncio.Future[bool]) -> None:
    if not admitted.done():
        admitted.set_result(False)
