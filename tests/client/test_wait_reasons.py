"""A wait logs what blocks its run."""

import asyncio

import pytest

from tests.support import team as teams
from tocsin import Job
from tocsin.client import _wait_reasons
from tocsin.errors import WaitTimeout

team = teams.team


def reasons(caplog):
    return [each for each in caplog.messages if each.startswith("still waiting")]


@pytest.fixture(autouse=True)
def quick_checks(monkeypatch):
    monkeypatch.setattr(_wait_reasons, "FIRST_CHECK_S", 0)
    monkeypatch.setattr(_wait_reasons, "CHECK_EVERY_S", 0.01)


async def test_concurrent_waits_log_each_cause_once_and_continue(team, caplog):
    async def logged(count):
        async with asyncio.timeout(30):
            while len(reasons(caplog)) < count:
                await asyncio.sleep(0.01)

    await team.client.apply_job(Job(name="a", handler="missing"))
    runs = [await team.client.trigger("a") for _ in range(3)]
    await team.cluster.advance(60)
    waits = asyncio.gather(*(run.wait() for run in runs))
    await logged(1)
    await team.client.pause_queue("default")
    await logged(2)
    await team.client.cancel_runs([run.name for run in runs])
    assert {run.state for run in await waits} == {"CANCELLED"}
    missing, paused = reasons(caplog)
    assert "'missing'" in missing
    assert paused.endswith("to fix: tocsin queue resume default")


async def test_a_wait_for_a_timer_is_quiet(team, caplog):
    await team.client.apply_job(Job(name="a", handler="missing"))
    run = await team.client.trigger("a", delay="1h")
    with pytest.raises(WaitTimeout):
        await run.wait(timeout=0.1)
    assert reasons(caplog) == []


@pytest.mark.parametrize("ignore_pause", [False, True])
async def test_a_pause_is_a_reason_only_for_the_runs_that_it_holds(team, caplog, ignore_pause):
    await team.create("mail")
    team.failing.add("mail")
    run = await team.client.trigger("mail")
    await team.cluster.advance(1)
    await team.client.pause_job("mail")
    await team.client.trigger("mail")
    if ignore_pause:
        run = await team.client.trigger("mail", ignore_pause=True)
    await team.cluster.advance(1)
    run = await team.client.get_run(run.name)
    assert run.state == "RETRY_WAIT"
    await _wait_reasons._check(team.client, run, _wait_reasons._Reporter())
    assert any("tocsin job resume" in each for each in reasons(caplog)) is not ignore_pause
