"""A polling HTTP job through an upgrade, and the loss of its worker."""

from datetime import timedelta

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.http_site import reply, site
from tests.support.released import V0_4, V0_5, until_shards_use
from tests.support.upgrades import make_leader
from tocsin import AsyncClient, FailedPrecondition, Job, RetryPolicy, RunState
from tocsin_node.core.command import SCHEMA

__all__ = ["site"]


@pytest.mark.parametrize(
    ("release", "field", "more"),
    [(V0_4, "poll_until", {}), (V0_5, "poll_url", {"poll_url": "/status"})],
    ids=["0.4.0", "0.5.0"],
)
async def test_polling_waits_for_the_upgrade_and_outlives_its_worker(
    mixed, released, site, *, field, more
):
    scratch, config = mixed.scratch, str(mixed.scratch.config)
    worker = ["-m", "tocsin", "-c", config, "worker", "http", "--allow-network", "127.0.0.1/32"]
    site.answers = {"/": reply(202, Location="/status"), "/status": reply(202)}
    job = Job(
        name="polls",
        handler="http",
        payload=Job.json(url=site.url, method="POST", poll_until=200, poll_interval_s=0.1, **more),
        lease_duration=timedelta(seconds=6),
        retry_policy=RetryPolicy(initial_backoff=timedelta(seconds=1)),
    )

    async def is_polling():
        return site.requests[-1][1] == "/status"

    for node_id in scratch.node_ids:
        mixed.start_node(node_id, released=node_id == "n1")
    async with AsyncClient(config, timeout=PATIENCE_S) as client:
        await client.apply_job(Job(name="plain", handler="http", payload=Job.json(url=site.url)))
        await make_leader(mixed, client, "n1")
        with pytest.raises(FailedPrecondition, match=f"too old for the field {field}"):
            await client.apply_job(job)
        mixed.start_node("n1", released=False)
        await until_shards_use(mixed, client, SCHEMA, [0])
        await client.apply_job(job)
        run = await client.trigger("polls")
        scratch.environment["old"] = released
        scratch.start("old", worker)
        await (await client.trigger("plain")).wait(timeout=PATIENCE_S)
        assert (await client.get_run(run.name)).state is RunState.PENDING

        scratch.start("first", worker)
        await mixed.until("the status URL is polled", is_polling)
        scratch.kill("first")
        site.answers["/status"] = reply(200, b"done")
        scratch.start("second", worker)
        ended = await run.wait(timeout=PATIENCE_S)
    assert (ended.result_json["body"], ended.attempt_count) == ("done", 2)
    assert [method for method, *_ in site.requests].count("POST") == 1
