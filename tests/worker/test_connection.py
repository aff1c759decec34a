from types import SimpleNamespace

import grpc
import pytest

from tocsin._transport import link
from tocsin._transport.channel import Pool
from tocsin._transport.retry import Failure
from tocsin.worker._link._connection import Connection
from tocsin.worker._link._dial_policy import State
from tocsin.worker._pace import Pace


def connect(pool, *, clock=lambda: 0.0, leases=()):
    return Connection(
        pool, clock, 0, None, leases=lambda: leases, is_idle=lambda: not leases, on_call=None
    )


def test_a_worker_redials_quickly_while_its_newest_leases_can_still_be_confirmed():
    now = 0.0
    pool = SimpleNamespace(take_hint=lambda *_, **__: None, links=list)
    connection = connect(pool, clock=lambda: now)
    failure = Failure(node="n1", address="a:1", code="UNAVAILABLE", reason="NO_LEADER", message="")
    connection._policy.state = State.CONNECTED
    connection.failed(failure)
    connection._policy.begin_dial()
    assert max(connection.failed(failure) for _ in range(10)) == 0.2
    now = 2.1
    assert connection.failed(failure) > 0.2


SLOW = {"code": "DEADLINE_EXCEEDED"}
REDIRECT = {"code": "UNAVAILABLE", "reason": "NOT_LEADER"}


@pytest.mark.parametrize(
    ("failures", "special", "is_kept"),
    [
        ([REDIRECT, SLOW, REDIRECT], "", True),
        ([SLOW, SLOW], "", False),
        ([{"code": "UNAVAILABLE", "reason": "NO_LEADER"}], "", False),
        ([SLOW], "silent session", False),
        ([SLOW], "short lease", False),
        ([SLOW], "small fleet", False),
        ([SLOW], "load balancer", False),
    ],
)
async def test_a_worker_of_a_large_fleet_keeps_a_connection_that_may_work(
    failures, special, is_kept, monkeypatch
):
    monkeypatch.setattr(link, "RECONNECT_AFTER", -1)
    server = grpc.aio.server()
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    pool = Pool(dict.fromkeys(["n1"] if special == "load balancer" else ["n1", "n2"], address))
    lease_s = 5 if special == "short lease" else 30
    connection = connect(pool, leases=[SimpleNamespace(duration=lease_s, deadline=lease_s)])
    connection.pace = None if special == "small fleet" else Pace(2.5, 0, 60, 1)
    if special == "silent session":
        connection._policy.state = State.CONNECTED
    try:
        first = pool._link("n1")
        await first.stubs.channel.channel_ready()
        for failure in failures:
            connection.failed(Failure(node="n1", address=address, **failure))
        assert (pool._link("n1") is first) == is_kept
    finally:
        await pool.close()
        await server.stop(None)


def covered(*, is_crowded, lease_left):
    """The connection of a lease holder that has a standby on every voter."""
    pool = Pool({"n1": "127.0.0.1:1"})
    connection = connect(pool, leases=[SimpleNamespace(duration=30, deadline=lease_left)])
    connection.pace = Pace(30, 0, 60, 1, is_crowded=is_crowded)
    connection.standbys._voters = dict(pool.nodes)
    connection.standbys.nodes = {object(): "n1"}
    connection._policy.state = State.CONNECTED
    return connection


@pytest.mark.parametrize(
    ("is_crowded", "lease_left", "least", "most"),
    [(False, 26, 1, 3), (True, 26, 10, 13), (True, 6, 3, 3)],
)
async def test_a_crowd_waits_for_its_calls_while_leases_allow(is_crowded, lease_left, least, most):
    connection = covered(is_crowded=is_crowded, lease_left=lease_left)
    pause = connection.failed(Failure(node="n1", address="127.0.0.1:1", code="UNAVAILABLE"))
    assert least <= pause <= most


@pytest.mark.parametrize(
    ("is_crowded", "lease_left", "silence", "stays"),
    [(True, 20, 5, True), (False, 20, 5, False), (True, 14, 5, False), (True, 20, 9, False)],
)
async def test_a_crowd_stays_with_a_slow_leader_for_longer(is_crowded, lease_left, silence, stays):
    connection = covered(is_crowded=is_crowded, lease_left=lease_left)
    stream = SimpleNamespace(failure=lambda *reason: reason, unneeded_relay=lambda: None)
    assert (connection._reason_to_leave(stream, silence) is None) == stays
