"""Snoozes, holds and fixed delays in recoveries, deletions and cancellations."""

import asyncio
import re

import pytest

from tests.cli.test_restore_jobs import back_up, delete_all
from tests.support.recovery_site import at, running
from tocsin import Snooze, Worker

SKIP = "cluster resume --yes --skip-until 2027-03-01T07:00Z"


@pytest.fixture
def site():
    def sleep(ctx, delay="2h"):
        raise Snooze(delay)

    with running() as found:
        found.serve()
        worker = Worker()
        worker.add_handler("sleep", sleep)
        asyncio.run(found.cluster.serve(worker))
        yield found


def bring_back(site, restore):
    return "".join(site(f"{restore} {step}").stderr for step in ("", "--timers", "--resume"))


@pytest.mark.parametrize("fields", [{}, {"parts": 2}, {"overlap": "allow"}], ids=str)
def test_a_skip_leaves_a_snoozed_run_and_its_jobs_later_times(site, fields):
    site.client.apply_job("load", handler="sleep", cron="0 1,6 * * *", **fields)
    site.client.apply_job("invoice", handler="work", cron="0 4 * * *", needs=["load"])
    site.advance(at(2))
    site.restore(at(8))
    output = site(SKIP).output
    site.advance(at(9))
    assert [run.end_time for run in site.client.list_runs()] == [None] * 3
    assert "had snoozed" in output


def test_a_snoozed_key_does_not_make_other_keys_run_again(site):
    site.client.apply_job("push", handler="sleep", overlap="per_key")
    site.client.trigger("push", key="snoozed")
    site.client.trigger("push", key="other", at=at(5))
    site.advance(at(2))
    site.restore(at(8))
    site(SKIP)
    assert [run.key for run in site.client.list_runs() if not run.end_time] == ["snoozed"]


@pytest.mark.parametrize("fields", [{}, {"parts": 2}], ids=str)
def test_a_skipped_fixed_delay_counts_from_the_skips_time(site, fields):
    site.client.apply_job("poll", handler="work", fixed_delay="6h", **fields)
    site.advance(at(1))
    site.restore(at(10))
    site(SKIP)
    site.advance(1)
    assert site.client.get_job("poll").next_fire_time == at(13)


@pytest.mark.parametrize("state", ["resting", "paused", "rescheduled"])
def test_a_restored_fixed_delay_keeps_its_due_time(site, tmp_path, state):
    site.client.apply_job("alpha/poll", handler="work", fixed_delay="6h")
    site.advance(at(1))
    if state == "rescheduled":
        site.client.reschedule_run(site.state.chains["alpha/poll"].run, at=at(20))
    due = site.client.get_job("alpha/poll").next_fire_time
    if state == "paused":
        site.client.pause_job("alpha/poll", hold=False, until=at(2))
    restore = back_up(site, tmp_path)
    delete_all(site)
    output = bring_back(site, restore)
    site.advance(at(3))
    assert (site.client.get_job("alpha/poll").next_fire_time, len(site.calls)) == (due, 1)
    assert "were due" not in output


def test_runs_that_cannot_have_started_are_counted_and_come_back(site, tmp_path):
    client = site.client
    for job, until in ("held", None), ("released", at(2)):
        site.job(f"alpha/{job}")
        client.trigger(f"alpha/{job}", key=job, delay="1m")
        client.pause_job(f"alpha/{job}", hold=True, until=until)
    client.apply_job("alpha/sleep", handler="sleep", overlap="allow")
    for delay in "7d", "2h":
        client.trigger("alpha/sleep", key=delay, args={"delay": delay})
    site.advance(at(1))
    wake = client.get_by_key("alpha/sleep", "7d").next_attempt_time
    restore = back_up(site, tmp_path)
    output = site("job delete alpha/held alpha/released alpha/sleep --cancel-running --yes").output
    site.advance(at(3))
    bring_back(site, restore)
    site.advance(at(4))
    assert sorted(run.key for run in client.list_runs()) == ["7d", "held"]
    assert (client.get_by_key("alpha/sleep", "7d").due_time, site.calls) == (wake, [])
    client.resume_job("alpha/held")
    site.advance(1)
    assert len(site.ran("alpha/held")) == 1
    assert re.findall(r"(\w+), with (\d) waiting", output) == [
        ("held", "1"),
        ("released", "1"),
        ("sleep", "2"),
    ]


@pytest.mark.parametrize("terms", ["state=PENDING", "'*' --job poll", "cause=FIXED_DELAY"])
def test_cancelling_by_filter_names_the_fixed_delays_that_it_postpones(site, terms):
    site.client.apply_job("poll", handler="work", fixed_delay="30d")
    site.advance(at(5))
    assert "warning" not in site("run cancel --filter cause=TRIGGER").stderr
    for option in "--dry-run", "--yes":
        output = site(f"run cancel --filter {terms} {option}").stderr
        assert "postpones default/poll, which was due 2027-03-31 00:30" in output
