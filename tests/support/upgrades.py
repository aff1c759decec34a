"""Steps and checks for clusters whose nodes run different releases."""

import itertools
import re
from contextlib import suppress
from functools import partial

from tests.support.cluster import PATIENCE_S
from tests.support.folders import fingerprint
from tests.support.load import Load
from tests.support.released import V0_1
from tocsin import ApiError, Job
from tocsin_node.security.provision import secure_in_place
from tocsin_node.verify.replicas import final_states, read_digest

REFUSES_DATA = "upgrade this node|another format"
STOP_ALL = "stop all nodes, install the newer release on each, and then start them"


def start_release(cluster, release):
    """Starts every node on the released code, with authentication if the release has it."""
    scratch = cluster.scratch
    if release != V0_1:
        scratch.credentials = secure_in_place(scratch.config)
    for node_id in scratch.node_ids:
        cluster.start_node(node_id, released=True)


async def start_load(cluster, client, variables):
    """Starts a client and a worker, which run the code that `variables` selects."""
    client.timeout = PATIENCE_S
    load = Load(cluster, client)
    await load.start(variables | {"TOCSIN_ENDPOINTS": str(cluster.scratch.config)})
    return load


async def replace_node(load, node_id, *, released):
    """Restarts a node on the released or the current code, and has it lead under the load."""
    load.cluster.start_node(node_id, released=released)
    await make_leader(load.cluster, load.client, node_id)
    await load.progress()


async def make_leader(cluster, client, node_id):
    async def leads():
        if await cluster.leader(client) == node_id:
            return True
        with suppress(ApiError):  # the node may still be starting
            await client.transfer_leadership(node_id)
        return False

    await cluster.until(f"{node_id} is the leader", leads)


async def assert_same_state(cluster, client):
    read = partial(read_digest, client, cluster.scratch.folder)
    leader = await cluster.leader(client)
    found = await final_states(read, leader, cluster.scratch.node_ids, timeout_s=PATIENCE_S)
    assert len({(each.index, each.digest) for each in found.states}) == 1, found


async def write_until_compacted(cluster, client, node_ids):
    """Writes until these nodes have deleted all the log that they have now."""
    data, numbers = cluster.scratch.folder / "data", itertools.count()
    segments = [max((data / node / "journal").glob("*.seg")) for node in node_ids]

    async def compacted():
        payload = Job.json(number=next(numbers), padding="x" * 200_000)
        await client.apply_job(Job(name="large", handler="h", payload=payload))
        return not any(segment.exists() for segment in segments)

    await cluster.until("the log is compacted", compacted)


async def until_schema(cluster, client, schema, node_ids):
    async def reached():
        with suppress(ApiError):
            return {(await client.node_diagnostics(node)).schema for node in node_ids} == {schema}

    await cluster.until(f"{node_ids} use schema {schema}", reached)


def assert_release_refuses(cluster, node_id):
    """The previous release stops on a node's data once the cluster has switched schema."""
    scratch = cluster.scratch
    scratch.kill(node_id)
    cluster.start_node(node_id, released=True)
    assert scratch.processes[node_id].wait(PATIENCE_S) != 0
    assert re.search(REFUSES_DATA, scratch.tail(node_id, 5))


async def assert_release_stays_out(cluster, release, node_id):
    """A node that returns to a release below the floor takes no part, and logs why.

    It stops if it finds a newer snapshot or folder. Otherwise it applies nothing, because its peers
    refuse it. Afterwards the node runs the current code again.
    """
    scratch = cluster.scratch
    scratch.kill(node_id)
    before = fingerprint(scratch.folder / "data" / node_id)
    cluster.start_node(node_id, released=True)

    async def logs_why():
        if node_id in scratch.dead():
            return re.search(REFUSES_DATA, scratch.tail(node_id, 5))
        return re.search(f"{node_id} is refused by .*{STOP_ALL}", scratch.tail(node_id))

    await cluster.until(f"{node_id} stops or is refused", logs_why)
    if release == V0_1:
        assert "belongs to another format" in scratch.tail(node_id, 2)
        assert fingerprint(scratch.folder / "data" / node_id) == before
    cluster.start_node(node_id, released=False)
    await until_ready(cluster, node_id)


async def until_ready(cluster, node_id):
    async def is_ready():
        pid = cluster.scratch.processes[node_id].pid
        return f" pid {pid}\n" in cluster.scratch.tail(node_id, 10_000) + "\n"

    await cluster.until(f"{node_id} is ready", is_ready)
