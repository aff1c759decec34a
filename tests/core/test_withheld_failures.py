"""A time that fails during a pause is reported, even if another time then succeeds."""

import pytest

from tests.core.test_silence import finish, heard, moved, pause, restored, resume, wait
from tests.support.subscriptions import JOB, SUB
from tocsin_node.core import command as c
from tocsin_node.core.model import After, EventKind, Notify, Overlap

BOTH = EventKind.DEAD_LETTER, EventKind.RECOVERED


def three_runs(m, events=BOTH, **options):
    m.done(c.UseSchema(8))
    m.create(JOB, overlap=Overlap.QUEUE_ALL)
    m.create(SUB, every_s=0, notify=Notify(events, **options), overlap=Overlap.ALLOW)
    m.due(30, JOB)
    return m.runs(JOB)


def repair(m, run):
    m.done(c.RetryRuns(m.request(), (run.name,)))
    finish(m, run.name, ok=True)


@pytest.mark.parametrize("paused", [JOB, SUB])
@pytest.mark.parametrize("events", [BOTH, BOTH[:1]])
@pytest.mark.parametrize("repaired_count", [0, 1, 2])
def test_one_event_names_the_times_that_still_fail(m, paused, events, repaired_count):
    *failed, last = three_runs(m, events)
    pause(m, paused, seconds=60, silent=paused == JOB)
    for run in failed:
        finish(m, run.name, ok=False)
    finish(m, last.name, ok=True)
    m.state = moved(restored(m.state))
    wait(m, 1)
    for _ in range(repaired_count):
        repair(m, failed.pop())
    assert heard(m) == []
    resume(m, paused)
    wait(m, 62)
    times = tuple(run.nominal_time_ms for run in failed)
    sent = [(run.event.kind, run.event.failed_times_ms) for run in m.runs(SUB)]
    assert sent == ([(events[-1], times)] if failed else [])
    assert not m.state.withheld


def test_a_time_that_was_reported_before_the_pause_is_not_reported_again(m):
    first, second, third = three_runs(m)
    finish(m, first.name, ok=False)
    finish(m, second.name, ok=True)
    pause(m, SUB)
    finish(m, third.name, ok=False)
    repair(m, third)
    resume(m, SUB)
    wait(m, 2)
    assert heard(m) == ["dead_letter", "recovered"]


def test_the_late_event_does_not_hide_the_next_series_of_failures(m):
    first, second, third = three_runs(m, BOTH[:1], after_failures=1)
    pause(m, SUB)
    finish(m, first.name, ok=False)
    finish(m, second.name, ok=True)
    resume(m, SUB)
    wait(m, 2)
    finish(m, third.name, ok=False)
    assert [run.event.run for run in m.runs(SUB)] == [first.name, third.name]


def test_the_failed_time_of_an_after_job_is_reported(m):
    runs = three_runs(m)
    load = m.create("team/load", every_s=0, after=(After(JOB),)).name
    pause(m, SUB)
    for run in runs:
        finish(m, run.name, ok=True)
        finish(m, m.runs(load)[-1].name, ok=run is not runs[0])
    resume(m, SUB)
    wait(m, 2)
    sent = [(run.event.job, run.event.failed_times_ms) for run in m.runs(SUB)]
    assert sent == [(load, (runs[0].nominal_time_ms,))]
