"""A pause stops a job that is only triggered. Each test is judged by the calls of its handler."""

from datetime import timedelta

import pytest

from tests.support.earlier_pauses import pause_except_triggers
from tests.support.old_schemas import held_at
from tests.support.problems import blocked
from tests.support.team import Team, team  # noqa: F401
from tocsin import Context, Job, Notify, RetryPolicy, Worker
from tocsin.errors import InvalidArgument
from tocsin.testing import Cluster
from tocsin.types import EventKind

# ruff: noqa: F811


@pytest.mark.parametrize("skip", [False, True])
async def test_triggers_wait_for_the_resume_and_say_so(team, skip):
    await team.create("mail")
    await team.client.pause_job("mail", "wrong text")
    one = await team.client.trigger("mail")
    many = await team.client.trigger_many(["mail", "mail"])
    await team.client.trigger("mail", key="k", delay="1d")
    replaced = await team.client.trigger("mail", key="k")
    kept = await team.client.trigger("mail", key="k", keep_unfinished=True)
    assert all(run.held for run in (one, *many, replaced, kept))
    assert one.state_reason == "held: job default/mail is paused until it is resumed (wrong text)"
    assert "does not start before it is resumed" in team.tocsin("job trigger mail").stderr
    await team.cluster.kill_leader()
    await team.cluster.advance("1h")
    assert team.started == []
    await team.client.resume_job("mail", skip=skip)
    await team.cluster.advance(5)
    assert team.started == ["mail"] * 5
    assert not (await team.client.trigger("mail")).held


async def test_a_pause_stops_a_handler_that_triggers_its_own_job(team):
    calls, worker = [], Worker()

    async def loop(ctx: Context):
        calls.append(ctx.run)
        if len(calls) == 3:
            await team.client.pause_job("loop")
        if len(calls) < 6:
            await team.client.trigger("loop")

    worker.add_handler("loop", loop)
    await team.cluster.serve(worker)
    await team.client.apply_job(Job(name="loop", handler="loop"))
    await team.run("loop")
    await team.cluster.advance(60)
    assert len(calls) == 3
    await team.client.trigger("loop", ignore_pause=True)
    await team.cluster.advance(60)
    assert len(calls) == 4


@pytest.mark.parametrize("fields", [{}, {"parts": 3}])
async def test_ignoring_the_pause_starts_one_run_ahead_of_the_others(team, fields):
    await team.create("mail", **fields)
    await team.client.pause_job("mail")
    await team.run("mail")
    assert "paused" not in team.tocsin("job trigger mail --ignore-pause").stderr
    await team.run("mail")
    await team.cluster.advance(60)
    assert len(team.started) == fields.get("parts", 1)


async def test_a_later_pause_holds_a_run_that_ignored_an_earlier_one(team):
    await team.create("mail", retry_policy=RetryPolicy(initial_backoff=timedelta(minutes=5)))
    team.failing.add("mail")
    await team.client.pause_job("mail")
    await team.client.trigger("mail", ignore_pause=True)
    await team.cluster.advance(1)
    await team.client.resume_job("mail")
    await team.client.pause_job("mail")
    await team.cluster.advance("1h")
    assert team.started == ["mail"]


@pytest.mark.parametrize(
    "options",
    [{"delay": 5}, {"key": "k", "keep_existing": True}, {"key": "k", "keep_unfinished": True}],
)
async def test_only_a_new_run_for_now_can_ignore_a_pause(team, options):
    await team.create("mail")
    with pytest.raises(InvalidArgument, match="starts a new run now"):
        await team.client.trigger("mail", ignore_pause=True, **options)
    assert await team.cluster.runs("mail") == []


async def test_schedule_only_lets_triggers_start(team):
    await team.create("mail")
    team.tocsin("job pause mail --schedule-only")
    assert not (await team.client.trigger("mail")).held
    await team.cluster.advance(1)
    assert team.started == ["mail"]


async def test_an_automatic_pause_accepts_triggers_and_holds_them(team):
    await team.create("mail", pause_after_failures=1, retry_policy=RetryPolicy(max_attempts=1))
    team.failing.add("mail")
    for _ in range(4):
        await team.run("mail")
    assert len(team.started) == 1
    team.failing.clear()
    await team.client.resume_job("mail")
    await team.cluster.advance(5)
    assert len(team.started) == 4


async def test_a_trigger_that_waits_on_a_job_that_was_created_paused_is_reported(team):
    await team.create("ops", notify=Notify(events=[EventKind.BLOCKED]))
    await team.create("suspended", start_paused=True)
    await team.cluster.advance("2h")
    assert team.events == []
    await team.run("suspended")
    await team.cluster.advance("1h")
    assert team.started == []
    assert [event.kind for event in team.events] == [EventKind.BLOCKED]
    (group,) = blocked(await team.client.list_problems())
    assert (group.problem.cause, group.jobs) == ("held", ("default/suspended",))


async def test_a_paused_subscription_can_be_tested(team):
    await team.create("ops", notify=Notify(events=[EventKind.BLOCKED]))
    await team.client.pause_job("ops")
    team.tocsin("notification test ops")
    assert team.started == ["ops"]


async def only_triggers_for_now_pass(team):
    await team.client.trigger("mail", delay=1)
    await team.run("mail")
    await team.cluster.advance(60)
    assert team.started == ["mail"]
    assert "except triggers for now" in team.tocsin("job get mail").stdout
    team.tocsin("job pause mail")
    await team.run("mail")
    assert team.started == ["mail"]


async def test_the_pause_of_an_earlier_client_keeps_its_meaning(team):
    await team.create("mail")
    await pause_except_triggers(team.client, "mail")
    await only_triggers_for_now_pass(team)


async def test_a_pause_from_before_the_upgrade_keeps_its_meaning():
    with held_at(13):
        async with Cluster.embedded() as cluster:
            team, worker = Team(cluster), Worker()
            worker.add_handler("work", team.work)
            await cluster.serve(worker)
            await team.create("mail")
            assert "a trigger for now still starts" in team.tocsin("job pause mail").stderr
            await team.client.finalize_upgrade()
            await only_triggers_for_now_pass(team)
