"""One node's hold keeps the whole cluster at a schema, until an admin finalizes."""

from dataclasses import replace

import pytest

from tests.support import api
from tocsin.cli.upgrade import NEWEST_SCHEMA
from tocsin.v1 import cluster_pb2
from tocsin_node.config import ConfigError, parse
from tocsin_node.config._loading import HOLDABLE_SCHEMAS
from tocsin_node.core.command import SCHEMA
from tocsin_node.core.schemas import FLOOR
from tocsin_node.monitoring.metrics import Metrics
from tocsin_node.server import Server


def test_the_schemas_of_this_release_and_the_previous_one_can_be_held():
    assert range(FLOOR, SCHEMA + 1) == HOLDABLE_SCHEMAS


def test_the_finalize_command_knows_the_newest_schema():
    assert NEWEST_SCHEMA == SCHEMA


@pytest.mark.parametrize(
    "text", ["1", "true", "0.4.0", "70", "-7", "9" * 5000], ids=lambda t: t[:5]
)
def test_a_mistaken_hold_stops_the_start(tmp_path, text):
    with pytest.raises(ConfigError, match=r"TOCSIN_HOLD_SCHEMA.*13, to keep the way back"):
        parse(api.config_text(1), path=tmp_path / "c.yaml", env={"TOCSIN_HOLD_SCHEMA": text})


@pytest.mark.parametrize("text", ["4", "12"])
def test_a_hold_below_the_floor_stops_the_start(tmp_path, text):
    with pytest.raises(ConfigError, match=r"cannot hold an earlier schema, so take a backup"):
        parse(api.config_text(1), path=tmp_path / "c.yaml", env={"TOCSIN_HOLD_SCHEMA": text})


async def test_one_node_holds_the_schema_until_all_are_up_and_an_admin_finalizes(tmp_path):
    cluster = api.ServerCluster(api.config(tmp_path, 3))
    cluster.stubs = {node_id: cluster.connect(node_id) for node_id in cluster.config.node_ids}

    async def start(node_id):
        config = replace(cluster.config, held_schema=FLOOR if node_id == "n3" else 0)
        cluster.servers[node_id] = Server(config, node_id, on_fatal=cluster.fatal.append)
        await cluster.servers[node_id].start()

    def schemas():
        return {each.group.replica.state.schema for each in cluster.servers.values()}

    def gauges():
        group = cluster.servers["n3"].group
        metrics = Metrics(group.replica, address="", load=group.load)
        metrics.refresh()
        return tuple(
            map(metrics.registry.get_sample_value, ("tocsin_schema", "tocsin_schema_held"))
        )

    async def finalize():
        stubs = cluster.stubs[await cluster.leader()]
        return await stubs.cluster.FinalizeUpgrade(cluster_pb2.FinalizeUpgradeRequest())

    async def until_links(count):
        engine = cluster.servers[await cluster.leader()].group.engine
        await api.until(lambda: sum(peer.reachable for peer in engine.peer_status()) == count)

    try:
        for node_id in cluster.stubs:
            await start(node_id)
        await api.until(lambda: schemas() == {FLOOR})
        await api.create(cluster.stubs[await cluster.leader()])
        leader = cluster.stubs[await cluster.leader()]
        newest = cluster_pb2.RequireSchemaRequest(schema=SCHEMA)
        refused = await api.refusal(leader.cluster.RequireSchema(newest))
        assert (refused.reason, refused.detail["held_by"]) == ("SCHEMA_TOO_OLD", "n3")
        assert gauges() == (FLOOR, 1)

        await cluster.stop_node("n3")
        await until_links(1)
        assert (await api.refusal(finalize())).reason == "MEMBER_NOT_REACHABLE"
        assert schemas() == {FLOOR}
        await start("n3")
        await until_links(2)
        assert [(await finalize()).schema for _ in range(2)] == [SCHEMA, SCHEMA]
        await api.until(lambda: schemas() == {SCHEMA})
        assert gauges() == (SCHEMA, 0)
    finally:
        await cluster.stop()


async def test_a_new_cluster_has_the_newest_defaults_even_without_a_founder(tmp_path):
    cluster = api.ServerCluster(api.config(tmp_path, 3))
    served = set()

    def note(replica):
        if replica.state.term:
            served.add(replica.state.schema)

    try:
        for node_id in ("n1", "n2"):
            server = Server(cluster.config, node_id, on_fatal=cluster.fatal.append)
            replica = server.group.replica
            replica.subscribe(lambda changes, replica=replica: note(replica))
            cluster.servers[node_id] = server
            cluster.stubs[node_id] = cluster.connect(node_id)
            await server.start()
        await api.create(cluster.stubs[await cluster.leader()])
        assert served == {SCHEMA}
    finally:
        await cluster.stop()
