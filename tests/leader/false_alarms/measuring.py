"""Measures one healthy kind of job: its false events, and how soon a stop on day 30 is reported.

It sees only handler calls, dead letters, delivered events and the list of undone work, and imports
no rule of the product.
As a program, it prints the times to report as JSON. tests/data/stops-0.8.0.json has its
`minutes_to_report` for that release's code, and needs a row for each new kind.

    python -m tests.leader.false_alarms.measuring
"""

import json
import os
import random
import traceback
from collections import defaultdict
from typing import NamedTuple
from unittest import mock

from tests.leader.false_alarms.workloads import DAYS, KINDS, TRUE_EVENTS
from tests.support.timeline import DAY, FOREVER, HOUR, MINUTE_MS, Does, Timeline, ms
from tocsin_node.core.model import Misfire, Overlap

STOP_SEED = 1
STOP_MINUTE = 30 * DAY + 12 * HOUR
# What every attempt does after the stop. None means that no run starts any more.
STOPS = {
    "hang": Does(FOREVER),
    "fail": Does(0.1, "fail"),
    "snooze": Does(0.1, "snooze", 10),
    "never_starts": None,
}
NEVER = 9 * DAY


class Stops(NamedTuple):
    minutes_to_report: dict[str, int]  # by way of stopping
    usual_minutes: float


class FalseAlarms(NamedTuple):
    first: int  # events before a job's third success
    later: int
    pages: int  # for entries of undone work, apart from runs that did fail
    job_days: float  # after the third success


class EveryTime(Timeline):
    """Its scheduled jobs have the defaults of a job that needs every time."""

    def job(self, name, cron="", does=1, **options):
        if cron:
            options = {"misfire": Misfire.ALL, "overlap": Overlap.QUEUE_ALL} | options
        super().job(name, cron, does, **options)


def set_up(name, seed, timeline=Timeline):
    t = timeline()
    KINDS[name](t, random.Random(f"{name} {seed}"))
    return t


def stops(t):
    """Plays 30 days, and then stops copies of the cluster in each way."""
    t.until(STOP_MINUTE)
    minutes = {how: _in_a_copy(minutes_to_report, t, stop) for how, stop in STOPS.items()}
    return Stops(minutes, max(usual_minutes(t, job) for job in t.handlers))


def false_alarms(t, name):
    t.until(DAYS * DAY)
    assert all(len(times) >= 2 for times in t.successes.values()), f"{name} is not healthy"
    known_ms = {job: [*times, t.now_ms][2] for job, times in t.successes.items()}
    events = [each for each in _blocked(t) if each.incident.kind != TRUE_EVENTS.get(name)]
    later = sum(any(known_ms[job] < each.time_ms for job in each.incident.jobs) for each in events)
    job_days = sum(t.now_ms - each for each in known_ms.values()) / ms(DAY)
    pages = sum(kind != "failed" or time_ms not in t.dead_letters for _, kind, time_ms in t.undone)
    return FalseAlarms(len(events) - later, later, pages, job_days)


def usual_minutes(t, job):
    """The job's usual gap between successes while work is due, or one run's length if longer.

    That is the longest on its second worst day. The waits of a run that failed are left out.
    """
    by_day, last_ms = defaultdict(int), 0
    for call in (each for each in t.good_calls if each.job == job):
        gap_from_ms = call.start_ms if call.has_failed else max(last_ms, call.due_ms)
        day, last_ms = call.end_ms // ms(DAY), call.end_ms
        by_day[day] = max(by_day[day], call.end_ms - min(gap_from_ms, call.start_ms))
    usual_ms = min(sorted(by_day.values())[-2:])
    return max(usual_ms, t.state.jobs[job].template.finish_within_ms) / MINUTE_MS


def minutes_to_report(t, stop):
    """Stops all jobs. Returns the time from the first bad attempt to an event or a dead letter."""
    began_ms = []

    def broken(healthy):
        def work(run):
            if run.part_name == "_list":
                return healthy(run)
            began_ms.append(t.now_ms)
            return stop

        return work

    def is_stranded(_):
        began_ms.append(t.now_ms)
        return True

    if stop is None:
        t.is_stranded = is_stranded
    else:
        t.handlers = {job: broken(each) for job, each in t.handlers.items()}
    while not began_ms:
        assert t.minute < 2 * DAYS * DAY, "no run came due"
        t.until(t.minute + HOUR)
    while t.now_ms < began_ms[0] + ms(NEVER):
        times = [*(each.time_ms for each in _blocked(t)), *t.dead_letters]
        if reports := [each for each in times if each >= began_ms[0]]:
            return round((min(reports) - began_ms[0]) / MINUTE_MS)
        t.until(t.minute + HOUR / 2)
    return NEVER


def _blocked(t):
    return [each for each in t.heard["default/ops"] if each.kind == "blocked"]


def _in_a_copy(function, *arguments):
    """Calls a function in a forked process, which saves playing the first 30 days again."""
    reader, writer = os.pipe()
    if not (pid := os.fork()):
        try:
            os.write(writer, json.dumps(function(*arguments)).encode())
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader) as pipe:
        text = pipe.read()
    os.waitpid(pid, 0)
    assert text, "the copy failed; see its output"
    return json.loads(text)


def quick_scans():
    """A scan spreads its job names over many sets. With so few jobs, that is most of its time."""
    return mock.patch("tocsin_node.leader.blocked.suspects.SEEN_SETS", 1)


if __name__ == "__main__":
    with quick_scans():
        print(json.dumps({name: stops(set_up(name, STOP_SEED))._asdict() for name in KINDS}))
