"""The recovery page's restore, after the members have changed."""

import asyncio

import yaml

from tests.docs.reader import run
from tests.support.cluster import PATIENCE_S, Cluster
from tocsin import AsyncClient, Job
from tocsin_node import provision
from tocsin_node.ports import free_ports
from tocsin_node.verify.scratch import Scratch


async def test_a_restore_makes_an_added_node_the_founder(tmp_path, monkeypatch, request):
    prod = tmp_path / "prod"
    first, second = (f"127.1.{port // 256}.{port % 256}:{port}" for port in free_ports(2))
    provision.init(prod, [f"n1={first}"])
    scratch = Scratch(tmp_path, ["n1"], None)
    scratch.config_of = lambda node: prod / node / "cluster.yaml"
    request.addfinalizer(scratch.stop)
    monkeypatch.chdir(prod)
    cluster, file = Cluster(scratch), prod / "n2/cluster.yaml"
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
        await admin.create_job(Job(name="after", handler="h"))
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
