"""A released loopback cluster enables `auth:` and changes all its addresses.

The folder and the certificates of 0.1.0 are the only stored ones from before authentication.
"""

import shutil

import pytest

from tests.release.single_node import single_node
from tests.release.test_stored_data import final_jobs
from tests.support.deployment import Deployment
from tests.support.released import V0_1, python
from tocsin import Job
from tocsin_node import config
from tocsin_node.security import certs, provision


def move(scratch):
    cluster = Deployment(scratch)
    cluster.follow("deploy.md", "--from")
    for node in scratch.node_ids:
        shutil.move(scratch.folder / "prod" / node, cluster.home(node))
    cluster.start()
    return cluster


async def test_a_released_cluster_enables_auth_and_moves(mixed):
    for node in mixed.scratch.node_ids:
        mixed.start_node(node, released=True)
    async with mixed.client() as client:
        await mixed.leader(client)
        job = await client.create_job(
            Job(name="j", handler="shell", payload=b'{"command": "true"}')
        )
        run = await client.trigger("j", request_id="before-the-move")
    mixed.scratch.stop()

    cluster = move(mixed.scratch)
    cluster.scratch.start(
        "w1", ["-m", "tocsin", "worker", "shell", "--credentials", str(cluster.admin_file)]
    )
    await cluster.until_all_log("ready: api 127.1.")
    async with cluster.client() as client:
        assert (await client.get_job("j")).uid == job.uid
        assert (await client.trigger("j", request_id="before-the-move")).name == run.name

        async def succeeded():
            return (await client.get_run(run.name)).state.name == "SUCCEEDED"

        await cluster.until("the pending run succeeds", succeeded)


async def test_the_release_fixture_keeps_its_jobs_and_settings(tmp_path):
    with single_node(tmp_path) as old:
        shutil.copytree(V0_1.data / "data", tmp_path / "data")
        cluster = move(old.scratch)
        async with cluster.client() as client:
            found = {
                job.name: job.uid
                for ns in ("first", "second")
                async for job in client.list_jobs(ns)
            }
    assert found == final_jobs(V0_1)
    before = config.load(old.scratch.config, {}).as_file()
    after = config.load(cluster.home("n1") / "cluster.yaml", {}).as_file()
    assert after["raft"].pop("certs") == "certs"
    assert {key for key in after if before.get(key) != after[key]} == {"nodes", "data_dir", "auth"}


@pytest.mark.parametrize("release", [V0_1], ids=str)
def test_released_certificates_serve_the_api_once_renewed(tmp_path, released):
    python(released, "-m", "tocsin", "-c", V0_1.data / "cluster.yaml", "certs", "create", tmp_path)
    files, name = certs.node_files(tmp_path, "n1"), certs.NodeName("fixture", "n1")
    old = certs.load(files, name, for_api=False)
    with pytest.raises(certs.CertificateError, match="tocsin certs renew"):
        certs.load(files, name, for_api=True)
    provision.renew(tmp_path, days=825)
    new = certs.load(files, name, for_api=True)
    assert (new.lifetimes["ca"].end - old.lifetimes["ca"].end).days == 3650 - 825
