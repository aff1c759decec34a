"""Turns between jobs, and a trigger's priority. Each is judged by the order of handler calls."""

import re

import pytest

from tests.support.team import Team
from tocsin import Context, Param, Trigger, Worker
from tocsin.errors import InvalidArgument
from tocsin.testing import Cluster
from tocsin.v1 import job_pb2


@pytest.fixture
async def team():
    """A cluster without workers, so that runs wait until the test calls `served`."""
    async with Cluster.embedded(nodes=3) as cluster:
        team = Team(cluster)
        await team.create("mail", overlap_policy="ALLOW")
        yield team


async def served(team):
    """Serves the waiting runs one at a time, and returns their request IDs in order of start."""
    calls, worker = [], Worker(slots=1, prefetch=False)

    async def work(ctx: Context, **arguments):
        calls.append(ctx.run.partition("/manual-")[2])

    worker.add_handler("work", work)
    await team.cluster.serve(worker)
    await team.cluster.advance(5)
    return calls


async def test_a_welcome_mail_does_not_wait_for_a_campaign(team):
    await team.create("welcome")
    await team.client.trigger_many(["mail"] * 30, request_id="campaign")
    await team.cluster.advance(1)
    await team.client.trigger("welcome", request_id="welcome")
    campaign = [f"campaign-{number}" for number in range(30)]
    assert await served(team) == [campaign[0], "welcome", *campaign[1:]]


async def test_each_way_to_trigger_sets_the_priority(team):
    client = team.client
    await client.trigger("mail", request_id="p0", priority=0)
    await client.trigger("mail", request_id="p5")
    many = await client.trigger_many(
        [Trigger("mail", request_id=f"p{each}", priority=each) for each in (4, 7)]
    )
    await client.trigger("mail", request_id="p8", priority=8, delay=1)
    team.tocsin("job trigger mail --request-id p9 --priority 9")
    assert re.search(r"^priority +9$", team.tocsin("run get mail/manual-p9").stdout, re.MULTILINE)
    await client.trigger("mail", request_id="p6", key="k", delay="1d", priority=1)
    await client.trigger("mail", key="k", priority=6)
    await client.trigger("mail", key="k", keep_existing=True, priority=0)
    await team.cluster.advance(2)
    await team.cluster.kill_leader()
    assert await served(team) == ["p9", "p8", "p7", "p6", "p5", "p4", "p0"]
    assert [run.priority for run in many] == [4, 7]
    assert all(run.name.endswith(f"p{run.priority}") for run in await team.cluster.runs("mail"))


async def test_it_orders_the_runs_of_a_job_that_forbids_overlap(team):
    await team.create("mail", overlap_policy="QUEUE_ALL")
    for name, priority in ("a", None), ("b", None), ("urgent", 9):
        await team.client.trigger("mail", request_id=name, priority=priority)
    assert await served(team) == ["urgent", "a", "b"]


async def test_it_does_not_reorder_a_key(team):
    params = [Param("account", default="acme")]
    await team.create("mail", params=params, concurrency_key="ledger-{{param.account}}")
    for name, priority in ("a", 1), ("b", None), ("c", 9):
        await team.client.trigger("mail", request_id=name, priority=priority)
    assert await served(team) == ["a", "b", "c"]


async def test_parts_inherit_it_and_followers_do_not(team):
    await team.create("split", parts=2)
    await team.create("next", after=["split"])
    await team.client.trigger("mail", request_id="plain")
    await team.client.trigger("split", request_id="urgent", priority=9)
    await team.cluster.advance(1)
    assert [name[:5] for name in (await served(team))[:3]] == ["urgen", "urgen", "plain"]
    assert [run.priority for run in await team.cluster.runs("next")] == [5]


async def test_it_survives_an_edit_and_a_repair(team):
    calls, worker = [], Worker(app="shop", slots=1)

    @worker.job(max_attempts=1, overlap="allow")
    async def send(to: str):
        calls.append(to)
        if len(calls) == 1:
            raise RuntimeError("broken")

    await team.cluster.serve(worker)
    worker.sync()
    await send.using(priority=9).trigger_async("urgent")
    await team.cluster.advance(1)
    await team.client.pause_queue("default")
    await send.trigger_async("plain")
    await team.client.update_job("send", priority=6)
    await team.cluster.advance(1)
    team.tocsin("job repair send --yes --no-wait")
    await team.client.resume_queue("default")
    await team.cluster.advance(5)
    assert calls == ["urgent", "urgent", "plain"]


@pytest.mark.parametrize(
    ("priority", "error"), [(10, ValueError), (-1, ValueError), ("9", TypeError), (True, TypeError)]
)
async def test_a_bad_priority_creates_no_run(team, priority, error):
    with pytest.raises(error, match=r"priority: .* 0 \(low\) to 9"):
        await team.client.trigger("mail", priority=priority)
    with pytest.raises(error, match="priority"):
        await team.client.trigger_many(["mail", Trigger("mail", priority=priority)])

    @Worker().job
    def send(): ...

    with pytest.raises(error, match="priority"):
        send.using(priority=priority)
    assert await team.cluster.runs("mail") == []


async def test_the_leader_checks_the_range(team):
    request = job_pb2.TriggerJobRequest(name="mail", request_id="r", priority=10)
    with pytest.raises(InvalidArgument, match="priority"):
        await team.client._pool.call(lambda stubs: stubs.jobs.TriggerJob, request, within=5)
