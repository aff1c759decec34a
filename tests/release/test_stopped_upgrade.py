"""A release below the floor is upgraded by stopping all nodes, while its client and worker run."""

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.released import BELOW_FLOOR, V0_1, V0_3, newest_release_in_ci
from tests.support.upgrades import (
    STOP_ALL,
    assert_release_stays_out,
    assert_same_state,
    make_leader,
    start_load,
    start_release,
    until_schema,
)
from tocsin import Job
from tocsin_node.core.command import SCHEMA
from tocsin_node.core.schemas import FLOOR


@newest_release_in_ci(BELOW_FLOOR, also=[V0_1, V0_3])
async def test_killed_nodes_start_on_the_current_code_and_lose_nothing(mixed, release, released):
    scratch = mixed.scratch
    start_release(mixed, release)
    async with mixed.client() as client:
        load = await start_load(mixed, client, released)
        if release != V0_1:  # which does not report its schema
            await until_schema(mixed, client, release.schema, scratch.node_ids)
        await make_leader(mixed, client, "n1")
        scratch.kill("n3")  # It lags, so it gets old entries from a current leader.
        await load.progress()
        scratch.kill("n1")
        scratch.kill("n2")

        # The old leader returns last, and may have entries that the others lack.
        mixed.start_node("n2", released=False)
        mixed.start_node("n3", released=False)
        await until_schema(mixed, client, FLOOR, ["n2", "n3"])
        await load.progress()
        mixed.start_node("n1", released=False)
        await until_schema(mixed, client, SCHEMA, scratch.node_ids)
        await load.audit()
        await assert_same_state(mixed, client)

        await assert_release_stays_out(mixed, release, "n1")
        await assert_same_state(mixed, client)


@pytest.mark.parametrize("release", BELOW_FLOOR[-1:], ids=str)
async def test_a_restart_node_by_node_acts_as_a_partition_and_logs_the_step(
    mixed, release, released
):
    scratch = mixed.scratch
    start_release(mixed, release)
    async with mixed.client() as client:
        load = await start_load(mixed, client, released)
        await until_schema(mixed, client, release.schema, scratch.node_ids)

        async def logs_the_step():
            return STOP_ALL in scratch.tail("n1", 200)

        mixed.start_node("n1", released=False)
        await mixed.until("n1 refuses the older nodes", logs_the_step)
        await load.progress()
        await until_schema(mixed, client, release.schema, ["n2", "n3"])

        mixed.start_node("n2", released=False)
        await until_schema(mixed, client, FLOOR, ["n1", "n2"])
        await load.progress()
        assert (await client.node_diagnostics("n3")).schema == release.schema
        assert not scratch.dead()

        mixed.start_node("n3", released=False)
        await until_schema(mixed, client, SCHEMA, scratch.node_ids)
        await load.audit()
        await assert_same_state(mixed, client)


@pytest.mark.parametrize("release", [V0_1], ids=str)
async def test_an_upgraded_cluster_warns_about_byte_limits_but_is_healthy(mixed, release):
    start_release(mixed, release)
    async with mixed.client() as client:
        client.timeout = PATIENCE_S
        await client.create_job(Job(name="job", handler="h"))
    mixed.scratch.stop()
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=False)

    async def warns():
        status = mixed.tocsin("cluster", "status")
        return status.returncode == 0 and "set limits.total_outputs" in status.stdout

    await mixed.until("status warns and exits with 0", warns)
