"""A worker without a session asks for the shards ever less often: each time costs a connection."""

from unittest import mock

import pytest

from tocsin._transport.channel import Router
from tocsin.errors import DeadlineExceeded, Unavailable
from tocsin.v1.shard_pb2 import GetDirectoryResponse
from tocsin.worker._link._identity import Identity
from tocsin.worker._link._shards import ShardSessions

DOUBLING = [1, 2, 4, 8, 16, 30, 30]


@pytest.mark.parametrize(
    ("answer", "is_sharded", "expected"),
    [
        (Unavailable("refused"), False, DOUBLING),
        (DeadlineExceeded("ignored"), False, DOUBLING),
        (GetDirectoryResponse(), True, DOUBLING),
        (GetDirectoryResponse(), False, [1, 30, 30]),
    ],
    ids=["down", "crowded", "stale list", "no shards"],
)
async def test_the_pauses_between_lookups(answer, is_sharded, expected):
    pool = mock.Mock(spec=Router, endpoints=mock.Mock(), is_sharded=is_sharded)
    pool.look_up.side_effect = [answer] * len(expected)
    identity = Identity("w", "i", ["default"], ["work"], 1, {}, "test")
    sessions = ShardSessions(lambda: pool, identity, mock.Mock(), clock=lambda: 0.0)
    pauses = []

    async def sleep(seconds):
        pauses.append(seconds)
        if len(pauses) == len(expected):
            sessions.home.welcomes = 1

    with mock.patch("asyncio.sleep", sleep):
        await sessions._ask_for_shards()
    assert pauses == expected
    assert pool.close.await_count == len(expected) - 1
