"""How the command line tells a run's name from a job's."""

import pytest

from tocsin.cli import _names


@pytest.mark.parametrize("run", ["20261129T070000Z", "20261129T070000Z~first-day", "manual-7"])
def test_a_run_of_the_job_named_default_is_not_taken_for_a_job(run):
    assert not _names.is_job(f"default/{run}")
