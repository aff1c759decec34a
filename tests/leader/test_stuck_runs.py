"""Which runs and parts count as stuck, for the list of undone work (problems.md)."""

import pytest

from tests.support.timeline import FOREVER, HOUR, START_MS, Does, Timeline, ms
from tocsin_node.core.model import FanOut, Overlap, RetryPolicy
from tocsin_node.leader.blocked.stuck import StuckRuns

A, OTHER = "default/a", "other/x"
FIRST_BAD = f"{A}/20270301T002000Z"


@pytest.fixture
def t():
    return Timeline()


def healthy(t, *names, **options):
    """The jobs have succeeded four times, and are next due at minute 20."""
    for name in names:
        t.job(name, "*/5 * * * *", **options)
    t.until(19)


def stuck_runs(t):
    return StuckRuns(t.state, t.now_ms, t.fleet.serving)


def rows(t):
    return [(each.run.name, str(each.why)) for each in stuck_runs(t).of(t.state.jobs[A])]


@pytest.mark.parametrize(
    ("does", "why"),
    [
        (FOREVER, "running"),
        (Does(1, "fail"), "retrying"),
        (Does(0.1, "snooze", 5), "snoozing"),
        (Does(0.03, "release"), "handed_back"),
    ],
)
def test_a_reported_run_is_stuck_and_the_run_behind_it_is_not(t, does, why):
    healthy(t, A, retry=RetryPolicy(99))
    t.handlers[A] = does
    t.until(49.9)
    assert rows(t) == []
    t.until(HOUR)
    assert rows(t) == [(FIRST_BAD, why)]
    (row,) = stuck_runs(t).of(t.state.jobs[A])
    assert (row.since_ms, row.can_restart, row.is_quiet) == (START_MS + ms(20), True, False)


def test_a_run_that_never_starts_cannot_be_restarted(t):
    healthy(t, A, overlap=Overlap.QUEUE_ALL)
    t.is_stranded = lambda _: True
    t.until(HOUR)
    (row,) = stuck_runs(t).of(t.state.jobs[A])
    assert (row.run.name, row.why, row.can_restart) == (FIRST_BAD, "waiting", False)


def test_a_hung_part_makes_its_parent_stuck(t):
    healthy(t, A, fan_out=FanOut(3))
    t.handlers[A] = lambda run: FOREVER if run.part_name == "1" else 1
    t.until(HOUR)
    assert rows(t) == [(f"{FIRST_BAD}@1", "running")]
    names = [name for name, run in t.state.runs.items() if stuck_runs(t).is_stuck(run)]
    assert names == [FIRST_BAD, f"{FIRST_BAD}@1"]


@pytest.mark.parametrize(("is_narrow", "jobs"), [(True, [A]), (False, [A, OTHER])])
def test_a_narrow_scan_reads_only_its_own_jobs(t, is_narrow, jobs):
    healthy(t, A, OTHER, "default/healthy")
    t.handlers[A] = t.handlers[OTHER] = FOREVER
    t.until(HOUR)
    found = filter(None, stuck_runs(t).scan([[A, "default/healthy"]], is_narrow=is_narrow))
    assert sorted(job.name for job, _ in found) == jobs


def test_a_run_that_has_only_just_started_after_a_long_wait_is_not_restarted(t):
    healthy(t, A, overlap=Overlap.ALLOW)
    overtaken = t.send(A)
    t.is_stranded = lambda run: run.name == overtaken
    t.until(HOUR)
    assert rows(t) == [(overtaken, "waiting")]
    assert not stuck_runs(t).is_catching_up(t.state.runs[overtaken])
    t.is_stranded = lambda _: False
    t.handlers[A] = Does(2)
    t.until(HOUR + 1)
    assert t.state.runs[overtaken].lease is not None
    assert rows(t) == [(overtaken, "waiting")]
    assert stuck_runs(t).is_catching_up(t.state.runs[overtaken])


def test_a_job_without_a_worker_is_not_catching_up(t):
    healthy(t, A)
    t.is_stranded = lambda _: True
    t.until(HOUR)
    assert not stuck_runs(t).is_catching_up(t.state.runs[FIRST_BAD])
