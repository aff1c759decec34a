"""A worker tells a suspended machine from a process that got no CPU time."""

import itertools
from types import SimpleNamespace

import pytest

from tocsin.worker import _pace


@pytest.mark.parametrize("first_late_reading", range(2, 6))
def test_a_pause_between_any_two_clock_readings_is_no_suspension(first_late_reading, monkeypatch):
    readings = itertools.count()

    def clock():
        return 5.0 if next(readings) >= first_late_reading else 0.0

    monkeypatch.setattr(_pace, "time", SimpleNamespace(monotonic=clock))
    stalls = _pace.Stalls(clock)
    found = [stall for _ in range(4) if (stall := stalls.check())]
    assert found == [(5.0, "this process was stopped or starved of CPU")]
