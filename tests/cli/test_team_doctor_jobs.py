"""`doctor --team` fails while one of the team's jobs needs attention."""

import pytest

from tests.cli.test_repair import tocsin  # noqa: F401

# ruff: noqa: F811

pytestmark = pytest.mark.slow


def failures(tocsin):
    done = tocsin("doctor --team")
    lines = [line.split() for line in done.stdout.splitlines()]
    found = {(words[1], words[2].rstrip(":")) for words in lines if words[0] == "failed"}
    assert done.exit_code == (8 if found else 0), done.output
    return found


@pytest.mark.parametrize("is_dismissed", [False, True])
def test_a_scheduled_job_fails_it_until_a_success_or_a_dismissal(tocsin, is_dismissed):
    tocsin.job("report", 1)
    tocsin.advance("1h")
    assert failures(tocsin) == {("undone", "default/report")}
    if is_dismissed:
        tocsin("job dismiss report")
    tocsin.advance("1m" if is_dismissed else "1d")
    assert failures(tocsin) == set()


@pytest.mark.parametrize("option", ["--finish-within", "--must-succeed-within"])
def test_a_late_job_fails_it(tocsin, option):
    tocsin(f"job create late --handler absent --cron '0 1 * * *' {option} 10m")
    tocsin.advance("1h")
    assert ("overdue", "default/late") in failures(tocsin)


def test_a_worker_for_another_handler_does_not_hide_a_missing_one(tocsin):
    tocsin("job create report --command true --cron '0 1 * * *'")
    tocsin.advance("5m")
    assert failures(tocsin) == set()  # Workers can scale to zero until a run is due.
    tocsin.advance("30m")
    assert failures(tocsin) == {("blocked", "default")}
    assert "ok       queues" not in tocsin("doctor --team").stdout
