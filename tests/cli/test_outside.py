"""Commands that address each node, where only tunnels or a load balancer lead to the nodes."""

import asyncio
import contextlib
import json

import pytest
from click.testing import CliRunner

from tests.support import access, api
from tests.web.test_log_transport import balancer, listening
from tocsin._transport.channel import _pool
from tocsin.cli import cli


@pytest.fixture
async def outside(tmp_path, monkeypatch):
    """Runs a command through one proxy for each group of nodes. Their own addresses refuse."""
    config, closed, dial = (
        api.config(tmp_path, 3, secured=True),
        api.free_address(),
        _pool.Caller.open,
    )
    own = config.api_addresses()

    async def run(groups, *arguments):
        async with contextlib.AsyncExitStack() as stack:
            proxies = (listening(balancer(*map(own.get, group.split()))) for group in groups)
            given = [await stack.enter_async_context(proxy) for proxy in proxies]
            options = ["-e", ",".join(given), "--credentials", str(teams.cluster.admin_file)]
            return await asyncio.to_thread(CliRunner().invoke, cli, [*options, *arguments]), given

    async with access.secured(config) as teams:
        peers = teams.server.group.engine.peer_status
        await api.until(lambda: all(peer.reachable for peer in peers()))
        monkeypatch.setattr("tocsin.cli._health.NODE_TIMEOUT_S", 10)
        monkeypatch.setattr(
            _pool.Caller, "open", lambda who, to: dial(who, closed if to in own.values() else to)
        )
        yield run


@pytest.mark.parametrize("groups", [["n3", "n1", "n2"], ["n1 n2 n3"]], ids=["tunnels", "balancer"])
async def test_every_node_is_found_behind_the_given_addresses(outside, tmp_path, groups):
    result, given = await outside(groups, "cluster", "status", "-o", "json")
    nodes = json.loads(result.stdout)["nodes"]
    assert [node["status"]["nodeId"] for node in nodes] == ["n1", "n2", "n3"]
    assert {node["apiAddress"] for node in nodes} == set(given)
    result, _ = await outside(groups, "cluster", "backup", str(tmp_path / "b"), "--node", "n3")
    assert result.exit_code == 0, result.output
    result, _ = await outside(groups, "doctor", "-o", "json")
    assert all(f"{node} responds at" in result.stdout for node in ("n1", "n2", "n3")), result.output
    assert "correct the address" not in result.stdout
