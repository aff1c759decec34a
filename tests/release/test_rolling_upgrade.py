"""The upgrade page, from real processes of the previous release to the current code and back."""

import json
import shutil

from tests.support.cluster import PATIENCE_S
from tests.support.released import python
from tests.support.upgrades import (
    assert_release_refuses,
    assert_same_state,
    make_leader,
    replace_node,
    start_load,
    start_release,
    until_schema,
)
from tocsin import AsyncClient, Job
from tocsin_node.core.command import SCHEMA
from tocsin_node.core.schemas import FLOOR


async def test_a_released_cluster_is_upgraded_node_by_node_under_load(mixed, release, released):
    nodes = mixed.scratch.node_ids
    start_release(mixed, release)
    async with mixed.client() as client:
        load = await start_load(mixed, client, released)
        await make_leader(mixed, client, "n1")

        await replace_node(load, "n1", released=False)
        await make_leader(mixed, client, "n2")
        findings = json.loads(mixed.tocsin("doctor", "-o", "json").stdout)["findings"]
        by_check = {each["check"]: each for each in findings}
        assert (by_check["quorum"]["level"], by_check["jobs"]["level"]) == ("ok", "ok")
        await replace_node(load, "n1", released=True)  # The way back is still open.
        await replace_node(load, "n1", released=False)
        await replace_node(load, "n2", released=False)
        findings = json.loads(mixed.tocsin("doctor", "-o", "json").stdout)["findings"]
        fixes = {each["subject"] for each in findings if each["fix"].startswith("upgrade")}
        assert fixes == {"log format"}
        await replace_node(load, "n3", released=False)
        await until_schema(mixed, client, SCHEMA, nodes)
        assert_release_refuses(mixed, "n1")
        await replace_node(load, "n1", released=False)
        await load.audit()
        await assert_same_state(mixed, client)


async def test_a_hold_below_the_floor_ends_when_a_current_node_leads(mixed, release, released):
    """The nodes that still run the release keep the old hold, and follow all the same."""
    nodes = mixed.scratch.node_ids
    mixed.variables = {"TOCSIN_HOLD_SCHEMA": str(FLOOR - 1)}
    start_release(mixed, release)
    async with mixed.client() as client:
        load = await start_load(mixed, client, released)
        await until_schema(mixed, client, FLOOR - 1, nodes)

        mixed.variables = {"TOCSIN_HOLD_SCHEMA": str(FLOOR)}
        await replace_node(load, "n1", released=False)
        await until_schema(mixed, client, FLOOR, nodes)
        await make_leader(mixed, client, "n2")
        await load.progress()
        await replace_node(load, "n1", released=True)
        for node_id in nodes:
            await replace_node(load, node_id, released=False)
        await until_schema(mixed, client, FLOOR, nodes)
        await load.audit()
        await assert_same_state(mixed, client)


async def test_a_cluster_that_never_saw_its_third_node_switches_when_that_joins(mixed, released):
    founders = "n1", "n2"
    for node_id in founders:
        mixed.start_node(node_id, "--new-cluster", released=True)
    async with mixed.client() as client:
        load = await start_load(mixed, client, released)
        for node_id in founders:
            await replace_node(load, node_id, released=False)
        await until_schema(mixed, client, FLOOR, founders)

        await replace_node(load, "n3", released=False)
        await until_schema(mixed, client, SCHEMA, mixed.scratch.node_ids)
        await load.audit()
        await assert_same_state(mixed, client)


async def test_only_a_backup_from_before_the_upgrade_leads_back(mixed, release, released, tmp_path):
    scratch, nodes = mixed.scratch, mixed.scratch.node_ids

    def restore(variables, name):
        scratch.stop()
        for node_id in nodes:
            shutil.rmtree(tmp_path / "data" / node_id)
        python(variables, "-m", "tocsin", "restore", tmp_path / name, "-c", scratch.config)

    async with AsyncClient(str(scratch.config), timeout=PATIENCE_S) as client:
        for node_id in nodes:
            mixed.start_node(node_id, released=True)
        await client.create_job(Job(name="before", handler="h"))
        await client.backup(tmp_path / "before")

        # n3 runs the new release, but is down when the cluster switches format.
        for node_id in ("n1", "n3"):
            mixed.start_node(node_id, released=False)
            await make_leader(mixed, client, node_id)
        scratch.kill("n3")
        mixed.start_node("n2", released=False)
        await make_leader(mixed, client, "n1")
        await until_schema(mixed, client, SCHEMA, ["n1", "n2"])
        mixed.start_node("n3", released=True)
        assert scratch.processes["n3"].wait(PATIENCE_S) != 0
        assert f"schema {SCHEMA}" in scratch.tail("n3")
        mixed.start_node("n3", released=False)
        await until_schema(mixed, client, SCHEMA, nodes)
        await client.create_job(Job(name="after", handler="h"))
        await client.backup(tmp_path / "after")

        restore({}, "after")
        assert_release_refuses(mixed, "n1")
        for node_id in ("n1", "n2"):  # n1 is needed for the quorum
            mixed.start_node(node_id, released=False)
        assert len([job async for job in client.list_jobs()]) == 2
        restore(released, "before")
        for node_id in nodes:
            mixed.start_node(node_id, released=True)
        assert [job.name async for job in client.list_jobs()] == ["default/before"]
