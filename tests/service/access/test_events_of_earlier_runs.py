"""A team hears of every run that starts for it, but learns nothing of another team's run."""

import pytest

from tests.service.access.test_earlier_runs import JOB, command, fail, hand_over, state_of
from tests.service.access.test_returning_grants import slip
from tests.support.access import teams  # noqa: F401
from tests.support.api import until
from tocsin_node.core.model import EventKind
from tocsin_node.core.store.runs import retire_run

ALERTS = "red/alerts"
ONCE = {"retry_policy": {"max_attempts": 1}}


@pytest.fixture
def site(teams):  # noqa: F811
    return teams


@pytest.fixture
async def user(site):
    user = await site.user("editor:red")
    await user.create(ALERTS, handler="other", notify={"jobs": []})
    return user


async def work(site):
    return await (await site.user("worker:red")).work("red")


async def events(site, count):
    def delivered():
        return [run.event for run in state_of(site).runs.values() if run.job == ALERTS]

    await until(lambda: len(delivered()) >= count)
    return delivered()


async def test_an_unchanged_team_hears_of_its_run_from_before_a_slip(site, user):
    await user.create(JOB, pause_after_failures=1, **ONCE)
    name = await user.trigger(JOB)
    await slip(site)
    await fail(await work(site))
    failure, pause = await events(site, 2)
    assert (failure.run, failure.error_message) == (name, "secret-error")
    assert (pause.run, pause.kind) == (name, EventKind.AUTO_PAUSED)


async def test_a_changed_team_hears_only_that_a_released_run_failed(site, user):
    await user.create(JOB, pause_after_failures=1, **ONCE)
    await user.trigger(JOB, request_id="secret")
    await slip(site, adds_token=True)
    await command(site, "access grant red --release-runs")
    await fail(await work(site))
    heard = await events(site, 2)
    assert [each.kind for each in heard] == [EventKind.DEAD_LETTER, EventKind.AUTO_PAUSED]
    assert "secret" not in repr(heard)


async def test_an_event_that_a_pause_held_back_survives_a_slip(site, user):
    await user.create(JOB, **ONCE)
    await user.call("PauseJob", name=ALERTS)
    name = await user.trigger(JOB)
    await fail(await work(site))
    await slip(site)
    await user.call("ResumeJob", name=ALERTS)
    assert [each.run for each in await events(site, 1)] == [name]


async def test_a_held_back_event_reveals_nothing_once_its_run_is_evicted(site, user):
    await user.create(JOB, **ONCE)
    name = await user.trigger(JOB, request_id="secret")
    new = await hand_over(site)
    await command(site, "access grant red --release-runs")
    await fail(await work(site))
    state = state_of(site)
    await until(lambda: JOB in state.withheld)
    retire_run(state, name)
    await new.call("ResumeJob", name=ALERTS)
    assert "secret" not in repr(await events(site, 1))


async def test_a_key_that_keeps_failing_is_reported_across_a_slip(site, user):
    retry = {"initial_backoff": {"seconds": 60}}
    await user.create(JOB, overlap_policy="OVERLAP_POLICY_PER_KEY", retry_policy=retry)
    session = await work(site)
    for _ in range(3):
        await user.trigger(JOB, key="ann")
        await fail(session)
    await slip(site)
    await user.trigger(JOB, key="ann")
    assert [each.streak for each in await events(site, 1)] == [3]
