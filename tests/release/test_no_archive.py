"""Requests for the archive under a leader of release 0.4.0, which has none."""

from datetime import UTC, datetime

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.released import V0_4
from tests.support.upgrades import make_leader
from tocsin import AsyncClient, FailedPrecondition, Job


@pytest.mark.parametrize("release", [V0_4], ids=str)
async def test_an_older_leader_answers_from_memory_or_refuses(mixed, release):
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=node_id == "n1")
    async with AsyncClient(str(mixed.scratch.config), timeout=PATIENCE_S) as client:
        await client.create_job(Job(name="a", handler="h"))
        await make_leader(mixed, client, "n1")
        run = await client.get_run((await client.trigger("a")).name, with_archived=True)
        listed = client.list_runs(with_archived=True, on_reach=pytest.fail)
        assert [each.name async for each in listed] == [run.name]
        for call in (
            anext(client.export_runs(with_archived=True)),
            anext(client.job_history("a")),
            client.jobs_as_of("default", datetime.now(UTC)),
        ):
            with pytest.raises(FailedPrecondition) as caught:
                await call
            assert caught.value.reason == "SCHEMA_TOO_OLD"
