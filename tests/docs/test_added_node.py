"""Procedures that differ for a node that joined later: moving it, and restoring from it."""

import asyncio

import yaml

from tests.docs.reader import run
from tests.support.cluster import PATIENCE_S, ProcessCluster
from tocsin import AsyncClient, Job
from tocsin_node.runtime.ports import free_ports
from tocsin_node.security import provision
from tocsin_node.verify.scratch import Scratch


async def test_an_added_node_moves_and_founds_the_restored_cluster(tmp_path, monkeypatch, request):
    prod = tmp_path / "prod"
    first, second, moved = (f"127.1.{port // 256}.{port % 256}:{port}" for port in free_ports(3))
    provision.init(prod, [f"n1={first}"])
    scratch = Scratch(tmp_path, ["n1"], None)
    scratch.config_of = lambda node: prod / node / "cluster.yaml"
    request.addfinalizer(scratch.stop)
    monkeypatch.chdir(prod)
    cluster, file = ProcessCluster(scratch), prod / "n2/cluster.yaml"
    node = provision.new_node("n2", second)
    provision.issue(prod, node, days=30)
    scratch.start_node("n1", "--new-cluster")
    async with AsyncClient(credentials=prod / "admin.cred", timeout=PATIENCE_S) as admin:

        async def all_vote():
            return all(m.reachable and not m.join_progress for m in await admin.list_members())

        await admin.create_job(Job(name="before", handler="h"))
        await admin.add_member("n2", node.advertised)
        scratch.start_node("n2", "--join")
        await cluster.until("n2 votes", all_vote)

        entry = provision.new_node("n2", moved).as_file() | {"added": True}
        for node_id in ("n1", "n2"):
            settings = yaml.safe_load(scratch.config_of(node_id).read_text())
            settings["nodes"][1:] = [entry]
            scratch.config_of(node_id).write_text(yaml.safe_dump(settings))
            scratch.kill(node_id)
            scratch.start_node(node_id)
        credential = prod / "admin.cred"
        credential.write_text(credential.read_text().replace(node.api_address, entry["api"]))
        await admin.create_job(Job(name="after", handler="h"))  # needs both voters
        assert (await admin.list_members())[1].raft_address == moved

        scratch.kill("n1")
        scratch.kill("n2")

        await asyncio.to_thread(run, "tocsin backup extract n2/data/n2 survivor.tocsin")
        (prod / "n2/data").rename(prod / "data.old")
        settings = yaml.safe_load(file.read_text())
        settings["nodes"] = [entry for entry in settings["nodes"] if entry.pop("added", False)]
        file.write_text(yaml.safe_dump(settings))
        await asyncio.to_thread(run, "tocsin restore survivor.tocsin -c n2/cluster.yaml")
        scratch.start_node("n2")

        await admin.create_job(Job(name="restored", handler="h"))
        assert [member.id for member in await admin.list_members()] == ["n2"]
        names = {job.name async for job in admin.list_jobs()}
        assert names == {"default/before", "default/after", "default/restored"}
