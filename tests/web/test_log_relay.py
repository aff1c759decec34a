"""Small logs that workers upload through a node's API, as they do if the leader takes none."""

# ruff: noqa: F811 - the fixture is imported

import asyncio

import pytest

from tests.scheduler_sim.pacing import paced
from tests.support.api import until
from tests.support.web_cluster import working
from tests.web.test_log_transport import listening, silent
from tests.web.test_logs import RUN, site  # noqa: F401
from tocsin import Worker
from tocsin._runlog import RELAY_PATH
from tocsin._transport.channel import Caller
from tocsin._transport.web import WebClient
from tocsin.worker._link import _connection
from tocsin_node.runlogs import cluster
from tocsin_node.runlogs.membership import Membership
from tocsin_node.service import call_queue, log_relay, run_logs


@pytest.fixture(autouse=True)
def posts(site, monkeypatch):
    """Tells the web processes of each other, and collects the batches that nodes relay."""
    for app in site.apps.values():
        app.state.node_link.update(Membership(site.config.web_urls()))
    found, post = [], log_relay.LogRelay._post
    monkeypatch.setattr(run_logs.LogService, "has_store", lambda _: False)
    monkeypatch.setattr(log_relay, "TIMEOUT_S", 60)
    monkeypatch.setattr(_connection, "APPEND_WITHIN", 60)
    monkeypatch.setattr(log_relay.LogRelay, "_post", lambda *a: found.append(a[1:]) or post(*a))
    return found


def chunk(lease, data=b"x", **fields):
    return {"run": lease.run, "fencing_token": lease.fencing_token, "data": data} | fields


async def append(user, *chunks):
    return list((await user.call("AppendLogs", chunks=chunks)).stored)


def copies(site):
    return {node: app.state.logs._store.count() for node, app in site.apps.items()}


async def blue_attempt(site):
    await site.teams.root.create("blue/job", lease_duration={"seconds": 300})
    await site.teams.root.trigger("blue/job")
    user = await site.teams.user("worker:blue")
    site.blue_session = await user.work("blue")
    lease = await site.blue_session.lease()
    await site.blue_session.send(heartbeat={"seq": 1, "items": [{"lease": lease}]})
    return user, lease


async def test_each_chunk_is_checked_and_teams_share_a_call(site, posts, monkeypatch):
    (blue, theirs), own = await blue_attempt(site), site.lease
    monkeypatch.setattr(log_relay, "GATHER_S", 0)
    relay, gate = site.teams.server._services.logs.relay, asyncio.Event()
    send = relay._send

    async def later():
        await gate.wait()
        await send()

    relay._send = later
    bad = [chunk(theirs), chunk(own, run="?"), chunk(own, fencing_token=0), chunk(own, offset=-1)]
    calls = asyncio.gather(
        append(site.worker, *bad, chunk(own, b"red", last=True)),
        append(blue, chunk(theirs, b"blue", last=True)),
    )
    await until(lambda: len(relay._waiting) == 2)
    gate.set()
    assert await calls == [[False] * 4 + [True], [True]]
    assert (len(posts), sum(copies(site).values())) == (1, 4)
    assert [await site.read(run) for run in (RUN, theirs.run)] == [b"red", b"blue"]


async def test_limits_and_the_members_own_routes(site):
    for chunks in [chunk(site.lease)] * 201, [chunk(site.lease, bytes(256 * 1024))]:
        assert (await site.worker.error("AppendLogs", chunks=chunks)).reason == "FIELD_INVALID"
    for path in RELAY_PATH, "/v1/logs/member/put-checked":
        for token, status in (site.token, 403), (site.worker.secret, 403), ("", 401):
            assert (await site.http(path, {"chunks": []}, token=token)).status == status


async def test_waiting_uploads_leave_room_for_other_teams_and_calls(site, monkeypatch):
    (blue, theirs), relay = await blue_attempt(site), site.teams.server._services.logs.relay
    monkeypatch.setattr(log_relay, "WAITING_BYTES_MAX", 25_000)
    send, relay._send = relay._send, lambda: asyncio.sleep(0)
    first = asyncio.create_task(append(site.worker, chunk(site.lease, bytes(10_000))))
    await until(lambda: relay._waiting)
    assert site.teams.server._queue._turns._free == call_queue.RUNNING_MAX
    assert await append(site.worker, chunk(site.lease, bytes(10_000))) == [False]
    relay._send = send
    assert await append(blue, chunk(theirs, bytes(10_000))) == await first == [True]


@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_lost_member_is_replaced_and_one_copy_is_not_enough(site, monkeypatch, is_silent):
    assert await append(site.worker, chunk(site.lease, b"a")) == [True]
    others = site.apps.keys() - {site.teams.server.node.id}
    spare, lost = sorted(others, key=copies(site).get)
    await site.stop_web(lost)
    address = site.config.node(lost).web_address if is_silent else "127.0.0.1:0"
    monkeypatch.setattr(cluster, "PUT_PATIENCE_S", 1.5)
    async with listening(silent, address):
        assert await append(site.worker, chunk(site.lease, b"b", offset=1)) == [True]
    assert await site.read(RUN) == b"ab"
    await site.stop_web(spare)
    assert await append(site.worker, chunk(site.lease, b"c", offset=2)) == [False]


def speaker(site):
    worker = Worker(credentials=site.credential_file(site.worker), queues=["red"])
    worker.add_handler("say", lambda context: print("hello"))
    return worker


async def say(site):
    await site.teams.root.create("red/say", handler="say")
    run = await site.teams.root.trigger("red/say")
    await until(lambda: sum(copies(site).values()) == 2)
    return run


async def test_a_short_run_opens_no_connection(site, posts, monkeypatch):
    async with working(speaker(site)) as worker:
        await until(lambda: worker._session and worker._session.is_connected)
        with monkeypatch.context() as patch:
            patch.delattr(WebClient, "post_any")
            patch.delattr(Caller, "open")
            run = await say(site)
        assert (await site.read(run), len(posts)) == (b"hello\n", 1)


async def test_a_worker_with_standbys_uploads_to_a_follower(site, posts):
    with paced(interval_s=0.8, return_s=1):
        async with working(speaker(site)) as worker:
            await until(lambda: worker._session)
            await until(lambda: len(worker._session.home._connection.standbys.nodes) == 3)
            assert await site.read(await say(site)) == b"hello\n"
    ((url, _),) = posts
    assert url != site.teams.server.node.web_url


async def test_a_worker_turns_to_other_web_ports_if_its_node_has_none(site, posts):
    await site.stop_web(leader := site.teams.server.node.id)
    del site.apps[leader]
    async with working(speaker(site)):
        assert await site.read(await say(site)) == b"hello\n"
    assert len(posts) == 1


@pytest.mark.parametrize("ended_by", ["output", "stop"])
async def test_a_paced_worker_holds_only_small_logs(site, posts, monkeypatch, ended_by):
    monkeypatch.setattr("tocsin.worker._capture._logs.FIRST_UPLOAD_S", 600)
    worker, root = speaker(site), site.teams.root
    worker.add_handler("shout", lambda context: print("x" * 20_000))
    for name in "say", "shout":
        await root.create(f"red/{name}", handler=name)
    with paced(interval_s=0.8, return_s=1):
        async with working(worker):
            await until(lambda: worker._session and worker._session.home.pace())
            await site.client.wait_run(run := await root.trigger("red/say"))
            await until(lambda: worker._services.logs._gathers)
            assert not posts
            if ended_by == "output":
                await root.trigger("red/shout")
                await until(lambda: sum(copies(site).values()) == 4)
    assert await site.read(run) == b"hello\n"


async def test_a_backlog_of_small_logs_does_not_wait_for_the_relay(site, posts, monkeypatch):
    monkeypatch.setattr("tocsin.worker._capture._logs.FIRST_UPLOAD_S", 600)
    monkeypatch.setattr("tocsin.worker._capture._logs.SESSION_BYTES", len("hello\n"))
    worker, root = speaker(site), site.teams.root
    await root.create("red/say", handler="say")
    with paced(interval_s=0.8, return_s=1):
        async with working(worker):
            await until(lambda: worker._session and worker._session.home.pace())
            for _ in range(10):
                await site.client.wait_run(await root.trigger("red/say"))
            await until(lambda: worker._services.logs._gathers)
            worker._services.logs._end_rest()
            await until(lambda: sum(copies(site).values()) == 20)
    assert len(posts) == 4
