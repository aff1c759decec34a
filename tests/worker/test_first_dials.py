"""A new worker backs off when its dials time out, because thousands may be starting with it."""

from unittest import mock

import pytest

from tocsin._transport.channel import Pool, StreamBroken
from tocsin._transport.retry import Failure
from tocsin.v1 import worker_pb2
from tocsin.worker._link._connection import HOME, Connection


class Dialler:
    def __init__(self):
        self.now = 0.0
        self.pool = mock.Mock(spec=Pool, nodes={"n1": "a:1"}, leader="n1")
        self.stream = mock.Mock()
        self.pool.port_shard, identity = None, mock.Mock(proxy_connections=None)
        self.connection = Connection(
            self.pool,
            lambda: self.now,
            HOME,
            identity,
            leases=list,
            is_idle=lambda: True,
            on_call=None,
        )

    async def dial(self):
        with mock.patch("tocsin.worker._link._standbys.open_session", return_value=self.stream):
            return await self.connection.dial(worker_pb2.Hello())

    async def fail(self, after_s, **details):
        """Returns the longest pause that can follow a failed dial."""
        failure = Failure("n1", "a:1", "UNAVAILABLE", **details)
        self.stream.greet = mock.AsyncMock(side_effect=StreamBroken(failure))
        assert await self.dial() == failure
        self.now += after_s
        with mock.patch("random.uniform", max):
            pause = self.connection.failed(failure)
        await self.connection.close_until_turn()
        return pause

    async def succeed(self):
        welcome = worker_pb2.SessionResponse(welcome={"node_id": "n1"})
        self.stream.greet = mock.AsyncMock(return_value=welcome)
        await self.dial()


async def test_it_waits_longer_and_longer_without_connections_until_its_first_session():
    worker = Dialler()
    assert await worker.fail(2) <= 1
    assert not worker.stream.suspects_silence
    assert [await worker.fail(2) for _ in range(6)] == [4, 9, 16, 25, 30, 30]
    assert not worker.stream.suspects_silence
    assert worker.pool.close_unused.await_count == worker.pool.stop_polling.call_count == 6

    await worker.succeed()
    worker.pool.follow_members.assert_called_with(None)
    assert max([await worker.fail(2) for _ in range(6)]) <= 1
    assert worker.stream.suspects_silence


@pytest.mark.parametrize(
    ("after_s", "details"),
    [(0.01, {"message": "Connection refused"}), (2, {"reason": "NO_LEADER"})],
)
async def test_it_keeps_dialling_a_cluster_that_is_still_starting(after_s, details):
    worker = Dialler()
    assert max([await worker.fail(after_s, **details) for _ in range(10)]) <= 1
    worker.pool.close_unused.assert_not_called()
