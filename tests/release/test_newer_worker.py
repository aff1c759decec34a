"""A current worker with the nodes of each release, which ignore its newer extensions."""

from tests.api.test_failover import complete_runs, working
from tests.support.released import each_release
from tocsin import AsyncClient, Job


@each_release
async def test_a_current_worker_serves_a_released_cluster(mixed, release):
    for node_id in mixed.scratch.node_ids[:2]:
        mixed.start_node(node_id, released=True)
    endpoints = str(mixed.scratch.config)
    async with AsyncClient(endpoints, timeout=120) as client:
        await client.create_job(Job(name="report", handler="work"))
    async with working(endpoints) as client:
        await complete_runs(client)
        assert [run.attempt_count async for run in client.list_runs()] == [1] * 6
