"""A restored VM snapshot of one node, as an operator sees it."""

import json
import shutil

from tests.support.folders import lose_folder
from tocsin import Job


async def test_an_older_copy_exits_raises_an_alarm_and_recovers_by_rejoining(three):
    scratch = three.scratch

    async def healthy():
        return three.tocsin("cluster", "status").returncode == 0

    async with three.client() as client:
        await three.until("the cluster is healthy", healthy)
        leader = await three.leader(client)
        old, other = (node for node in scratch.node_ids if node != leader)
        folder, copy = scratch.folder / "data" / old, scratch.folder / "copy"
        shutil.copytree(folder, copy, ignore=shutil.ignore_patterns("*.tmp"))
        scratch.kill(other)
        await client.create_job(Job(name="kept", handler="nobody"))
        scratch.kill(old)
        lose_folder(folder)
        copy.rename(folder)
        scratch.start_node(old)

        async def exited():
            return old in scratch.dead()

        await three.until("the older copy exits", exited)
        assert f"tocsin node --node {old} --rejoin" in scratch.tail(old, 1)
        scratch.start_node(other)
        await client.create_job(Job(name="later", handler="nobody"))
        result = three.tocsin("cluster", "status", "-o", "json")
        shown = json.loads(result.stdout)
        assert (result.returncode, shown["nodesUp"]) == (8, 2)
        assert any(f"node {old} is not replicating" in alarm for alarm in shown["alarms"])
        members = (await client.cluster_status(leader)).members
        assert [member.id for member in members if member.replication_fault] == [old]

        lose_folder(folder)
        scratch.start_node(old, "--rejoin")
        await three.until("the cluster is healthy again", healthy)
    async with three.client() as client:
        assert (await client.cluster_status(old)).job_count == 2
