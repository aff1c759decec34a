"""A cluster of the last release tries this one with its schema held, goes back, and finalizes."""

import json
import shutil

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.load import Load
from tests.support.released import RELEASES, python
from tests.support.upgrades import (
    assert_release_refuses,
    assert_same_state,
    make_leader,
    until_schema,
    write_until_compacted,
)
from tocsin import FailedPrecondition
from tocsin_node.core.command import SCHEMA
from tocsin_node.security.provision import secure_in_place

pytestmark = pytest.mark.parametrize("release", RELEASES[-1:], ids=str)


@pytest.fixture
def held(mixed, release):
    """Running nodes of the release. The variable stays set throughout, under both releases."""
    config = mixed.scratch.config
    config.write_text(config.read_text().replace("runs_per_job: 1000", "runs_per_job: 10000"))
    mixed.scratch.credentials = secure_in_place(config)
    mixed.variables = {"TOCSIN_HOLD_SCHEMA": str(release.schema)}
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=True)
    return mixed


async def refusal(call):
    with pytest.raises(FailedPrecondition) as caught:
        await call
    return caught.value


async def assert_release_restores_backup(cluster, client, released):
    file, folder = cluster.scratch.folder / "held.tocsin", cluster.scratch.folder / "restored"
    await client.backup(file)
    restore = "restore", file, "-c", cluster.scratch.config, "--data-dir", folder
    assert "restored entry" in python(released, "-m", "tocsin", *restore)
    shutil.rmtree(folder)


async def test_an_upgrade_is_tried_rolled_back_and_finalized_under_load(held, release, released):
    scratch, nodes = held.scratch, held.scratch.node_ids
    async with held.client() as client:
        client.timeout = PATIENCE_S
        load = Load(held, client)
        await load.start(released | {"TOCSIN_ENDPOINTS": str(scratch.config)})

        async def roll(*node_ids, old):
            for node_id in node_ids:
                held.start_node(node_id, released=old)
                await make_leader(held, client, node_id)
                await load.progress()

        assert (await refusal(client.finalize_upgrade())).reason == "SCHEMA_TOO_OLD"
        await roll(*nodes, old=False)
        await assert_release_restores_backup(held, client, released)
        await write_until_compacted(held, client, nodes)
        waiting = await refusal(client.trigger("large", key="k"))
        assert (waiting.reason, waiting.metadata["held_by"]) == ("SCHEMA_TOO_OLD", "n1,n2,n3")
        findings = json.loads(held.tocsin("doctor", "-o", "json").stdout)["findings"]
        (finding,) = [each for each in findings if each["subject"] == "log format"]
        assert finding["level"] == "warning"
        assert "cluster upgrade finalize" in finding["fix"]
        assert held.tocsin("cluster", "status").returncode == 0

        await roll(*nodes, old=True)
        await roll("n1", "n2", old=False)
        assert "not supported by n3" in str(await refusal(client.finalize_upgrade()))
        await roll("n3", old=False)
        await until_schema(held, client, release.schema, nodes)
        done = held.tocsin("cluster", "upgrade", "finalize", "--yes", "-o", "json")
        assert json.loads(done.stdout) == {"schema": SCHEMA}
        await until_schema(held, client, SCHEMA, nodes)
        await load.audit()
        await client.trigger("large", key="k")
        await assert_same_state(held, client)
        assert_release_refuses(held, release, "n1")
