"""The upgrade page, from real processes of each release to the current code and back."""

import json
import shutil

from tests.support.cluster import PATIENCE_S
from tests.support.load import Load
from tests.support.released import V0_1, V0_3, newest_release_in_ci, python
from tests.support.upgrades import (
    assert_release_refuses,
    assert_same_state,
    back_up_release,
    make_leader,
    until_schema,
)
from tocsin import AsyncClient, Job
from tocsin_node.core.command import SCHEMA
from tocsin_node.security.provision import secure_in_place


@newest_release_in_ci(also=[V0_1, V0_3])  # test_split.py upgrades 0.2.0 under load
async def test_a_released_cluster_is_upgraded_node_by_node_under_load(mixed, release, released):
    config, nodes = mixed.scratch.config, mixed.scratch.node_ids
    config.write_text(config.read_text().replace("runs_per_job: 1000", "runs_per_job: 10000"))
    if release != V0_1:  # which has no authentication
        mixed.scratch.credentials = secure_in_place(config)
    for node_id in nodes:
        mixed.start_node(node_id, released=True)
    async with mixed.client() as client:
        client.timeout = PATIENCE_S
        load = Load(mixed, client)
        await load.start(released | {"TOCSIN_ENDPOINTS": str(config)})
        await make_leader(mixed, client, "n1")

        async def restart(node_id, *, old):
            mixed.start_node(node_id, released=old)
            await make_leader(mixed, client, node_id)
            await load.progress()

        await restart("n1", old=False)
        await restart("n1", old=True)  # The way back is still open.
        await restart("n1", old=False)
        await restart("n2", old=False)
        findings = json.loads(mixed.tocsin("doctor", "-o", "json").stdout)["findings"]
        fixes = {each["subject"] for each in findings if each["fix"].startswith("upgrade")}
        # A 0.1.0 node is named because it has no diagnostics.
        assert fixes == ({"n3", "log format"} if release == V0_1 else {"log format"})
        await restart("n3", old=False)
        await until_schema(mixed, client, SCHEMA, nodes)
        assert_release_refuses(mixed, release, "n1")
        await restart("n1", old=False)
        await load.audit()
        await assert_same_state(mixed, client)


@newest_release_in_ci()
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
        await back_up_release(mixed, client, tmp_path / "before")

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
        assert_release_refuses(mixed, release, "n1")
        for node_id in ("n1", "n2"):  # n1 is needed for the quorum
            mixed.start_node(node_id, released=False)
        assert len([job async for job in client.list_jobs()]) == 2
        restore(released, "before")
        for node_id in nodes:
            mixed.start_node(node_id, released=True)
        assert [job.name async for job in client.list_jobs()] == ["default/before"]
