"""While a node of 0.4.0 remains, the cause of a pause travels in its note."""

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.released import V0_4
from tests.support.upgrades import make_leader
from tocsin import AsyncClient, FailedPrecondition, Job
from tocsin._specs.job_owners import NOTES


@pytest.mark.parametrize("release", [V0_4], ids=["0.4.0"])
async def test_old_and_new_leaders_report_the_same_causes(mixed, release):
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=node_id != "n3")
    async with AsyncClient(str(mixed.scratch.config), timeout=PATIENCE_S) as client:
        await client.create_job(Job(name="a", handler="h"))
        await client.create_job(Job(name="b", handler="h", start_paused=True))
        for leader in ("n1", "n3"):
            await make_leader(mixed, client, leader)
            assert (await client.get_job("b")).paused_by == "CREATION"
            assert (await client.pause_queue("q", leader)).paused_by == "PERSON"
            for cause, note in {"PERSON": "paused automatically by ann", **NOTES}.items():
                assert (await client.pause_job("a", note, paused_by=cause)).paused_by == cause
                await client.resume_job("a")
            with pytest.raises(FailedPrecondition, match="too old"):
                await client.update_job("b", priority=9, keep_paused_times=True)
