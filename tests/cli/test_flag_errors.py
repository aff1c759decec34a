"""The cluster's errors about a job name the flag that was typed."""

import pytest

from tests.support.recovery_site import running


@pytest.fixture
def site():
    with running() as site:
        site.job("stored", "0 1 * * *")
        yield site


@pytest.mark.parametrize("command", ["create new --handler work", "update stored", "preview"])
def test_a_mistyped_zone_names_its_flag(site, command):
    error = site(f"job {command} --cron '0 1 * * *' --tz Europe/Berln", code=2).stderr
    assert error.startswith("error: --tz: ")
    assert "'Europe/Berln'" in error
    assert "schedules" not in error


def test_each_invalid_flag_is_named(site):
    line = "job create new --handler work --cron '99 1 * * *' --lease 1ms --label 'job.a: b=c'"
    error = site(line, code=2).stderr
    for text in "error: --cron: minute", "; --lease: got 1ms", "; --label key: got 'job.a: b'":
        assert text in error


def test_a_field_that_no_flag_set_keeps_its_path(site):
    site("job update stored --retry-initial 10m")
    error = site("job update stored --retry-initial 2h", code=2).stderr
    assert error.startswith("error: job.retry_policy.")
