"""A traced client triggers jobs on a cluster that cannot store trace context yet."""

from opentelemetry.sdk.trace import TracerProvider

from tests.support.cluster import PATIENCE_S
from tests.support.upgrades import assert_same_state, make_leader
from tocsin import AsyncClient, Job


async def test_a_mixed_cluster_accepts_the_trigger_and_drops_the_context(mixed):
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=node_id == "n1")
    async with AsyncClient(str(mixed.scratch.config), timeout=PATIENCE_S) as client:
        await client.apply_job(Job(name="job", handler="any"))
        for leader in ("n2", "n1"):
            await make_leader(mixed, client, leader)
            with TracerProvider().get_tracer("test").start_as_current_span("caller"):
                run = await client.trigger("job", request_id="same")
            assert run.name == "default/job/manual-same"
        await assert_same_state(mixed, client)
