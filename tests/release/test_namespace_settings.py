"""New namespace settings are rejected, never ignored, until every node supports them."""

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.released import V0_2
from tests.support.upgrades import make_leader
from tocsin import ApiError, AsyncClient
from tocsin.access import AccessPolicy, NamespacePolicy


@pytest.mark.parametrize("release", [V0_2], ids=["0.2.0"])
async def test_new_settings_wait_for_the_upgrade(mixed, release):
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=node_id != "n3")
    policy = AccessPolicy(namespaces=[NamespacePolicy("a", max_fences=1)])
    async with AsyncClient(str(mixed.scratch.config), timeout=PATIENCE_S) as client:
        for leader in ("n1", "n3"):
            await make_leader(mixed, client, leader)
            for validate_only in (True, False):
                with pytest.raises(ApiError) as caught:
                    await client.apply_access(policy, validate_only=validate_only)
                assert caught.value.reason == "SCHEMA_TOO_OLD"
