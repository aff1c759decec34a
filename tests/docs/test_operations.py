"""The procedures of the operations pages that need a secured cluster, on real processes."""

import json
import os
import re
import shutil
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.docs.pages import block
from tests.support.cluster import PATIENCE_S
from tests.support.deployment import HOSTS, Deployment
from tests.support.folders import fingerprint, lose_folder
from tests.support.load import Load
from tocsin import ApiError, AsyncClient, Job
from tocsin._transport import credentials
from tocsin_node.security import certs
from tocsin_node.verify.scratch import Scratch


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Shared by the tests, each of which leaves it healthy."""
    scratch = Scratch(tmp_path_factory.mktemp("operations"), HOSTS, None)
    cluster = Deployment(scratch)
    try:
        cluster.follow("deploy.md", "scp -r")
        for node in HOSTS:
            file = cluster.home(node) / "cluster.yaml"
            file.write_text(re.sub(r"runs_per_job: \d+", "runs_per_job: 10000", file.read_text()))
        cluster.start()
        scratch.credentials = cluster.admin_file
        roles = "--role worker:default --role operator:default"
        cluster.shell(f"tocsin token create workers {roles} --timeout 60s")
        yield cluster
    finally:
        scratch.stop()


@pytest.fixture
async def client(cluster):
    async with cluster.client() as client:
        await until_all_accept(cluster, client)
        yield client
    for name in cluster.scratch.processes.keys() - HOSTS.keys():
        cluster.scratch.kill(name)
        del cluster.scratch.processes[name]


async def until_all_accept(cluster, client):
    async def accept():
        with suppress(ApiError):
            return all([(await client.cluster_status(node)).leader_id for node in HOSTS])

    await cluster.until("every node accepts the credential and has a leader", accept)


async def test_the_ca_is_replaced_under_load(cluster, client):
    folder = cluster.scratch.folder
    shutil.copy(folder / "workers.cred", folder / "missed.cred")
    old_keys = {path.read_bytes() for path in folder.rglob("*.key")}
    old_ca = certs.key_ids((folder / "prod/ca.crt").read_bytes())
    load = Load(cluster, client)
    await load.start({"TOCSIN_CREDENTIALS": str(folder / "workers.cred")})

    cluster.shell("tocsin certs rotate prod trust; scp prod/n1/certs/* a.example:tocsin/certs")
    refusal = cluster.shell("tocsin certs rotate prod reissue --timeout 3s", code=4)
    assert re.findall(r"node (n\d)", refusal) == ["n2", "n3"]
    cluster.follow("certificates.md", "certs rotate")

    for node in HOSTS:  # The client and the worker need new connections to follow.

        async def leads(node=node):
            with suppress(ApiError):
                return await client.transfer_leadership(node) == node

        await cluster.until(f"{node} leads", leads)
        await load.progress()
    await load.audit()
    new_ca = credentials.read(folder / "workers.cred").ca
    assert not old_ca & certs.key_ids(new_ca.encode())
    assert {(await client.node_diagnostics(node)).ca_bundle for node in HOSTS} == {new_ca}
    assert not old_keys & {path.read_bytes() for path in folder.rglob("*.key")}
    assert "CA" in cluster.shell("tocsin doctor --credentials missed.cred >&2", code=8)
    cluster.shell("tocsin certs trust prod/ca.crt missed.cred", code=2)
    cluster.shell("tocsin certs trust prod/ca.crt missed.cred --force")
    cluster.shell("tocsin whoami --credentials missed.cred")
    print(cluster.shell("tocsin doctor"))


async def test_a_lost_admin_credential_is_replaced(cluster, client):
    lost = cluster.admin_file.rename(cluster.scratch.folder / "lost.cred")
    entry = cluster.follow("network.md", "sha256sum").strip()
    for file in cluster.scratch.folder.rglob("cluster.yaml"):
        file.write_text(re.sub(r"sha256:\w+", entry, file.read_text()))
    async with cluster.client() as new:
        await until_all_accept(cluster, new)
        assert "workers" in [each.name for each in (await new.get_access()).principals]
    assert cluster.admin_file.stat().st_mode & 0o777 == 0o600
    async with AsyncClient(credentials=lost) as old:
        with pytest.raises(ApiError, match="not known"):
            await old.get_access()


async def test_scheduled_backups_keep_the_newest_files(cluster, client):
    scratch, backups = cluster.scratch, cluster.scratch.folder / "backups"
    (scratch.folder / "backup.sh").write_text(block("operations/recovery.md", "# backup.sh"))
    backups.mkdir()
    old = [backups / f"backup-20200101T00{minute:02}00Z.tocsin" for minute in range(50)]
    for path in old:
        path.touch()
    cluster.shell("TOCSIN_CREDENTIALS=$PWD/workers.cred sh backup.sh backups", code=6)
    assert sorted(backups.iterdir()) == old

    cluster.follow("recovery.md", "job create ops/backup")
    await client.pause_job("ops/backup", hold=False)
    scratch.environment["backup"] = {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "TOCSIN_CREDENTIALS": str(scratch.folder / "backup.cred"),
    }
    scratch.start("backup", ["-m", "tocsin", "worker", "shell", "--queue", "backup"])
    await (await client.trigger("ops/backup")).wait(PATIENCE_S, check=True)
    *kept, new = sorted(backups.iterdir())
    assert kept == old[3:]
    assert json.loads(cluster.shell(f"tocsin backup check {new} -o json"))["clusterId"] == "prod"


async def test_a_live_drill_needs_only_the_documented_roles(cluster, client):
    cluster.shell(
        "tocsin access grant canary --queue canary\n"
        "tocsin token create canary --role editor:canary --role worker:canary"
    )
    scratch = cluster.scratch
    scratch.environment["drill"] = {"TOCSIN_CREDENTIALS": str(scratch.folder / "canary.cred")}
    command = f"-m tocsin verify --live {client.nodes['n1']} --namespace canary --minutes 0.1"
    scratch.start("drill", command.split())
    assert scratch.processes["drill"].wait(3 * PATIENCE_S) == 0, scratch.tail("drill", 50)
    assert [job async for job in client.list_jobs("canary")] == []


async def test_an_address_is_changed_with_a_rolling_restart(cluster, client):
    scratch, old = cluster.scratch, client.nodes["n2"].partition(":")[0] + ":"
    new = old.replace("127.1.", "127.2.")
    for file in (*scratch.folder.rglob("cluster.yaml"), *scratch.folder.rglob("*.cred")):
        file.write_text(file.read_text().replace(old, new))
    for node in HOSTS:
        process = scratch.processes[node]
        process.terminate()
        assert process.wait(PATIENCE_S) == 0
        scratch.start(node, process.args[1:])
        await client.create_job(Job(name=f"restarted-{node}", handler="h"))
    await until_all_accept(cluster, client)
    moved = [each.id for each in await client.list_members() if each.raft_address.startswith(new)]
    assert moved == ["n2"]


async def test_a_cluster_is_rebuilt_from_one_survivor(cluster, client):
    extract = "cd a.example; " + block("operations/recovery.md", "backup extract")
    assert "in use" in cluster.shell(extract, code=1)
    cluster.scratch.kill("n3")  # From now on, every commit needs n1.
    assert "n3" in cluster.shell("tocsin certs rotate prod trust", code=5)
    await client.create_job(Job(name="last", handler="h"))
    run = await client.trigger("last")
    jobs = {job.name: job.etag async for job in client.list_jobs()}
    for node in ("n1", "n2"):
        cluster.scratch.kill(node)
    for node in ("n2", "n3"):
        lose_folder(cluster.home(node) / "data")

    before = fingerprint(cluster.home("n1") / "data/n1")
    print(cluster.shell(extract))
    assert fingerprint(cluster.home("n1") / "data/n1") == before

    printed = cluster.shell(
        "cd a.example; mv tocsin/data data.old\n"
        "tocsin restore from-n1.tocsin -c tocsin/cluster.yaml --node n1 2>&1"
    )
    for node, command in re.findall(r"of (n\d), run: (.*)", printed):
        cluster.shell(f"cd {HOSTS[node]}; cp ../a.example/from-n1.tocsin .; {command}")
    cluster.start()
    await until_all_accept(cluster, client)
    assert {job.name: job.etag async for job in client.list_jobs()} == jobs
    assert (await client.get_run(run.name)).state.name == "PENDING"
    cluster.shell("tocsin whoami --credentials workers.cred", code=6)
