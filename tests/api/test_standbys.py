"""Standbys over gRPC: who may hold one, whom a leader calls, and a worker's connections."""

# ruff: noqa: F811

import asyncio
import gc
import time
from unittest import mock

import grpc
import pytest

from tests.api.test_failover import complete_runs, net, working  # noqa: F401
from tests.api.test_paces import connections  # noqa: F401
from tests.scheduler_sim.pacing import paced
from tests.support.access import end_of, greeting, teams  # noqa: F401
from tests.support.api import until
from tocsin import Worker
from tocsin._transport.channel import _pool
from tocsin._transport.link import OWN_LAG
from tocsin.v1.worker_pb2 import StandbyPlan
from tocsin.worker._link import _standbys as worker_standbys
from tocsin.worker._link._dial_policy import DialPolicy
from tocsin_node.core import shares
from tocsin_node.leader.dispatch import standbys, window
from tocsin_node.service.workers import _standbys as node_standbys


@pytest.fixture
def dispatcher(teams):
    """Of a leader that has no spare time, and so calls only the workers that it needs."""
    teams.server.group.dispatcher.standbys.busy = lambda: 1.0
    return teams.server.group.dispatcher


async def stand_by(user, queue="red", **hello):
    stream = user.open("Standby", hello=greeting(queue, **hello))
    assert (await stream.read()).node_id
    return stream


async def ready_run(user, team):
    await user.create(f"{team}/job")
    return await user.trigger(f"{team}/job")


async def test_a_ready_run_calls_the_worker_and_waits_for_its_session(teams, dispatcher):
    stream = await stand_by(teams.root)
    run = await ready_run(teams.root, "red")

    assert (await stream.read()).call_term == teams.server.group.engine.term
    assert not teams.server.group.replica.state.leases
    lease = await (await teams.root.work("red")).lease()
    assert (lease.run, lease.attempt) == (run, 1)
    assert not dispatcher.standbys.resting


async def test_a_worker_without_runs_is_called_in_spare_time(teams, dispatcher):
    stream = await stand_by(teams.root)
    dispatcher.standbys.busy = lambda: 0.0
    assert (await stream.read()).call_term


async def test_a_deposed_leader_does_not_call_in_its_successors_term(teams, dispatcher):
    """Its loops stop a moment after it learns that term. Such a call would draw the worker away."""
    stream = await stand_by(teams.root)
    engine = teams.server.group.engine
    term = engine.term
    (standby,) = dispatcher.standbys.resting
    with mock.patch.object(type(engine), "term", term + 1):
        dispatcher.standbys._call(standby, 0)
    assert (await stream.read()).call_term == term


async def test_lease_holders_are_called_first_and_then_each_queue_in_turn(
    teams, dispatcher, monkeypatch
):
    await teams.policy("green", ["green"])
    await ready_run(teams.root, "green")
    session = await teams.root.work("green", instance_id="holder")
    await session.lease()
    session.stream.cancel()
    await until(lambda: not dispatcher.sessions)
    monkeypatch.setattr(window, "SIZE_MIN", 0)
    streams = []
    for queue, name in ("red", "a"), ("red", "b"), ("red", "c"), ("blue", "d"), ("idle", "e"):
        streams.append(await stand_by(teams.root, queue, instance_id=name))
    for team, count in ("red", 3), ("blue", 4):
        await ready_run(teams.root, team)
        await until(lambda count=count: sum(each.prompted for each in dispatcher.sessions) == count)
    streams.append(await stand_by(teams.root, "green", instance_id="holder"))

    monkeypatch.setattr(window, "SIZE_MIN", 64)
    await until(lambda: dispatcher.standbys._called)
    called = [each.worker.worker_id for each in dispatcher.standbys._called]
    assert called == ["green", "red", "blue", "red", "red"]


async def test_a_worker_that_ignores_its_call_is_absent(teams, dispatcher, monkeypatch):
    monkeypatch.setattr(standbys, "CONNECT_MS", 100)
    _stream = await stand_by(teams.root)
    assert dispatcher.serving("red", "h")
    await ready_run(teams.root, "red")
    await until(lambda: dispatcher.serving("red", "h") == [])


async def test_a_standby_needs_the_role_and_ends_with_its_token(teams, dispatcher):
    red = await teams.user("worker:red")
    assert (await red.error("Standby", hello=greeting("blue"))).reason == "PERMISSION_DENIED"
    stream = await stand_by(red)
    await teams.admin.revoke_token(red.token_id)
    assert await end_of(stream) == "ACCESS_CHANGED"
    assert len(dispatcher.standbys) == len(dispatcher.sessions) == 0


async def test_only_the_same_process_of_the_same_team_replaces_a_standby(teams, dispatcher):
    red, blue = await teams.user("worker:red"), await teams.user("worker:blue")
    first, _other = await stand_by(red), await stand_by(blue, "blue")
    assert await red.call("Standby", hello=greeting("red"), node_ids=["n9"]) is grpc.aio.EOF
    assert len(dispatcher.standbys) == 2
    _second = await stand_by(red)
    assert await first.read() is grpc.aio.EOF
    assert len(dispatcher.standbys) == 2


async def test_a_standby_does_not_make_another_principals_host_present(teams, dispatcher):
    session = await (await teams.user("worker:red")).work("red", host="web1")
    session.stream.cancel()
    await until(lambda: not dispatcher.sessions)
    _stream = await stand_by(await teams.user("worker:red"), host="web1")
    assert not dispatcher.sessions.by_host


async def test_one_team_cannot_use_up_standbys_or_sessions_with_them(teams, dispatcher):
    sessions = teams.server.group.replica.local_limits[shares.WORKER_SESSIONS]
    teams.server.standbys._limit.limit = sessions.limit = 20
    red, blue = await teams.user("worker:red"), await teams.user("worker:blue")
    streams = [red.open("Standby", hello=greeting("red", instance_id=f"i{n}")) for n in range(40)]
    await asyncio.gather(*(each.read() for each in streams), return_exceptions=True)

    assert 0 < len(dispatcher.standbys) <= 20
    assert sessions.held.total == 0
    await stand_by(blue, "blue")
    await red.work("red")


async def test_a_standby_is_no_way_around_the_limit_on_sessions(teams, dispatcher):
    teams.server.group.replica.local_limits[shares.WORKER_SESSIONS].limit = 1
    red = await teams.user("worker:red")
    _held = await red.work("red", instance_id="first"), await stand_by(red)
    assert (await red.error("Session", hello=greeting("red"))).reason == "OVERLOADED"


async def test_standbys_give_way_when_files_are_short(teams, dispatcher):
    streams = [await stand_by(teams.root, instance_id=name) for name in "abc"]
    teams.server.standbys.fit(-2)
    assert [await each.read() for each in streams[1:]] == [grpc.aio.EOF] * 2
    assert (await teams.root.error("Standby", hello=greeting("red"))).reason == "OVERLOADED"
    teams.server.standbys.fit(1)
    await stand_by(teams.root)


@pytest.fixture
def only_calls(monkeypatch):
    """Paces a lone worker, and gives it a turn that never comes."""
    monkeypatch.setattr(DialPolicy, "turn", lambda self: 600.0 if self._pace() else 0.0)
    monkeypatch.setattr(DialPolicy, "_is_in_crowd", lambda self: self._pace() is not None)
    monkeypatch.setattr(node_standbys, "SPREAD_MS_MIN", 0)
    with paced(interval_s=0.8, return_s=1):
        yield


def open_links(connection):
    pool = connection._pool
    links = [*pool._links.values(), *pool._retired]
    return [each for each in links if each.stubs.channel.get_state().name == "READY"]


@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_worker_that_knows_one_node_is_called_by_the_next_leader(
    net, connections, only_calls, is_silent
):
    leader = await net.cluster.leader()
    follower = net.cluster.config.api_addresses()[(await net.cluster.followers())[0]]
    async with working([follower]) as client:
        (connection,) = connections
        await until(lambda: len(connection.standbys.nodes) == 3 == len(open_links(connection)))
        net.silent.update([leader] if is_silent else [])
        await net.depose(leader)
        await complete_runs(client)
        assert connection._policy.link in connection.standbys.nodes


@pytest.mark.parametrize(("setting", "expected"), [("", 2), ("3", 3)])
async def test_connections_through_a_load_balancer(
    net, connections, only_calls, monkeypatch, *, setting, expected
):
    monkeypatch.setenv("TOCSIN_PROXY_CONNECTIONS", setting)
    monkeypatch.setattr(worker_standbys, "ACCEPT_WITHIN", 0.5)
    net.firewalled = True
    followers, leader = await net.cluster.followers(), await net.cluster.leader()
    async with working([await net.proxy(*followers, leader)]) as client:
        (connection,) = connections
        held = connection.standbys
        await until(lambda: len(held.nodes) >= expected and held._opening is None)
        await until(lambda: len(open_links(connection)) == expected)
        assert set(followers) <= set(held.nodes.values())
        with mock.patch.object(connection._pool, "spare_link") as dial:
            await held._open_missing(connection._policy.link, leader, 0)
        dial.assert_not_called()

        # If the relay ends first, the old leader could call the worker, and then relay it again.
        net.cluster.servers[leader].group.dispatcher.standbys.busy = lambda: 1.0
        await net.depose(leader)
        await complete_runs(client)
        await until(lambda: len(open_links(connection)) == expected)
        assert not connection._policy.is_relayed


@pytest.fixture
async def balanced(net, connections, only_calls, monkeypatch):
    """The connection of a worker that is alone on a load balancer, and has its two standbys."""
    monkeypatch.setattr(worker_standbys, "REST_FACTOR", 0)
    net.firewalled = True
    worker = Worker([await net.proxy(await net.cluster.leader(), *await net.cluster.followers())])
    worker.add_handler("work", lambda context: None)
    serving = asyncio.create_task(worker.serve())
    gc.disable()  # an idle worker rarely collects
    try:
        await until(lambda: connections and is_settled(connections[0].standbys))
        yield connections[0]
    finally:
        gc.enable()
        serving.cancel()
        await asyncio.gather(serving, return_exceptions=True)


def is_settled(held):
    return len(held.nodes) == len(held._tasks) == 2


async def test_a_replaced_standby_frees_its_place_in_the_load_balancer(net, balanced):
    held, session = balanced.standbys, balanced._policy.link
    (spare,) = held.nodes.keys() - {session}
    del held._voters[held._missing()[0]]  # as if that node had been down
    await until(lambda: spare not in held.nodes)
    await until(lambda: is_settled(held) and net.sockets[session.address] == 2)


@pytest.mark.parametrize("is_called_away", [False, True])
async def test_an_ended_session_frees_its_place_in_the_load_balancer(net, balanced, is_called_away):
    session = balanced._policy.link

    async def leave():
        (balanced._interrupt if is_called_away else session.abandon)()
        await balanced.standbys.close()

    _, worker_loop = balanced._pool._owner
    asyncio.run_coroutine_threadsafe(leave(), worker_loop)
    await until(lambda: net.sockets[session.address] == 0)


async def test_a_worker_that_is_short_of_cpu_opens_standbys_later(monkeypatch):
    monkeypatch.setattr(worker_standbys, "ACCEPT_WITHIN", 0.1)
    held = worker_standbys.Standbys(mock.Mock(nodes={}), mock.Mock(), mock.Mock())
    with mock.patch.object(held, "_open") as dial:
        held.follow(StandbyPlan(voters={"n1": "a:1"}), mock.Mock(address="a:1"), "n1")
        for _ in range(6):
            await asyncio.sleep(0)
            time.sleep(2 * OWN_LAG)  # noqa: ASYNC251
        dial.assert_not_called()
        await until(lambda: dial.called)


async def test_an_uncalled_worker_asks_only_nodes_that_it_is_connected_to(
    net, connections, only_calls
):
    async with working(list(net.cluster.config.api_addresses().values())):
        (connection,) = connections
        held = connection.standbys
        await until(lambda: len(held.nodes) == 3)
        lost, other = (each for each in held.nodes if each is not connection._policy.link)
        del held.nodes[lost]
        connection._pool.leader = None
        assert {await connection._choose() for _ in range(10)} == {other.node}


async def test_the_first_worker_to_return_is_paced_as_one_of_the_whole_fleet(teams, dispatcher):
    _streams = [await stand_by(teams.root, instance_id=f"i{n}") for n in range(9)]
    with paced(interval_s=1, return_s=1):
        session = await teams.root.work("blue", reads_pace=True)
    assert 9 <= session.welcome.pace.interval.seconds <= 10


async def test_a_silent_leader_costs_at_most_a_third_connection_through_a_load_balancer(
    net, connections, only_calls, monkeypatch
):
    monkeypatch.setattr(worker_standbys, "ACCEPT_WITHIN", 0.5)
    net.firewalled = True
    address = await net.proxy(await net.cluster.leader(), *await net.cluster.followers())
    async with working([address]):
        (connection,) = connections
        held, pool = connection.standbys, connection._pool
        await until(lambda: len(held.nodes) == 2 and held._opening is None)

        with (
            mock.patch.object(_pool, "find_successor", side_effect=LookupError) as search,
            pytest.raises(LookupError),
        ):
            await pool._fail_over(connection._policy.link)
        assert search.call_args.args[1].count(address) == 1
        policy = connection._policy
        policy.is_relayed = False  # whether the worker or the client got the leader
        assert {policy.standby_to_ask(pool.leader, is_first=True), policy.link} == set(held.nodes)
        assert policy.standby_to_ask(pool.leader, is_first=False) is None


def test_a_worker_pings_often_only_where_there_may_be_a_proxy(monkeypatch):
    monkeypatch.setattr(_pool, "open_channel", lambda _, ping_ms: ping_ms)
    balanced = _pool.Caller({"lb:1": "lb:1"}, pings_rarely=True)
    assert (balanced.open("lb:1"), balanced.open("a:1")) == (29_000, 120_000)
    assert _pool.Caller({"n1": "a:1", "n2": "b:1"}, pings_rarely=True).open("a:1") == 120_000


async def test_standbys_that_are_cut_before_their_first_ping_reveal_a_proxy(
    net, connections, only_calls, monkeypatch
):
    monkeypatch.setattr(worker_standbys, "PROXY_PING_MS", 0)
    addresses = set(net.cluster.config.api_addresses().values())
    async with working(sorted(addresses)):
        (connection,) = connections
        await until(lambda: len(connection.standbys.nodes) == 3)
        assert not connection._pool._caller.proxies
        for task in net._tasks:
            task.cancel()
        await until(lambda: connection._pool._caller.proxies == addresses)


@pytest.mark.parametrize("value", [0, 10, 2.5, True, "many"])
def test_the_number_of_proxy_connections_is_checked(value):
    with pytest.raises(ValueError, match="expected a number from 1 to 9"):
        Worker("localhost:1", proxy_connections=value)
