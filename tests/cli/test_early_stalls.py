"""What the command line shows of a missing handler, and of a run that holds up its job."""

import asyncio

import pytest

from tests.support.recovery_site import at, running
from tocsin import Snooze, Worker
from tocsin.cli.doctor import _jobs

MISSING = "no worker offers handler 'shell' on queue 'default'"


@pytest.fixture
def site():
    with running() as site:
        site.serve()
        yield site


def test_a_missing_handler_shows_at_once_but_its_event_waits_for_a_run(site):
    site("notification create ops --webhook http://127.0.0.1:1/ --on blocked --queue other")
    assert [group.jobs for group in site.client.list_problems()] == [("default/ops",)]
    site("job create backup --cron '0 1 * * *' --command true")
    site.advance(at(0, 59))
    assert f"blocked: default/backup: {MISSING}" in site("job list").stderr
    (finding,) = _jobs.problems(site.client.list_problems(), unserved={"other"})
    assert (finding.level, finding.message) == ("warning", f"{MISSING}; blocks default/backup")
    assert list(site.client.list_runs("default/ops")) == []
    site.advance(at(1, 2))
    assert len(list(site.client.list_runs("default/ops"))) == 1


def test_only_jobs_that_expect_a_run_miss_their_handler(site):
    site.job("served", "0 1 * * *")
    for number in range(7):
        site(f"job create n{number} --cron '0 1 * * *' --command true")
    site("job create follower --after served --command true")
    for name in ("timer", "manual"):
        site(f"job create {name} --command true")
    site.client.trigger("timer", at=at(9))
    site.client.trigger("n1")
    site("job pause --schedule-only n0")
    free = [job.name for job in site.client.list_jobs() if not job.problems]
    assert free == ["default/manual", "default/n0", "default/served"]
    (group,) = site.client.list_problems()
    assert (group.job_count, len(group.jobs), group.problem.run_count) == (8, 5, 1)
    assert site.client.list_problems("elsewhere") == []


def test_a_run_that_holds_up_its_job_is_named_with_the_command_that_ends_it(site):
    calls = []

    def wait(ctx):
        calls.append(f"{ctx.nominal_time:%H}")
        if len(calls) == 1:
            raise Snooze("9h")

    worker = Worker()
    worker.add_handler("wait", wait)
    asyncio.run(site.cluster.serve(worker))
    site("job create stock --cron '0 * * * *' --handler wait")
    site.advance(at(2, 31))
    run = "default/stock/20270301T010000Z"
    advice = "(if that is normal, set or raise finish_within)"
    message = f"run {run} has held up later work for over 30m {advice}"
    assert f"blocked: default/stock: {message}" in site("job list").stderr
    (finding,) = _jobs.problems(site.client.list_problems())
    assert finding.message == f"{message}; 1 waiting; blocks default/stock"
    problems = site.cluster._embedded._leader()._services.problems

    def gauge():
        (family,) = asyncio.run(site.cluster._embedded.call(problems.series()))
        return family.name, family.samples[0].value

    assert gauge() == ("tocsin_held_up_jobs", 1)
    site(finding.fix.removeprefix("tocsin ") + " --no-wait")
    site.advance(at(2, 32))
    assert calls == ["01", "01", "02"]
    assert site.client.list_problems() == []
    assert gauge() == ("tocsin_held_up_jobs", 0)
