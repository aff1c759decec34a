"""Tokens across nodes and over time: forwarding, revocation, lost quorum and limits."""

import asyncio
import logging
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.access import User, end_of, secured
from tests.support.api import Stubs, config, config_text, refusal, running, until
from tocsin import AsyncClient, FailedPrecondition
from tocsin._transport.credentials import format_hash, new_token, token_hash
from tocsin.access import AccessPolicy, Principal
from tocsin_node.config import load
from tocsin_node.raft.errors import NotLeader
from tocsin_node.security.provision import secure_in_place
from tocsin_node.server import Server
from tocsin_node.service.access import guard


async def watching(user):
    stream = user.open("WatchRuns")
    await stream.read()
    return stream


async def test_forwarding_carries_the_callers_token_and_confers_nothing(teams_on_three):
    teams = teams_on_three
    ann = await teams.user("editor:red", name="ann", node=(await teams.cluster.followers())[0])
    await ann.create("red/job")
    last = await anext(teams.admin.access_log(newest_first=True))
    assert (last.principal, last.token_id, last.action, last.target) == (
        "ann",
        ann.token_id,
        "CreateJob",
        "red/job",
    )
    for secret, reason in (("", "UNAUTHENTICATED"), (ann.secret, "PERMISSION_DENIED")):
        error = await teams.holder(secret).error(
            "ListAccess", metadata=[("tocsin-forwarded", "n2")]
        )
        assert error.reason == reason


async def test_only_a_confirmed_leader_rejects_a_token(teams_on_three, monkeypatch):
    teams, follower = teams_on_three, (await teams_on_three.cluster.followers())[0]
    ann = await teams.user("editor:red", "worker:red", name="ann", node=follower)
    await teams.replicated()
    lagging = teams.cluster.servers[follower].group.replica.state.access
    for table, outdated in (("tokens", {}), ("principals", {"ann": Principal("ann")})):
        with monkeypatch.context() as patch:
            patch.setattr(lagging, table, outdated)
            await ann.call("ListJobs", stale_ok=True)
            assert (await ann.call("Session")).redirect.leader_id == teams.leader

    async def unconfirmed(**_):
        raise NotLeader(None, 1)

    monkeypatch.setattr(teams.server.group.engine, "read_barrier", unconfirmed)
    for node in (teams.leader, follower):
        assert (await teams.holder(new_token(), node).error("WhoAmI")).reason == "NO_LEADER"


@pytest.mark.slow
@pytest.mark.parametrize("change", ["revocation", "expiry", "roles"])
async def test_access_changes_close_streams_on_every_node(teams_on_three, change):
    teams = teams_on_three
    await teams.root.create("red/job", lease_duration={"seconds": 5})
    run = await teams.root.trigger("red/job")
    expiry = datetime.now(UTC) + timedelta(seconds=3) if change == "expiry" else None
    ann = await teams.user("editor:red", "worker:red", name="ann", expire_time=expiry)
    session = await ann.work("red")
    await session.lease()
    streams = [session.stream, ann.open("StreamTriggers")]
    streams += [await watching(teams.holder(ann.secret, node)) for node in teams.cluster.servers]
    bystander = await watching(await teams.user("viewer:red"))
    if change == "revocation":
        await teams.admin.revoke_token(ann.token_id)
    elif change == "roles":
        await teams.admin.apply_access(AccessPolicy([Principal("ann", ["viewer:blue"])]))
    assert [await end_of(stream) for stream in streams] == ["ACCESS_CHANGED"] * 5
    await teams.root.trigger("red/job")
    while not (await bystander.read()).runs:
        pass
    if change == "revocation":
        leases = teams.server.group.replica.state.leases
        assert run in leases
        await until(lambda: run not in leases)


async def test_a_node_without_a_leader_serves_only_status_and_root(teams_on_three, monkeypatch):
    teams, (kept, other) = teams_on_three, await teams_on_three.cluster.followers()
    ann = await teams.user("admin", node=kept)
    await teams.replicated()
    stream = await watching(ann)
    await teams.cluster.stop_node(other)
    await teams.cluster.stop_node(teams.leader)  # which may first hand over to the kept node
    await until(lambda: teams.cluster.servers[kept].group.leadership.leader_id is None)
    await ann.call("ListJobs", stale_ok=True)
    monkeypatch.setattr(guard, "OUT_OF_TOUCH_MS", 100)
    assert await end_of(stream) == "ACCESS_CHANGED"
    assert (await ann.error("ListJobs", stale_ok=True)).reason == "NO_LEADER"
    assert (await ann.call("GetStatus")).node_id == kept
    await teams.holder(None, kept).call("ListJobs", stale_ok=True)


async def test_authentication_precedes_decoding(teams):
    for secret, reason in ((new_token(), "UNAUTHENTICATED"), (None, "FIELD_INVALID")):
        call = teams.holder(secret).channel.unary_unary("/tocsin.v1.JobService/GetJob")
        assert (await refusal(call(b"\xff\xff"))).reason == reason


async def test_failures_are_limited_but_valid_tokens_pass(teams, caplog):
    ann, stranger = await teams.user("viewer:red"), teams.holder(new_token())
    teams.server.guard.stop()  # keeps the budget from being refilled
    errors = await asyncio.gather(
        *(stranger.error("WhoAmI") for _ in range(guard.FAILURES_PER_TICK_MAX + 5))
    )
    assert [each.reason for each in errors].count("OVERLOADED") == 5
    await ann.call("ListJobs")
    assert caplog.text.count("denied AccessService/WhoAmI") == guard.DENIALS_LOGGED_PER_TICK
    teams.server.guard.start()
    assert (await stranger.error("WhoAmI")).reason == "UNAUTHENTICATED"


async def test_streams_are_limited_per_principal(teams, monkeypatch):
    monkeypatch.setattr(guard, "STREAMS_MAX", 1)
    first, second = [await teams.user("viewer:red", name="ann") for _ in range(2)]
    stream = await watching(first)
    assert (await second.error("WatchRuns")).reason == "OVERLOADED"
    await watching(await teams.user("viewer:red"))
    stream.cancel()
    await until(lambda: all(name != "ann" for name, _ in teams.server.guard._stream_counts))
    await watching(second)


async def test_sessions_end_with_their_parent_or_a_logout(teams):
    ann, secrets = await teams.user("viewer:red"), [new_token(), new_token()]
    for secret in secrets * 2:
        token = (await ann.call("OpenSession", sha256=token_hash(secret).hex())).token
    assert token.expire_time.seconds - token.create_time.seconds == 12 * 3600
    first, second = map(teams.holder, secrets)
    assert (await first.error("OpenSession", sha256="0" * 64)).reason == "PERMISSION_DENIED"
    await first.call("CloseSession")
    assert (await first.error("WhoAmI")).reason == "UNAUTHENTICATED"
    assert (await second.call("WhoAmI")).principal.roles == ["viewer:red"]
    await teams.admin.revoke_token(ann.token_id)
    assert (await second.error("WhoAmI")).reason == "UNAUTHENTICATED"


async def test_replacing_a_root_hash_ends_its_sessions_and_streams(teams):
    child = teams.holder((await teams.admin.open_session()).secret)
    await child.create("red/job")
    stream, secret, settings = await watching(child), new_token(), teams.cluster.config
    text = settings.path.read_text()
    settings.path.write_text(text.replace(settings.auth.admins[0], format_hash(token_hash(secret))))
    assert await end_of(stream) == "ACCESS_CHANGED"
    for user in (child, teams.root):
        assert (await user.error("TriggerJob", name="red/job")).reason == "UNAUTHENTICATED"
    await teams.holder(secret).trigger("red/job")


async def test_enabling_auth_keeps_data_and_a_stale_file_serves_nothing(tmp_path):
    path = tmp_path / "cluster.yaml"
    path.write_text(config_text(1))
    stale = load(path, {})
    request = {"job": {"name": "old/job", "handler": "h", "queue": "batch"}, "request_id": "before"}
    async with running(stale) as cluster, AsyncClient(path) as client:
        created = await User(cluster.stubs["n1"].channel).call("CreateJob", **request)
        assert await client.apply_access(await client.plan_access()) == [
            "namespace old: queues batch"
        ]
        with pytest.raises(FailedPrecondition):
            await client.create_token("ann", ["admin"])
    secure_in_place(path)
    async with secured(load(path, {})) as teams:
        assert await teams.admin.plan_access() == AccessPolicy()
        assert await (await teams.user("editor:old")).call("CreateJob", **request) == created
    server = Server(stale, "n1", on_fatal=pytest.fail)
    await server.start()
    user = User(Stubs(server.node.api_address).channel)
    try:
        await until(lambda: server.group.replica.state.access.enabled)
        for method in ("GetStatus", "ListJobs", "StreamSnapshot", "Session"):
            assert (await user.error(method)).reason == "AUTH_NOT_CONFIGURED"
        assert server.group.fitness.unfit()
    finally:
        await user.channel.close()
        await server.stop()


async def test_no_token_reaches_logs_errors_or_stored_data(tmp_path, caplog):
    caplog.set_level(logging.DEBUG)
    async with secured(config(tmp_path, secured=True)) as teams:
        ann, session = await teams.user("editor:red"), await teams.admin.open_session()
        await ann.create("red/job")
        unknown = new_token()
        shown = [
            session,
            await ann.error("ListAccess"),
            await teams.holder(unknown).error("WhoAmI"),
            await teams.root.error("RevokeToken", id=ann.secret),
            await teams.root.error("OpenSession", sha256=ann.secret),
            await teams.root.error("ApplyAccess", tokens=[{"sha256": ann.secret}]),
            await teams.admin.get_access(),
        ]
        await teams.admin.backup(tmp_path / "data/backup")
    stored = b"".join(each.read_bytes() for each in tmp_path.glob("data/**/*") if each.is_file())
    assert ann.token_id.encode() in stored
    for secret in (ann.secret, session.secret, unknown):
        assert secret[:20].encode() not in stored + f"{caplog.text}{shown}".encode()


async def test_the_access_log_names_each_change_once(teams):
    start = (await anext(teams.admin.access_log(newest_first=True))).sequence
    jobs = [{"name": name, "handler": "h", "payload": b"private"} for name in "abc"]
    await teams.root.call("ApplyJobs", jobs=jobs[:2])
    await teams.root.call("ApplyJobs", jobs=jobs)
    for _ in range(2):
        run = await teams.root.trigger("a", request_id="once", payload_override=b"private")
    await teams.root.error("DrainWorker", worker_id="w")
    await teams.root.call("CancelRuns", filter="*")
    await teams.root.call("PauseQueue", name="red")
    events = [each async for each in teams.admin.access_log(after=start)]
    assert [(each.action, each.target, each.administrative) for each in events] == [
        *(("ApplyJobs", f"default/{name}", False) for name in "abc"),
        ("TriggerJob", run, False),
        ("DrainWorker", "w", True),
        ("CancelRuns", run, False),
        ("PauseQueue", "queue red", False),
    ]


async def test_listing_access_in_pages_misses_nothing(teams):
    for _ in range(3):
        await teams.user("monitor")
    found = page = await teams.root.call("ListAccess", page_size=2)
    while page.next_page_token:
        page = await teams.root.call("ListAccess", page_size=2, page_token=page.next_page_token)
        found.MergeFrom(page)
    found.next_page_token = ""
    assert found == await teams.root.call("ListAccess")
    assert (len(found.namespaces), len(found.principals), len(found.tokens)) == (3, 3, 3)


async def test_metrics_need_the_monitor_role(teams):
    monitor, editor = await teams.user("monitor"), await teams.user("editor:*")
    status = teams.server.guard.metrics_status
    headers = [
        f"Bearer {monitor.secret}",
        f"Bearer {editor.secret}",
        monitor.secret,
        "Bearer é",
        "",
    ]
    assert list(map(status, headers)) == [200, 403, 401, 401, 401]
    await teams.admin.revoke_token(monitor.token_id)
    assert status(headers[0]) == 401
