"""The log endpoints: placement, merging and access, with the test acting as the worker."""

import asyncio
import base64
import contextlib
import functools
import shutil
from dataclasses import replace

import pytest

from tests.support.api import free_address, until
from tests.support.web_cluster import events_of, web_cluster
from tocsin import AsyncClient, NotAllowed, Unavailable
from tocsin._transport.web import WebClient
from tocsin_node.runlogs import cluster
from tocsin_node.web import logs
from tocsin_node.web.process import WebProcess
from tocsin_node.web.serving import serving
from tocsin_node.web.settings import Settings

RUN = "red/job/manual-1"
LOG = f"/v1/logs?run={RUN}"


@pytest.fixture
async def site(tmp_path, monkeypatch):
    """Three secured nodes, and a running attempt of the red team."""
    monkeypatch.setattr(cluster, "UPLOAD_WAIT_S", 0.2)
    monkeypatch.setattr(cluster, "PUT_PATIENCE_S", 60)  # a slow test run makes no third copy
    async with web_cluster(tmp_path, 3, secured=True) as site:
        await site.teams.root.create("red/job", lease_duration={"seconds": 300})
        await site.teams.root.trigger("red/job", request_id="1")
        site.worker = await site.teams.user("worker:red")
        site.session = await site.worker.work("red")
        site.lease = await site.session.lease()
        await site.session.send(heartbeat={"seq": 1, "items": [{"lease": site.lease}]})
        yield site


def chunk(lease, offset, data, last=False):
    position = {"run": RUN, "fencing_token": lease.fencing_token, "offset": offset}
    return position | {"data": base64.b64encode(data).decode(), "last": last}


async def append(site, *arguments, node="n1", lease=None, **options):
    body = chunk(lease or site.lease, *arguments, **options)
    response = await site.http("/v1/logs/append", body, token=site.worker.secret, node=node)
    assert (response.status, response.content) == (200, b"2")


async def events(site, query="", **options):
    async with site.open(f"{LOG}&format=events{query}", **options) as response:
        return [event async for event in events_of(response)]


async def test_readers_merge_the_members_and_mark_what_none_has(site):
    await append(site, 0, b"one ")
    first, second = (node for node in site.servers if site.logs_on(node))
    await site.stop_web(first)
    await append(site, 4, b"two", last=True, node=second)
    await site.start_web(first)
    await site.stop_web(second)
    assert await site.read(RUN) == b"one two"
    shutil.rmtree(site.logs_on(first)[0].parent)
    assert await site.read(RUN) == b"\n[... 4 bytes missing ...]\ntwo"


async def test_events_keep_characters_whole_and_resume(site):
    await append(site, 0, b"\n\nevent: end\n\xc3")
    async with site.open(f"{LOG}&format=events&follow=1") as response:
        live = events_of(response)
        assert (await anext(live))[1:] == (
            "13",
            {"offset": 0, "size": 13, "text": "\n\nevent: end\n"},
        )
        await append(site, 14, b"\xa9")
        await append(site, 20, b"<b>", last=True)
        rest = [event async for event in live]
    assert rest == [
        ("output", "15", {"offset": 13, "size": 2, "text": "é"}),
        ("gap", "20", {"offset": 15, "size": 5}),
        ("output", "23", {"offset": 20, "size": 3, "text": "<b>"}),
        ("end", None, {"excerpt": False, "cutOff": False}),
    ]
    assert await events(site, "&tail=1", headers={"Last-Event-ID": "13"}) == rest
    download = await site.http(f"{LOG}&tail=3&download=1")
    headers = dict(download.headers)
    assert (download.content, headers[b"content-type"]) == (b"<b>", b"text/plain; charset=utf-8")
    assert headers[b"content-disposition"] == b'attachment; filename="red_job_manual-1.1.log"'


async def test_rendering_spans_chunks_and_is_off_by_default(site):
    first, second = b"\x1b[31m10%\x1b[", b"0m\r99%\n\x1b[2J\x1b"
    await append(site, 0, first)
    async with site.open(f"{LOG}&format=events&follow=1&render=1") as response:
        live = events_of(response)
        assert (await anext(live))[2]["text"] == "10%"
        await append(site, len(first), second, last=True)
        await site.session.report(items=[{"lease": site.lease, "error": {"message": "boom"}}])
        rest = [data["text"] async for name, _, data in live if name == "output"]
    assert rest == ["\r99%\n\\x1b[2J", "\\x1b"]
    assert (await site.http(f"{LOG}&render=1")).content == b"99%\n\\x1b[2J\\x1b"
    assert (await site.http(LOG)).content == first + second


async def test_a_stale_attempt_cannot_overwrite_its_successor(site):
    await site.session.report(items=[{"lease": site.lease, "error": {"message": "boom"}}])
    assert [(c.data, c.excerpt) async for c in site.client.read_log(RUN)] == [(b"boom", True)]
    site.session = await site.worker.work("red")  # the first one may have been silent too long
    await site.client.retry_runs([RUN])
    successor = await site.session.lease()
    await site.session.send(heartbeat={"seq": 2, "items": [{"lease": successor}]})
    await append(site, 0, b"new", lease=successor)
    await append(site, 0, b"old and longer")
    assert await site.read(RUN) == b"new"
    stale = await site.http(f"{LOG}&fencing_token={site.lease.fencing_token}")
    assert stale.content == b"old and longer\n[... the end of the log is missing ...]\n"


async def test_only_the_teams_operators_read_and_only_the_attempts_worker_writes(site):
    await append(site, 0, b"private")
    body = chunk(site.lease, 7, b"!")
    reads = {LOG: None} | {f"/v1/logs/{p}": body for p in ("read", "member/holding", "member/get")}
    writes = {f"/v1/logs/{path}": body for path in ("append", "member/put")}
    for role in ("editor:blue", "viewer:red", "worker:red", "worker:blue", "operator:red"):
        user = await site.teams.user(role, "operator:green")
        for node in site.servers:
            for path, sent in (reads | writes).items():
                response = await site.http(path, sent, token=user.secret, node=node)
                allowed = role == "operator:red" and path in reads
                assert response.status == (200 if allowed else 403), (role, node, path)
    for path, sent in (reads | writes).items():
        assert (await site.http(path, sent, token="")).status == 401
    assert (await site.http("/v1/logs?run=blue/none/manual-1", token=user.secret)).status == 403
    async with AsyncClient(
        credentials=site.credential_file(await site.teams.user("viewer:red"))
    ) as c:
        with pytest.raises(NotAllowed, match="operator"):
            await anext(c.read_log(RUN))
    assert await site.read(RUN) == b"private"


async def test_a_batch_stores_only_the_logs_that_its_sender_may_write(site):
    await site.teams.root.create("blue/job", lease_duration={"seconds": 300})
    await site.teams.root.trigger("blue/job", request_id="2")
    theirs = await (await (await site.teams.user("worker:blue")).work("blue")).lease()
    foreign = chunk(theirs, 0, b"forged") | {"run": theirs.run}
    unknown = chunk(site.lease, 0, b"forged") | {"fencing_token": site.lease.fencing_token - 1}
    own = [chunk(site.lease, 0, b"one "), chunk(site.lease, 4, b"two", last=True)]
    for path in ("append-many", "member/put-many"):
        send = functools.partial(site.http, f"/v1/logs/{path}", token=site.worker.secret)
        assert (await send({"chunks": [foreign, *own]})).status == 403
        for count in (0, 201):
            assert (await send({"chunks": own[:1] * count})).status == 400
        response = await send({"chunks": [own[0], foreign, unknown, own[1]]})
        assert response.content == b"[true,false,false,true]"
        assert await site.read(RUN) == b"one two"
        if path == "append-many":
            assert sum(len(site.logs_on(node)) for node in site.servers) == 2
    assert await site.read(theirs.run) == b""


async def test_revoking_a_token_ends_its_follow(site):
    user = await site.teams.user("operator:red")
    async with site.open(f"{LOG}&format=events&follow=1", token=user.secret) as response:
        await site.client.revoke_token(user.token_id)
        ((name, _, error),) = [event async for event in events_of(response)]
    assert (name, error["reason"]) == ("failure", "UNAUTHENTICATED")


async def test_bad_requests_store_nothing(site):
    good = chunk(site.lease, 0, b"x")
    for change in ({"offset": -1}, {"data": "?"}, {"run": "../../x"}, {"fencing_token": 2**63}):
        response = await site.http("/v1/logs/append", good | change, token=site.worker.secret)
        assert response.status == 400, change
    for query, status in {"&offset=x": 400, "&folow=1": 400, "&attempt=9": 404, "2": 404}.items():
        assert (await site.http(LOG + query)).status == status, query
    assert not any(map(site.logs_on, site.servers))


async def test_a_web_process_without_a_node_relays_logs_over_verified_tls(site):
    own = Settings.of_node(site.config, "n1")
    settings = replace(own, listen=free_address(), tls=True, config=None, node_id="")
    call = f"https://{settings.listen}", "/v1/logs/append", chunk(site.lease, 0, b"relayed")
    async with serving(settings):
        with contextlib.closing(WebClient(10)) as web:
            post = functools.partial(asyncio.to_thread, web.post, *call, token=site.worker.secret)
            with pytest.raises(Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
                await post(ca="")
            assert await post(ca=own.ca().decode()) == 2
    assert await site.read(RUN) == b"relayed"


async def test_the_stores_follow_membership_changes(site):
    root, before = site.teams.root, site.config.web_urls()
    addresses = {listener: free_address() for listener in ("raft", "api", "web")}
    await append(site, 0, b"before ")
    await root.call("AddMember", node_id="n4", addresses=addresses)
    assert dict((await root.call("LocateLog")).stores) == before | {
        "n4": f"http://{addresses['web']}"
    }
    await append(site, 7, b"after", node="n2")
    assert await site.read(RUN) == b"before after"
    await root.call("RemoveMember", node_id="n4")
    assert dict((await root.call("LocateLog")).stores) == before


@pytest.mark.parametrize(("limit", "quota"), [(4, 0), (100, 4)], ids=["limit", "quota"])
async def test_one_namespace_cannot_take_every_follower(tmp_path, monkeypatch, limit, quota):
    monkeypatch.setattr(logs, "FOLLOWERS_MAX", limit)
    async with web_cluster(tmp_path, secured=True) as site, contextlib.AsyncExitStack() as held:
        await site.teams.policy("red", ["red"], max_log_followers=quota)
        sessions = []
        for team in ("red", "blue"):
            await site.teams.root.create(f"{team}/job", lease_duration={"seconds": 300})
            await site.teams.root.trigger(f"{team}/job", request_id="1")
            sessions.append(session := await site.teams.root.work(team, instance_id=team))
            await session.send(heartbeat={"seq": 1, "items": [{"lease": await session.lease()}]})

        async def follow(team):
            path = f"/v1/logs?run={team}/job/manual-1&follow=true&format=events"
            return (await held.enter_async_context(site.open(path))).status

        assert [await follow("red") for _ in range(5)] == [200, 200, 200, 200, 429]
        assert await follow("blue") == 200
        await held.aclose()
        async with asyncio.timeout(20):
            while await follow("red") != 200:  # until the server has seen the readers leave
                await asyncio.sleep(0.05)


async def test_full_followers_of_a_web_process_are_an_alarm_of_its_node(
    tmp_path, monkeypatch, caplog
):
    start = asyncio.create_subprocess_exec
    script = (
        "import sys; from tocsin_node.web import __main__ as web, logs; "
        "logs.FOLLOWERS_MAX = 1; web.ALARM_POLL_S = 0.02; web.main(*sys.argv[1:])"
    )

    def with_one_follower(*command, **options):
        return start(command[0], "-c", script, *command[-4:], **options)

    monkeypatch.setattr(asyncio, "create_subprocess_exec", with_one_follower)
    caplog.set_level("INFO", "tocsin_node.web_process")
    async with web_cluster(tmp_path, secured=True) as site:
        await site.stop_web("n1")
        await site.teams.root.create("red/job", lease_duration={"seconds": 300})
        await site.teams.root.trigger("red/job", request_id="1")
        session = await site.teams.root.work("red")
        await session.send(heartbeat={"seq": 1, "items": [{"lease": await session.lease()}]})
        web = WebProcess(site.config, "n1")
        supervising = asyncio.create_task(web.supervise())
        try:
            async with asyncio.timeout(120):
                while "dashboard at" not in caplog.text:
                    await asyncio.sleep(0.02)
            async with site.open(f"{LOG}&follow=true&format=events") as response:
                assert response.status == 200
                await until(lambda: list(web.follower_alarms()))
                assert list(web.follower_alarms()) == [
                    "this node is at its limit of 1 log follower; namespace red holds the most"
                ]
            await until(lambda: not list(web.follower_alarms()))
            assert list(web.alarms()) == []
        finally:
            supervising.cancel()
            await asyncio.gather(supervising, return_exceptions=True)
