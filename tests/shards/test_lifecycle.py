"""Adding, listing and removing shards."""

import socket

import pytest

from tests.support.api import until
from tests.support.shard_hosts import eventually, hosts
from tests.support.shard_machines import Machines
from tests.support.shards import free_offset, sharded
from tocsin import FailedPrecondition, Job, NotFound
from tocsin._transport.addresses import split_address
from tocsin.shards import ShardState
from tocsin_node.admission import RequestError
from tocsin_node.core import command as c
from tocsin_node.core import sharding
from tocsin_node.core.movement import ExclusiveKind
from tocsin_node.core.result import Reason
from tocsin_node.shards.process import folders, ports


async def test_the_list_names_a_member_that_a_shard_cannot_reach(tmp_path):
    async with hosts(tmp_path, 3) as cluster:
        await cluster.add_shard()
        await cluster.stop_shard("n3", 1)

        async def is_named():
            shards = await cluster.client.list_shards()
            return [each.unreachable_ids for each in shards] == [(), ("n3",)]

        await eventually(is_named)


async def test_unusable_ports_are_refused_before_anything_is_recorded(tmp_path):
    async with hosts(tmp_path, 3) as cluster:
        await cluster.whole()
        client, node = cluster.client, cluster.config.node("n2")
        low, high = sorted(split_address(each)[1] for each in node.advertised.values())
        for offset, problem in ((high - low, "which is the"), (65_000, "above 65535")):
            with pytest.raises(FailedPrecondition, match=problem):
                await client.add_shard(port_offset=offset)
        offset = cluster.free_offset()
        with (
            socket.create_server(("127.0.0.1", low + offset)),
            pytest.raises(FailedPrecondition, match=f"node n2 .* port {low + offset} is in use"),
        ):
            await client.add_shard(port_offset=offset)

        down = next(each.id for each in await client.list_members() if each.role.name != "LEADER")
        await cluster.stop(down)
        with pytest.raises(FailedPrecondition, match=f"node {down} (is down|does not answer)"):
            await client.add_shard(port_offset=offset)
        assert not (await cluster.state()).sharding.is_sharded
        assert not list(cluster.config.data_dir.glob("*.shard-*"))
        assert not list(cluster.config.data_dir.glob(f"*/{folders.ROSTER_NAME}"))


async def test_founding_resumes_under_a_new_leader_and_ends_with_the_access_rules(tmp_path):
    async with hosts(tmp_path, 3) as cluster:
        await cluster.whole()
        client, offset = cluster.client, cluster.free_offset()
        cluster.held = {("n2", 1), ("n3", 1)}
        assert (await client.add_shard(port_offset=offset, wait_s=0)).state is ShardState.FOUNDING
        await until(lambda: ("n1", 1) in cluster.servers)
        with pytest.raises(FailedPrecondition, match=f"already has the port offset {offset}"):
            await client.add_shard(port_offset=offset + 1)

        async def is_marked():
            return [bool(each.error) for each in await client.list_shards()] == [False, True]

        await eventually(is_marked)

        await client.transfer_leadership()
        # Asked while nodes are held, or the founding could end first, and this would add another.
        again = await client.add_shard(wait_s=0)
        assert (again.id, again.state) == (1, ShardState.FOUNDING)
        cluster.held = set()

        async def is_active():
            return (await client.list_shards())[-1].state is ShardState.ACTIVE

        await eventually(is_active)
        _, shard = await client.list_shards()
        assert (shard.id, shard.port_offset, shard.state) == (1, offset, ShardState.ACTIVE)
        state = await cluster.state(1)
        assert (state.schema, state.access.enabled) == (c.SCHEMA, True)
        assert state.sharding.copied.revision
        actions = [each.action async for each in client.access_log()]
        assert actions.count("AddShard") == 1

        # A late request must not give a node that has lost its folder a vote.
        with pytest.raises(RequestError):
            await cluster.servers["n1", 0].shards.lifecycle.host.prepare(folders.Plan(1, offset))


async def test_the_client_waits_out_the_restart_of_a_sole_node(tmp_path):
    async with hosts(tmp_path, 1) as cluster:
        client, cluster.held = cluster.client, {("n1", 1)}
        await cluster.whole()
        sent, call = [], client._pool.call

        async def note(method, request, *, within, **options):
            sent.append((getattr(request, "id", 0), within))
            if sent[-1][0]:
                cluster.held = set()
            return await call(method, request, within=within, **options)

        client._pool.call = note
        await client.add_shard(port_offset=cluster.free_offset(), wait_s=600)
        assert min(within for shard, within in sent if shard) > client.timeout


async def test_a_shard_that_is_stuck_in_founding_can_be_removed(tmp_path):
    async with hosts(tmp_path, 1) as cluster:
        client, offset = cluster.client, cluster.free_offset()
        cluster.held = {("n1", 1)}
        await client.add_shard(port_offset=offset, wait_s=0)
        await client.remove_shard(1)
        await client.remove_shard(1)
        assert [each.id for each in await client.list_shards()] == [0]
        with pytest.raises(FailedPrecondition, match="home"):
            await client.remove_shard(0)
        with pytest.raises(NotFound):
            await client.remove_shard(2)
        assert (await client.add_shard(port_offset=offset)).id == 2


async def test_the_list_counts_each_shard_and_marks_one_that_is_down(tmp_path):
    async with sharded(tmp_path, 3) as cluster, cluster.client() as client:
        for namespace, shard in (("a", 0), ("b", 1), ("c", 1)):
            await cluster.place(namespace, shard)
            await client.create_job(Job(name=f"{namespace}/job", handler="h"))
        await client.trigger("b/job")
        with pytest.raises(FailedPrecondition, match="2 namespaces"):
            await client.remove_shard(1)
        await cluster.stop_shard(2)

        async def listed():
            rows = [
                (s.leader_id, s.namespace_count, s.job_count, s.active_run_count, bool(s.error))
                for s in await client.list_shards()
            ]
            return rows == [("n1", 1, 1, 0, False), ("n1", 2, 2, 1, False), ("", 0, 0, 0, True)]

        await eventually(listed)
        with pytest.raises(FailedPrecondition, match="not started with tocsin node"):
            await client.add_shard(
                port_offset=free_offset(cluster.config.node("n1").advertised.values())
            )


def test_one_entry_checks_that_a_shard_is_empty_and_removes_it():
    machines = Machines(3)
    home = machines[0]
    machines.place("billing", 1)
    assert home.refused(c.SetShardState(1, sharding.ShardState.REMOVED)) is Reason.SHARD_REFUSED
    remove = c.SetShardState(2, sharding.ShardState.REMOVED)
    home.done(c.BeginExclusive(ExclusiveKind.BACKUP, "backup", 10_000))
    assert home.refused(remove) is Reason.SHARD_REFUSED
    home.done(c.EndExclusive(ExclusiveKind.BACKUP, "backup"))
    home.done(remove)
    assert home.refused(c.PlaceNamespace("late", 2)) is Reason.SHARD_NOT_FOUND


def test_ports_collide_only_on_one_host():
    def node(host, port):
        return {"raft": f"{host}:{port}", "api": f"{host}:{port + 1}", "web": f"{host}:{port + 3}"}

    apart = {"n1": node("a.example", 7101), "n2": node("b.example", 7111)}
    assert ports.conflict(apart, {0: 0, 1: 10, 2: 20}) == ""
    assert "web port of shard 0 on n1" in ports.conflict(apart, {0: 0, 1: 2})
    assert "api port of shard 1 on n1" in ports.conflict(apart, {0: 0, 1: 10, 2: 11})
    together = {"n1": node("localhost", 7101), "n2": node("127.0.0.1", 7111)}
    assert "raft port of shard 0 on n2" in ports.conflict(together, {0: 0, 1: 10})
