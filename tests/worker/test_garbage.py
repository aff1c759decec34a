"""When a worker's full collections happen."""

import itertools
import threading
import types

import pytest

from tocsin.worker import _garbage
from tocsin.worker._garbage import BURST_S, TICK_S, Collector


def first_full_collection_s(monkeypatch, *, busy_s, resident_bytes=lambda: 1):
    """Plays a minute in virtual time. Attempts end in every tick of the first `busy_s` seconds."""
    collector, closed, ticks, times = Collector(), threading.Event(), itertools.count(1), []
    start = now = 1_000.0

    def tick(seconds):
        nonlocal now
        now = start + next(ticks) * seconds
        if now - start < busy_s:
            collector.attempts_ended()
        return now - start > 60

    def collect(generation):
        if generation == 2:
            times.append(now - start)
            closed.set()

    clocks = types.SimpleNamespace(monotonic=lambda: now, thread_time=lambda: 0.0)
    fake_gc = types.SimpleNamespace(
        collect=collect, isenabled=lambda: True, get_threshold=lambda: _garbage.GC_DEFAULT
    )
    monkeypatch.setattr(closed, "wait", tick)
    monkeypatch.setattr(_garbage, "time", clocks)
    monkeypatch.setattr(_garbage, "gc", fake_gc)
    monkeypatch.setattr(_garbage, "resident_bytes", resident_bytes)
    collector.attempts_ended()
    collector._serve(closed)
    return times[0]


@pytest.mark.parametrize(("busy_s", "expected_s"), [(0, 0), (1, 1), (60, BURST_S)])
def test_a_full_collection_waits_for_the_end_of_a_short_burst(monkeypatch, busy_s, expected_s):
    collected_s = first_full_collection_s(monkeypatch, busy_s=busy_s)
    assert collected_s == pytest.approx(expected_s, abs=2.5 * TICK_S)


def test_a_full_collection_does_not_wait_while_memory_grows(monkeypatch):
    growing = itertools.count(1).__next__
    collected_s = first_full_collection_s(monkeypatch, busy_s=60, resident_bytes=growing)
    assert collected_s == pytest.approx(TICK_S)
