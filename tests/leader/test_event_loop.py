"""Long work yields by time, and a stall is logged with its cause."""

import asyncio
import itertools
import signal
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from tests.support.leader import HandClock, freeze, virtual
from tocsin_node.clock import HostClock
from tocsin_node.runtime import gc_tuning, slicing
from tocsin_node.runtime.loop_monitor import LoopMonitor, StallCause, Usage
from tocsin_node.runtime.slicing import SharedSlice, TimeSlice
from tocsin_node.service.workers.admission import UNPACED_MIN_BEHIND


async def longest_turn_ms(work):
    clock, task = HandClock(), asyncio.ensure_future(work)
    times = [clock.elapsed_ms()]
    while not task.done():
        await asyncio.sleep(0)
        times.append(clock.elapsed_ms())
    await task
    return max(late - early for early, late in itertools.pairwise(times))


@virtual
async def test_a_long_loop_yields_after_each_slice():
    steps = (freeze(0.001 / slicing.STEPS_PER_CHECK) for _ in range(5_000))
    assert await longest_turn_ms(TimeSlice(HandClock()).run(steps)) == slicing.SLICE_MS


@virtual
async def test_tasks_that_share_a_slice_take_turns_in_order():
    shared, order = SharedSlice(HandClock()), []

    async def handle_frames(number):
        for _ in range(3):
            await shared.admit()
            order.append(number)
            freeze(0.005)
            await asyncio.sleep(0)

    longest_ms = await longest_turn_ms(asyncio.gather(*map(handle_frames, range(50))))
    assert longest_ms == slicing.SHARED_SLICE_MS
    assert order == list(range(50)) * 3


@virtual
async def test_young_garbage_is_collected_often_only_with_many_streams(monkeypatch):
    generations, streams = [], iter([10] * 4 + [UNPACED_MIN_BEHIND] * 4)
    monkeypatch.setattr(gc_tuning, "gc", SimpleNamespace(collect=generations.append))
    task = asyncio.create_task(gc_tuning.collect_young(lambda: next(streams)))
    await asyncio.sleep(8.5)
    task.cancel()
    assert generations == [0, 0, 0, 1]


@virtual
async def test_an_urgent_task_passes_a_limited_number_of_others(monkeypatch):
    monkeypatch.setattr(slicing, "HEAD_START", 4)
    shared, order = SharedSlice(HandClock()), []

    async def handle_frame(number):
        await shared.admit(urgent=number == 7)
        order.append(number)
        freeze(0.03)

    await asyncio.gather(*map(handle_frame, range(8)))
    assert order == [0, 1, 2, 3, 7, 4, 5, 6]


@virtual
async def test_a_long_queue_for_a_shared_slice_keeps_its_order_and_shows_its_age():
    shared, order, ages_ms = SharedSlice(HandClock()), [], []

    async def handle_frames(number):
        for _ in range(2):
            await shared.admit()
            order.append(number)
            ages_ms.append(shared.full_for_ms())
            if len(order) == 1:
                freeze(0.3)
            await asyncio.sleep(0)

    await asyncio.gather(*map(handle_frames, range(350)))
    assert order == list(range(350)) * 2
    assert ages_ms[:350] == [0] + [300 - slicing.SHARED_SLICE_MS] * 349
    assert shared.full_for_ms() == 0


@pytest.mark.parametrize(
    ("used", "cause"),
    [
        (Usage(wall=1, cpu=0.9, runnable=0.05, frozen=0), StallCause.CPU),
        (Usage(wall=1, cpu=0.9, runnable=0, frozen=0.95), StallCause.CPU),  # C code held the GIL
        (Usage(wall=1, cpu=0.2, runnable=0.75, frozen=0), StallCause.HOST),
        (Usage(wall=1, cpu=0, runnable=0, frozen=0.9), StallCause.HOST),
        (Usage(wall=1, cpu=0, runnable=0.1, frozen=0), StallCause.BLOCKED),
    ],
)
def test_a_stall_is_attributed_to_its_largest_part(used, cause):
    assert used.cause() is cause


async def test_the_log_names_the_function_that_held_the_loop(caplog):
    def slow_write():
        time.sleep(0.8)

    seen = asyncio.Queue()
    task = asyncio.ensure_future(
        LoopMonitor(HostClock().elapsed_ms, lambda *tick: seen.put_nowait(tick)).run()
    )
    await asyncio.sleep(0)
    slow_write()
    lag_s, cause = await seen.get()
    task.cancel()
    assert lag_s >= 0.7
    assert cause is StallCause.BLOCKED
    assert "slow_write <" in caplog.text


def test_a_frozen_process_blames_the_host():
    program = """
import asyncio
from tocsin_node.clock import HostClock
from tocsin_node.runtime.loop_monitor import LoopMonitor
async def main():
    await LoopMonitor(HostClock().elapsed_ms, print).run()
asyncio.run(main())
"""
    command = [sys.executable, "-uc", program]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            process.stdout.readline()
            process.send_signal(signal.SIGSTOP)
            time.sleep(1)
            process.send_signal(signal.SIGCONT)
            ticks = (line.split() for line in itertools.islice(process.stdout, 100))
            assert next(cause for lag, cause in ticks if float(lag) > 0.5) == "host"
        finally:
            process.kill()


def test_the_stalls_of_a_busy_host_share_one_line_a_minute(caplog):
    monitor, total = LoopMonitor(lambda: 0), Usage(0, 0, 0, 0)

    def tick(wall, cpu=0.0, runnable=0.0):
        nonlocal total
        before, total = (
            total,
            Usage(*map(sum, zip(total, Usage(wall, cpu, runnable, 0), strict=True))),
        )
        monitor._stacks["some.function"] += 1
        monitor._report(before, total)

    for waited in [0.25, 2.0, *[0.5] * 48]:
        tick(0.0501 + waited, runnable=waited)
    tick(0.5501, cpu=0.5)
    for _ in range(4_000):
        tick(0.05)
    assert caplog.messages == [
        "event loop stalled for 250 ms (cause: host; the machine is busy or was frozen)",
        "event loop stalled for 500 ms (cause: cpu; CPU used: 500 ms) in some.function",
        "event loop stalled for 2000 ms (cause: host; the longest of 49 stalls in the last minute)",
    ]
