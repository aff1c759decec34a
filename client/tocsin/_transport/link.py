"""One connection to an endpoint, and the calls that wait on it.

A host that loses power or its network sends no TCP reset, so its calls simply get no response. A
link reports such silence, and can fail all of its calls at once.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any

import grpc

from tocsin._transport import retry
from tocsin._transport.schemas import Confirmed
from tocsin._transport.stubs import Stubs

SUSPECT_AFTER = 1.0  # seconds of silence before other nodes are asked who leads
RECONNECT_AFTER = 2.0  # seconds of failures before the connection is replaced
# A timer that fires this many seconds late shows that this process is short of CPU, so the response
# may be waiting unread. Searching and reconnecting would add load, so a wait is extended instead.
OWN_LAG = 0.25
EXTENSIONS_MAX = 5  # per wait, each by SUSPECT_AFTER

_INTERRUPTIONS = TimeoutError, asyncio.CancelledError, grpc.aio.AioRpcError


class Superseded(Exception):
    """The node is silent, and another node leads in a later term."""


class Link:
    """A channel, with what is known about the node at its other end.

    Args:
        on_silence: runs for as long as any response is overdue; None disables the check.
    """

    def __init__(
        self,
        node: str,
        address: str,
        stubs: Stubs,
        on_silence: Callable[[Link], Coroutine[Any, Any, None]] | None,
    ) -> None:
        self.node = node
        self.address = address
        self.stubs = stubs
        self.term = 0  # as last reported on this connection
        self.confirmed = Confirmed()
        self.led_at = -math.inf  # when the node last confirmed that it leads
        self.calls = 0  # in progress; closing the channel would cancel them
        self.on_silence = on_silence
        self._opened = time.monotonic()
        self._failing_since: float | None = None
        self._superseded = False
        self._waits: set[asyncio.Timeout] = set()
        self._overdue: set[asyncio.Timeout] = set()
        self._search: asyncio.Task[None] | None = None

    @property
    def is_watched(self) -> bool:
        """Whether the node is asked for its status while a response is overdue."""
        return self.on_silence is not None

    def is_live_leader(self) -> bool:
        """Whether an overdue response is merely slow, so that a retry would only add load."""
        return time.monotonic() - self.led_at < retry.TRY_TIMEOUT

    def is_connected(self) -> bool:
        """Also starts to connect if the channel is idle."""
        return self._state() is grpc.ChannelConnectivity.READY

    async def connect(self, within: float) -> None:
        """Waits until the attempt to connect succeeds or fails, for at most `within` seconds."""
        pending = (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING)
        deadline, pause = time.monotonic() + within, 0.003
        # Polled, because gRPC cannot cancel a wait for a state change.
        while self._state() in pending and (left := deadline - time.monotonic()) > 0:
            await asyncio.sleep(min(pause, left))
            pause *= 1.25

    def succeeded(self) -> None:
        self._failing_since = None

    def failed(self, *, timed_out: bool) -> bool:
        """Records a failure, and returns whether to replace the connection.

        Behind a load balancer, a new connection is the only way to reach another node.
        """
        now = time.monotonic()
        if self._failing_since is None:
            self._failing_since = now
        return now - (self._opened if timed_out else self._failing_since) > RECONNECT_AFTER

    def waiting(
        self, expected_in: float = 0.0, *, limited: bool = False
    ) -> contextlib.AbstractAsyncContextManager[object]:
        """Wraps a wait for the node. Raises Superseded if the link is abandoned meanwhile.

        Args:
            limited: raise TimeoutError after `TRY_TIMEOUT`, unless the node is a live leader.
        """
        if self.on_silence is None:
            return contextlib.nullcontext()
        return _TimedWait(self, expected_in, limited=limited)

    def suspect(self) -> None:
        """Treats every present wait as overdue."""
        for wait in self._waits:
            self._suspect(wait)

    def abandon(self) -> None:
        """Ends every present and future wait with Superseded."""
        self._superseded = True
        while self._waits:
            self._waits.pop().reschedule(0)

    def revive(self) -> None:
        """Undoes `abandon`, because the node has spoken again."""
        self._superseded = False

    def _suspect(self, wait: asyncio.Timeout) -> None:
        self._overdue.add(wait)
        if self._search is None and self.on_silence is not None:
            self._search = asyncio.create_task(self.on_silence(self))

    def _state(self) -> grpc.ChannelConnectivity:
        return self.stubs.channel.get_state(try_to_connect=True)


class _Alarm:
    """The timer of one wait. It first makes the wait overdue, and then ends a `limited` one.

    Once it is cancelled, it is in no reference cycle. A cycle would keep the waiting task, and the
    response that the task returns, until a garbage collection.
    """

    def __init__(
        self, link: Link, wait: asyncio.Timeout, expected_in: float, *, limited: bool
    ) -> None:
        self._link = link
        self._wait = wait
        self._is_limited = limited
        self._extensions = 0
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(expected_in + SUSPECT_AFTER, self._suspect)

    def cancel(self) -> None:
        self._timer.cancel()

    def _is_own_lag(self) -> bool:
        is_late = self._loop.time() - self._timer.when() > OWN_LAG
        self._extensions += is_late
        return is_late and self._extensions <= EXTENSIONS_MAX

    def _suspect(self) -> None:
        if self._is_own_lag():
            self._timer = self._loop.call_later(SUSPECT_AFTER, self._suspect)
            return
        self._link._suspect(self._wait)
        if self._is_limited:
            self._timer = self._loop.call_later(retry.TRY_TIMEOUT - SUSPECT_AFTER, self._give_up)

    def _give_up(self) -> None:
        if self._link.is_live_leader() or self._is_own_lag():
            self._timer = self._loop.call_later(SUSPECT_AFTER, self._give_up)
        elif self._wait in self._link._waits:
            self._link._waits.remove(self._wait)
            self._wait.reschedule(0)


def cancel_count() -> int:
    """How often the current task has been asked to cancel.

    Only a rise shows that a call was interrupted. A task that is cleaning up after an earlier
    cancellation must get its calls' own errors.
    """
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


class Wait:
    """Wraps a wait for a node, and raises Superseded if the link is abandoned meanwhile.

    Unlike `Link.waiting`, it sets no timer, so only `Link.suspect` makes it overdue.
    """

    def __init__(self, link: Link) -> None:
        self._link = link
        self._timeout = asyncio.Timeout(None)
        self._cancel_count = cancel_count()

    async def __aenter__(self) -> asyncio.Timeout:
        link = self._link
        if link.on_silence is not None:
            if link._superseded:
                raise Superseded
            link._waits.add(self._timeout)
        return await self._timeout.__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        link = self._link
        link._waits.discard(self._timeout)
        link._overdue.discard(self._timeout)
        if link._search is not None and not link._overdue:
            link._search.cancel()
            link._search = None
        try:
            await self._timeout.__aexit__(kind, error, traceback)
        except TimeoutError as timeout:
            self._raise_cause(timeout)
            raise
        if isinstance(error, _INTERRUPTIONS) and link.on_silence is not None:
            self._raise_cause(error)

    def _raise_cause(self, error: BaseException) -> None:
        """Interrupting one direction of a stream makes gRPC cancel the other as well."""
        if cancel_count() > self._cancel_count:
            raise asyncio.CancelledError from error
        if self._link._superseded:
            raise Superseded from None


class _TimedWait(Wait):
    """A `Wait` with an alarm. Every message of a stream enters one, and a generator is slower."""

    def __init__(self, link: Link, expected_in: float, *, limited: bool) -> None:
        super().__init__(link)
        self._expected_in = expected_in
        self._is_limited = limited

    async def __aenter__(self) -> asyncio.Timeout:
        wait = await super().__aenter__()
        self._alarm = _Alarm(self._link, wait, self._expected_in, limited=self._is_limited)
        return wait

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._alarm.cancel()
        await super().__aexit__(kind, error, traceback)
