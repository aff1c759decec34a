"""Healthy jobs raise few events, and a stop is reported soon. `pytest -s` prints the figures."""

import json
import statistics
import subprocess
import sys
from pathlib import Path

import pytest

from tests.leader.false_alarms import measuring
from tests.leader.false_alarms.workloads import KINDS, LATEST_ONLY

pytestmark = pytest.mark.slow

TESTS = Path(__file__).parents[2]
# An allowance is at most six times the usual length, or an hour. The event follows within minutes.
FACTOR, LEAST_MINUTES = 6, 65


def _false_alarms(name, seed, needs_every_time):
    is_changed = needs_every_time and name not in LATEST_ONLY
    timeline = measuring.EveryTime if is_changed else measuring.Timeline
    return measuring.false_alarms(measuring.set_up(name, seed, timeline), name)


@pytest.mark.parametrize("needs_every_time", [False, True])
def test_healthy_jobs_raise_under_one_event_in_1000_job_days(needs_every_time):
    assert len(KINDS) >= 40
    event_count = day_count = 0
    for seed in range(2):
        with measuring.quick_scans():
            found = {name: _false_alarms(name, seed, needs_every_time) for name in KINDS}
        first = {name: each.first for name, each in found.items() if each.first}
        later = {name: each.later for name, each in found.items() if each.later}
        pages = {name: each.pages for name, each in found.items() if each.pages}
        job_days = round(sum(each.job_days for each in found.values()))
        print(f"seed {seed}: events {later} and pages {pages} in {job_days} job-days")
        print(f"seed {seed}: events before a job's third success: {first}")
        event_count += sum(later.values()) + sum(pages.values())
        day_count += job_days
    assert 1_000 * event_count < day_count


def test_a_stop_is_reported_within_the_usual_gaps_and_no_later_than_by_release_0_8():
    # It forks, which is safe only in a process without threads.
    command = [sys.executable, "-m", measuring.__name__]
    output = subprocess.run(command, cwd=TESTS.parent, check=True, stdout=subprocess.PIPE).stdout
    measured = json.loads(output)
    released = json.loads((TESTS / "data/stops-0.8.0.json").read_text())
    assert measured.keys() == released.keys() == KINDS.keys()
    now = {name: row["minutes_to_report"] for name, row in measured.items()}
    stops = [(name, how) for name in KINDS for how in measuring.STOPS]
    sooner = [(name, how) for name, how in stops if now[name][how] < released[name][how]]
    later = [(name, how) for name, how in stops if now[name][how] > released[name][how]]
    hangs = [row["hang"] for row in now.values()]
    print(f"of {len(stops)} stops, {len(sooner)} sooner and {len(later)} later than by 0.8.0")
    print(f"minutes to report a hang: median {statistics.median(hangs)}, longest {max(hangs)}")

    def beyond_the_bound(minutes):
        return {
            name
            for name, how in stops
            if minutes[name][how] > LEAST_MINUTES + FACTOR * measured[name]["usual_minutes"]
        }

    assert (later, beyond_the_bound(now)) == ([], set())
    assert beyond_the_bound(released) >= {"webhooks", "five_hours_of_parts", "rate_limited_bulk"}
