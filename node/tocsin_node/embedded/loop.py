"""An event loop with virtual time.

Whenever the loop is idle, a callback decides whether to skip time or to wait in real time.
"""

import asyncio
import selectors
from collections.abc import Callable

from tocsin_node.clock import HostClock

# Given the seconds until the next timer (or None), returns seconds to skip, or None to really wait.
Idle = Callable[[float | None], float | None]

TURN_S = 1e-6  # virtual time per iteration, without which a very short wait could spin forever


class _IdleSelector(selectors.DefaultSelector):
    loop: SteppedLoop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(0)
        if ready or (timeout is not None and timeout <= 0):
            self.loop.pass_time(self.loop.turn_s)
            return ready
        skipped = self.loop.idle(timeout)
        if skipped is not None:
            self.loop.pass_time(skipped)
            return []
        return self.loop.wait_in_real_time(lambda: super(_IdleSelector, self).select(timeout))


class SteppedLoop(asyncio.SelectorEventLoop):
    """An event loop whose time barely moves while it is busy. When idle, it calls `idle`.

    Attributes:
        now: its time, in seconds.
    """

    def __init__(self, idle: Idle, *, turn_s: float = TURN_S) -> None:
        self.now = 0.0
        self.idle = idle
        self.turn_s = turn_s
        self._host = HostClock()
        selector = _IdleSelector()
        super().__init__(selector)
        selector.loop = self

    def time(self) -> float:
        return self.now

    def pass_time(self, seconds: float) -> None:
        """Skips time. All timers within the skipped period become due together."""
        self.now += seconds

    def wait_in_real_time(
        self, select: Callable[[], list[tuple[selectors.SelectorKey, int]]]
    ) -> list[tuple[selectors.SelectorKey, int]]:
        """Waits in real time, and advances the loop's time by the same amount."""
        began_ms = self._host.elapsed_ms()
        ready = select()
        self.now += (self._host.elapsed_ms() - began_ms) / 1_000
        return ready
