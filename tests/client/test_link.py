"""A link does not take the lag of its own process for a node's silence."""

import asyncio
import gc
import weakref

import pytest

from tocsin._transport import link as links
from tocsin._transport.link import Link


class Lagging:
    """Runs the timers that a link sets, each of them late by the same time."""

    def __init__(self, monkeypatch, lag_s):
        self.loop, self.lag_s = asyncio.get_running_loop(), lag_s
        self.now = self.began = self.loop.time()
        self.suspected_after = None
        monkeypatch.setattr(self.loop, "time", lambda: self.now)
        self.link = Link("n1", "address", None, self.on_silence)

    async def on_silence(self, link):
        self.suspected_after = self.now - self.began

    async def wait(self, steps):
        """Waits for a response that comes after some timers."""
        async with self.link.waiting(limited=True):
            for _ in range(steps):
                self.now += links.SUSPECT_AFTER + self.lag_s
                for _ in range(4):
                    await asyncio.sleep(0)


async def test_silence_is_suspected_on_time_while_the_loop_keeps_up(monkeypatch):
    clock = Lagging(monkeypatch, 0.01)
    with pytest.raises(TimeoutError):
        await clock.wait(3)
    assert clock.suspected_after == pytest.approx(1.01)


async def test_a_lagging_process_waits_longer_for_a_response(monkeypatch):
    clock = Lagging(monkeypatch, 1.0)
    await clock.wait(3)
    assert clock.suspected_after is None


async def test_a_process_that_always_lags_still_notices_silence(monkeypatch):
    clock = Lagging(monkeypatch, 1.0)
    with pytest.raises(TimeoutError):
        await clock.wait(20)
    assert clock.suspected_after is not None


async def test_a_response_is_freed_without_the_garbage_collector():
    """The collector counts objects, so it would let hundreds of large responses gather."""

    async def call():
        async with Link("n1", "address", None, lambda link: None).waiting(limited=True):
            return set()

    gc.disable()
    try:
        response = weakref.ref(await asyncio.create_task(call()))
        await asyncio.sleep(0)
        assert response() is None
    finally:
        gc.enable()
