"""Counts the `blocked` events of healthy jobs in 60 days. `pytest -s` prints the counts."""

import random
from collections import Counter

import pytest

from tests.leader.false_alarms.workloads import DAYS, KINDS
from tests.support.timeline import DAY, Timeline
from tocsin_node.core.model import DAY_MS, EventKind


def measure(seed):
    """Returns the events by kind before and after a job's third success, and the job-days after."""
    first, later, job_days = Counter(), Counter(), 0
    for name, set_up in KINDS.items():
        t = Timeline()
        set_up(t, random.Random(f"{name} {seed}"))
        t.until(DAYS * DAY)
        assert all(len(times) >= 2 for times in t.successes.values()), f"{name} is not healthy"
        known_ms = {job: [*times, t.now_ms][2] for job, times in t.successes.items()}
        job_days += sum(t.now_ms - each for each in known_ms.values()) / DAY_MS
        for event in t.heard["default/ops"]:
            if event.kind is EventKind.BLOCKED:
                is_known = any(known_ms[job] < event.time_ms for job in event.incident.jobs)
                (later if is_known else first)[name] += 1
    return first, later, round(job_days)


@pytest.mark.slow
def test_healthy_jobs_raise_under_one_event_in_1000_job_days():
    assert len(KINDS) >= 30
    event_count = day_count = 0
    for seed in range(2):
        first, later, job_days = measure(seed)
        print(f"seed {seed}: {dict(later)} in {job_days} job-days; first runs: {dict(first)}")
        event_count += later.total()
        day_count += job_days
    assert 1_000 * event_count < day_count
