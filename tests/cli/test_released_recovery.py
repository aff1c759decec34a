"""Recovery does not assume that a run was executed if workers kept releasing it."""

from contextlib import contextmanager
from unittest import mock

import pytest

from tests.cli.test_restore_jobs import back_up, delete_all
from tests.cli.test_skip_until import HOURLY, SKIP, hours
from tests.support.recovery_site import at, running
from tocsin.worker._attempts._attempt import Attempt

pytestmark = pytest.mark.slow


@pytest.fixture
def site():
    with running() as found:
        found.serve()
        yield found


@contextmanager
def releasing(site):
    """The worker releases every run until some time after the block."""
    with mock.patch.object(Attempt, "is_too_late", return_value=True):
        yield
        site.advance(20)
    (run,) = site.state.runs.values()
    assert run.is_often_released


def test_skip_until_keeps_an_often_released_trigger(site):
    site.job("a")
    with releasing(site):
        run = site.client.trigger("a")
    site.restore(at(5, 30))
    assert f"workers kept releasing {run.name}" in site(SKIP).stderr
    site.advance(60)
    assert [ctx.run for ctx in site.ran("a")] == [run.name]


def test_skip_until_keeps_an_often_released_time_and_the_later_ones(site):
    site.job("a", HOURLY, misfire_policy="ALL")
    with releasing(site):
        site.advance(at(1))
    site.restore(at(5, 30))
    site(SKIP)
    site.advance(60)
    assert hours(site, "a") == [1, 2, 3, 4, 5]


def test_restore_jobs_brings_back_an_often_released_run_that_was_held(site, tmp_path):
    site.job("alpha/a")
    with releasing(site):
        site.client.trigger("alpha/a", args={"order": 7})
    site.client.pause_job("alpha/a", hold=True)
    restore = back_up(site, tmp_path)
    delete_all(site)
    site(restore)
    site(f"{restore} --timers")
    site.client.resume_job("alpha/a")
    site.advance(60)
    assert [arguments for _, arguments in site.calls] == [{"order": 7}]


def test_restore_jobs_reports_an_often_released_run_that_may_have_run_since(site, tmp_path):
    site.job("alpha/a")
    with releasing(site):
        run = site.client.trigger("alpha/a")
    restore = back_up(site, tmp_path)
    site.advance(60)
    delete_all(site)
    assert run.name in site(restore).output
    site(f"{restore} --timers")
    site.client.resume_job("alpha/a")
    site.advance(60)
    assert len(site.calls) == 1
