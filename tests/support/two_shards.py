"""Runs a test of the API a second time, on two shards.

The test calls home's ports. `default` is in shard 1, and new namespaces go to each shard in turn.
`cluster.servers` are those of shard 1, and so are worker sessions that a test opens by hand.
"""

import itertools

import pytest

from tests.support import api
from tests.support.shards import Sharded
from tocsin_node.shards import placing

AWAY = 1


class _SessionsAway(api.TokenChannel):
    def stream_stream(self, path, *args, **kwargs):
        call = self._channel.stream_stream(path, *args, **kwargs)
        pin = [("tocsin-shard", str(AWAY))] if path.endswith("/Session") else []
        return lambda *a, metadata=(), **k: call(
            *a, metadata=(*metadata, *self._headers, *pin), **k
        )


class TwoShards(api.Cluster):
    async def start(self):
        self.sharded = Sharded(self.config)
        await self.sharded.shards[0].start()
        await self.sharded.add_shard()
        await self.sharded.place("default", AWAY)
        self.servers = self.sharded.shards[AWAY].servers
        self.stubs = {node_id: self.connect(node_id) for node_id in self.config.node_ids}
        await self.sharded.leader()

    async def stop(self):
        for stubs in self.stubs.values():
            await stubs.channel.close()
        for shard in self.sharded.shards.values():
            await shard.stop()

    async def stop_node(self, node_id):
        for shard in self.sharded.shards.values():
            await shard.stop_node(node_id)


@pytest.fixture
def layout(request, monkeypatch):
    """Decides what `tests.support.api.running` starts."""
    if request.param == "two-shards":
        turns = itertools.cycle([AWAY, 0])
        monkeypatch.setattr(api, "Cluster", TwoShards)
        monkeypatch.setattr(api, "TokenChannel", _SessionsAway)
        monkeypatch.setattr(placing, "least_loaded", lambda state, loads: next(turns))
