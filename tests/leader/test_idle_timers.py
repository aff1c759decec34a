"""Housekeeping sleeps while it has nothing to do, and reacts as promptly as if it had polled."""

import asyncio
import contextlib

import pytest

from tests.support.leader import virtual
from tocsin._platform import cpu
from tocsin_node.runtime.handshakes import BURST, Handshakes
from tocsin_node.runtime.loop_monitor import LoopMonitor
from tocsin_node.runtime.tasks import cancel_and_wait


def stopwatch():
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    return lambda: round((loop.time() - began_s) * 1_000)


@pytest.fixture(autouse=True)
def no_cpu_is_used(monkeypatch):
    monkeypatch.setattr(cpu, "thread_used_s", lambda: 0.0)
    monkeypatch.setattr(cpu, "runnable_clock", lambda: contextlib.nullcontext(lambda: 0.0))


@virtual
async def test_the_limiter_sleeps_between_floods_and_meets_each_in_its_first_step():
    now_ms, steps, floods = stopwatch(), [], []
    handshakes = Handshakes("n1", now_ms)
    task = asyncio.create_task(
        handshakes.limit(0, lambda: steps.append(1) or 0, lambda _: floods.append(now_ms()))
    )
    for began_ms in 60_030, 180_070:
        await asyncio.sleep((began_ms - now_ms()) / 1_000)
        assert not steps
        for call in handshakes.refund, handshakes.count:  # Earlier refunds excuse no flood.
            for _ in range(3 * BURST):
                call()
        await asyncio.sleep(30)
        assert floods[0] == pytest.approx(began_ms + -began_ms % 100, abs=2)
        assert floods[-1] < began_ms + 10_000
        steps.clear()
        floods.clear()
    await cancel_and_wait(task)


@pytest.mark.parametrize(("busy", "per_s"), [(0.02, 10), (0.5, 20)])
@virtual
async def test_the_monitor_ticks_half_as_often_on_an_idle_loop(monkeypatch, busy, per_s):
    now_ms, lags = stopwatch(), []
    monkeypatch.setattr(cpu, "thread_used_s", lambda: busy * now_ms() / 1_000)
    monitor = LoopMonitor(now_ms, lambda lag_s, _: lags.append(lag_s))
    task = asyncio.create_task(monitor.run())
    await asyncio.sleep(20)
    await cancel_and_wait(task)
    assert len(lags) == pytest.approx(20 * per_s, abs=1)
    assert max(lags) < 0.002
    assert monitor.busy == pytest.approx(busy, rel=0.01)


@virtual
async def test_a_resting_monitor_reports_a_stall_that_begins_right_after_a_tick():
    now_ms, lost_ms, causes = stopwatch(), 0, []
    monitor = LoopMonitor(lambda: now_ms() + lost_ms, lambda _, cause: causes.append(cause))
    task = asyncio.create_task(monitor.run())
    await asyncio.sleep(1)
    lost_ms = 152  # The next tick comes 252 ms after the last.
    await asyncio.sleep(1)
    await cancel_and_wait(task)
    assert sum(cause is not None for cause in causes) == 1
