"""Interrupts work that depends on a leader once this node no longer follows that leader."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from tocsin_node.service.routing import LeaderStatus

# How often the term and leader are checked. They are polled because losing the connection to the
# leader raises no Raft event. One timer serves all waiting calls.
POLL_S = 0.025
# Ending thousands of relayed streams together would stall this node during the election.
AT_ONCE = 50
SPACING_S = 0.002  # between further ones


class TermWatch:
    """Polls the Raft term and leader for as long as any task is inside `until_change`."""

    def __init__(self, leadership: LeaderStatus) -> None:
        self._leadership = leadership
        self._seen: tuple[int, str | None] | None = None
        self._grace_s: dict[asyncio.Timeout, float] = {}
        self._ending: dict[asyncio.Timeout, asyncio.TimerHandle] = {}
        self._timer: asyncio.TimerHandle | None = None

    @contextlib.asynccontextmanager
    async def until_change(self, grace_s: float = 0.0) -> AsyncIterator[None]:
        """Raises TimeoutError in the `async with`, `grace_s` after the term or leader changes."""
        self._check()
        async with asyncio.timeout(None) as timeout:
            self._grace_s[timeout] = grace_s
            if self._timer is None:
                self._poll()
            try:
                yield
            finally:
                self._grace_s.pop(timeout, None)
                if timeout in self._ending:
                    self._ending.pop(timeout).cancel()

    def interrupt(self) -> None:
        """Interrupts everything inside `until_change`, as if the term had changed."""
        loop = asyncio.get_running_loop()
        for place, (timeout, grace_s) in enumerate(self._grace_s.items(), 1):
            delay_s = grace_s + SPACING_S * max(0, place - AT_ONCE)
            self._ending[timeout] = loop.call_later(delay_s, timeout.reschedule, 0)
        self._grace_s.clear()

    def _poll(self) -> None:
        self._check()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(POLL_S, self._poll) if self._grace_s else None

    def _check(self) -> None:
        current = (self._leadership.term, self._leadership.leader_id)
        if current != self._seen:
            self._seen = current
            self.interrupt()
