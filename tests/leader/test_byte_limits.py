"""Which byte limits new and upgraded clusters get."""

import asyncio

import pytest

from tests.support.leader import Node, virtual
from tocsin_node.core import command as c
from tocsin_node.core.model import ByteLimits
from tocsin_node.leader import byte_limits


@pytest.mark.parametrize("new", [True, False])
@virtual
async def test_only_a_new_cluster_gets_the_defaults_and_a_restore_keeps_them(new):
    node = Node()
    name = byte_limits.first_incarnation() if new else "ab" * 16
    await node.propose(c.BeginIncarnation("", name, False))
    await node.propose(c.UseSchema(5))
    keeper = byte_limits.ByteLimitKeeper(node.replica)
    keeper.start(1)
    await asyncio.sleep(5)
    await keeper.stop()
    assert node.state.byte_limits == (byte_limits.DEFAULTS if new else ByteLimits())
    await node.propose(c.BeginIncarnation(name, "cd" * 16, True))
    assert byte_limits.wanted_limits(node.replica) == node.state.byte_limits
    assert len(byte_limits.limit_warnings(node.replica)) == (0 if new else 1)
