"""A trigger for later fails, and never runs at once, until every node supports it."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.released import V0_2
from tests.support.upgrades import make_leader
from tocsin import AsyncClient, FailedPrecondition, Job, Param, Trigger
from tocsin.v1 import job_pb2


@pytest.mark.parametrize("release", [V0_2], ids=["0.2.0"])
async def test_a_trigger_for_later_waits_for_the_upgrade(mixed, release):
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=node_id != "n3")
    async with AsyncClient(str(mixed.scratch.config), timeout=PATIENCE_S) as client:
        await client.create_job(Job(name="a", handler="h"))
        for leader in ("n1", "n3"):
            await make_leader(mixed, client, leader)
            for member in (await client.cluster_status()).members:
                async with AsyncClient([member.api_address], timeout=PATIENCE_S) as direct:
                    with pytest.raises(FailedPrecondition) as caught:
                        await direct.trigger("a", delay="1h")
                    with pytest.raises(FailedPrecondition) as moved:
                        await direct.reschedule_run("a/manual-x", delay=0)
                assert caught.value.reason == moved.value.reason == "SCHEMA_TOO_OLD"
            await check_that_new_pauses_are_rejected(client)
            await check_that_a_new_node_forwards_no_input(client)
        assert [run async for run in client.list_runs()] == []


async def check_that_a_new_node_forwards_no_input(client):
    """For callers that do not ask for the schema first."""
    (new,) = [each for each in (await client.cluster_status()).members if each.id == "n3"]
    request = job_pb2.TriggerJobRequest(name="a", request_id="raw", args='{"dry_run": true}')
    async with AsyncClient([new.api_address], timeout=PATIENCE_S) as direct:
        with pytest.raises(FailedPrecondition) as caught:
            await direct._pool.call(lambda s: s.jobs.TriggerJob, request, within=PATIENCE_S)
    assert caught.value.reason == "SCHEMA_TOO_OLD"


async def check_that_new_pauses_are_rejected(client):
    paused = Job(name="b", handler="h", start_paused=True)
    for call in (
        lambda: client.pause_job("a", hold=True),
        lambda: client.resume_job("a", skip=True),
        lambda: client.pause_queue("default", until=datetime.now(UTC) + timedelta(hours=1)),
        lambda: client.create_job(paused),
        lambda: client.apply_jobs([paused]),
        lambda: client.apply_job("b", handler="h", params=[Param("day")]),
        lambda: client.trigger("a", params={"day": "1"}),
        lambda: client.trigger("a", args={"dry_run": True}),
        lambda: client.trigger_many([Trigger("a", env={"A": "1"})]),
    ):
        with pytest.raises(FailedPrecondition, match="too old"):
            await call()
    assert [(job.name, job.paused) async for job in client.list_jobs()] == [("default/a", False)]
    assert not (await client.get_queue("default")).paused
