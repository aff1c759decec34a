"""Access rules that are changed at home and enforced by every shard."""

import asyncio
import contextlib
from dataclasses import replace

import grpc
import pytest
from click.testing import CliRunner

from tests.support.api import refusal, until
from tests.support.issuer import TEAMS, issuer
from tests.support.shards import sharded
from tocsin import Job
from tocsin.access import AccessPolicy, NamespacePolicy, Principal
from tocsin.cli import cli
from tocsin.errors import FailedPrecondition
from tocsin.v1 import access_pb2, access_pb2_grpc, run_pb2
from tocsin_node.core.sharding import Placement
from tocsin_node.shards.copies import editions, receiver, sender, wiring

__all__ = ["issuer"]


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """A stopped shard refuses connections at once, so only a busy machine meets these timeouts."""
    monkeypatch.setattr(receiver, "ASK_TIMEOUT_S", 10)
    monkeypatch.setattr(wiring, "GRANT_WAIT_S", 10)


async def stop(cluster, shard, monkeypatch):
    """Stops a shard, and shortens home's wait for it."""
    await cluster.stop_shard(shard)
    monkeypatch.setattr(wiring, "REVOCATION_WAIT_S", 0.2)
    monkeypatch.setattr(wiring, "GRANT_WAIT_S", 0.2)
    monkeypatch.setattr(sender, "ALARM_AFTER_MS", 0)


async def caught_up(cluster, shard):
    assert await (await cluster.leader()).shards.copies.behind(shard, timeout_s=20) == []


@contextlib.asynccontextmanager
async def holder(cluster, shard, token, node="n1"):
    stubs = cluster.shards[shard].connect(node, token)
    stubs.access = access_pb2_grpc.AccessServiceStub(stubs.channel)
    stubs.pin = [("tocsin-shard", str(shard))]
    try:
        yield stubs
    finally:
        await stubs.channel.close()


async def who(cluster, shard, token, node="n1"):
    """The caller's roles, or the reason for which the shard refuses it."""
    async with holder(cluster, shard, token, node) as stubs:
        call = stubs.access.WhoAmI(access_pb2.WhoAmIRequest(), metadata=stubs.pin, timeout=20)
        try:
            return list((await call).principal.roles)
        except grpc.aio.AioRpcError:
            return (await refusal(call)).reason


async def assert_same(cluster):
    home = editions.capture(await cluster.state())
    for shard in cluster.shards:
        assert editions.capture(await cluster.state(shard)) == home


async def test_each_change_has_reached_every_shard_when_its_call_returns(tmp_path):
    async with sharded(tmp_path, 3, secured=True) as cluster, cluster.client() as admin:
        issued = await admin.create_token("ci", ["viewer:a"])
        await assert_same(cluster)
        assert await who(cluster, 2, issued.secret) == ["viewer:a"]

        session = await admin.open_session()
        await assert_same(cluster)
        assert await who(cluster, 1, session.secret) == ["admin"]
        async with holder(cluster, 0, session.secret) as stubs:
            await stubs.access.CloseSession(access_pb2.CloseSessionRequest())
        assert await who(cluster, 1, session.secret) == "UNAUTHENTICATED"

        many = [Principal(f"p{number}", ["monitor"]) for number in range(1_200)]
        await admin.apply_access(AccessPolicy(many, [NamespacePolicy("a", ["q"])]))
        await assert_same(cluster)
        await cluster.add_shard()
        await caught_up(cluster, 3)
        await assert_same(cluster)

        await admin.apply_access(AccessPolicy(many[:1]), prune=True)
        await assert_same(cluster)
        assert await who(cluster, 3, issued.secret) == "UNAUTHENTICATED"


async def test_a_revocation_ends_a_stream_on_another_shard(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        issued = await admin.create_token("ci", ["viewer:*"])
        guard = (await cluster.leader(1)).guard
        async with holder(cluster, 1, issued.secret) as stubs:
            watch = stubs.runs.WatchRuns(run_pb2.WatchRunsRequest(), metadata=stubs.pin)
            await until(lambda: guard._streams)
            await admin.revoke_token(issued.token.id)

            async def read():
                async for _ in watch:
                    pass

            assert (await refusal(read())).reason == "ACCESS_CHANGED"


async def test_a_revocation_names_the_shards_that_have_not_applied_it(tmp_path, monkeypatch):
    async with sharded(tmp_path, 3, secured=True) as cluster, cluster.client() as admin:
        old = await admin.create_token("ci", ["monitor"])
        await stop(cluster, 2, monkeypatch)
        new = await admin.create_token("other", ["monitor"])  # a grant needs no other shard
        for revoke in (
            lambda: admin.revoke_token(old.token.id),
            lambda: admin.apply_access(AccessPolicy([Principal("ci", [])])),
            lambda: admin.end_sessions("ann"),
        ):
            with pytest.raises(FailedPrecondition, match=r"2 ha(s|ve) not applied"):
                await revoke()
            await caught_up(cluster, 1)
            with pytest.raises(FailedPrecondition, match="shard 2 has not applied") as raised:
                await revoke()
            assert raised.value.reason == "SHARDS_BEHIND"
        assert await who(cluster, 1, old.secret) == "UNAUTHENTICATED"
        alarms = (await cluster.leader()).group.replica.alarms
        assert "shard 2 has not confirmed" in alarms.by_kind(leads=True)["shard_copies"][-1]

        await cluster.start_shard(2)
        assert await who(cluster, 2, old.secret) == "UNAUTHENTICATED"
        assert await who(cluster, 2, new.secret) == ["monitor"]
        monkeypatch.setattr(wiring, "REVOCATION_WAIT_S", 5)
        await admin.revoke_token(old.token.id)
        await until(lambda: not alarms.by_kind(leads=True)["shard_copies"])


async def test_the_cli_fails_and_offboarding_still_revokes_every_token(tmp_path, monkeypatch):
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await admin.apply_access(AccessPolicy(namespaces=[NamespacePolicy("team", ["q"])]))
        tokens = [(await admin.create_token(f"team:{n}", ["viewer:team"])).token for n in "abc"]
        monkeypatch.setattr(wiring, "REVOCATION_WAIT_S", 0)
        monkeypatch.setattr(sender.Sender, "_send", lambda *_: asyncio.Event().wait())
        for words in (("token", "revoke", tokens[0].id), ("access", "offboard", "team", "-y")):
            options = "--credentials", str(cluster.shards[0].admin_file)
            done = await asyncio.to_thread(CliRunner().invoke, cli, [*words, *options])
            assert done.exit_code != 0
            assert "shard 1 has not applied" in done.stderr
        assert all(each.revoked for each in (await cluster.state()).access.tokens.values())


async def test_without_home_a_restarted_shard_takes_the_newest_rules(tmp_path, monkeypatch):
    async with sharded(tmp_path, 3, secured=True) as cluster:
        async with cluster.client() as admin:
            revoked = await admin.create_token("ci", ["monitor"])
            await stop(cluster, 2, monkeypatch)
            kept = await admin.create_token("other", ["monitor"])
            with pytest.raises(FailedPrecondition):
                await admin.revoke_token(revoked.token.id)
        await caught_up(cluster, 1)
        await cluster.stop_shard(0)

        await cluster.start_shard(2)
        assert await who(cluster, 2, revoked.secret) == "UNAUTHENTICATED"
        assert await who(cluster, 2, kept.secret) == ["monitor"]

        await asyncio.gather(cluster.stop_shard(1), cluster.stop_shard(2))
        await cluster.start_shard(2)
        assert await who(cluster, 2, kept.secret) == ["monitor"]
        assert await who(cluster, 2, "unknown") == "LEADER_NOT_READY"

        await cluster.start_shard(0)
        async with asyncio.timeout(20):
            while (reason := await who(cluster, 2, "unknown")) != "UNAUTHENTICATED":
                assert reason in ("LEADER_NOT_READY", "OVERLOADED")
                await asyncio.sleep(0.1)


async def test_a_restarted_shard_does_not_wait_for_home_to_reconnect(tmp_path, monkeypatch):
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        issued = await admin.create_token("ci", ["monitor"])
        await stop(cluster, 1, monkeypatch)
        monkeypatch.setattr(sender.Sender, "_send", lambda *_: asyncio.Event().wait())
        many = [Principal(f"p{number}", ["monitor"]) for number in range(1_200)]  # several pages
        with pytest.raises(FailedPrecondition):
            await admin.apply_access(AccessPolicy(many), prune=True)
        await cluster.start_shard(1)
        assert await who(cluster, 1, issued.secret) == "UNAUTHENTICATED"
        await assert_same(cluster)


async def test_no_node_trusts_its_old_copy_before_the_leader_has_looked(tmp_path, monkeypatch):
    async with sharded(tmp_path, nodes=3, secured=True) as cluster:
        async with cluster.client() as admin:
            issued = await admin.create_token("ci", ["monitor"])
        await cluster.stop_shard(1)
        looked, take = asyncio.Event(), receiver.Receiver._take_from_home

        async def held(self):
            await looked.wait()
            return await take(self)

        monkeypatch.setattr(receiver.Receiver, "_take_from_home", held)
        await cluster.start_shard(1)
        calls = [
            asyncio.create_task(who(cluster, 1, issued.secret, node)) for node in ("n1", "n2", "n3")
        ]
        done, _ = await asyncio.wait(calls, timeout=0.3)
        assert all(each.result() != ["monitor"] for each in done)
        looked.set()
        assert ["monitor"] in await asyncio.gather(*calls)


async def test_an_unknown_token_is_checked_at_home(tmp_path, monkeypatch):
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await admin.create_token("first", ["monitor"])
        monkeypatch.setattr(wiring, "GRANT_WAIT_S", 0)
        monkeypatch.setattr(sender.Sender, "_send", lambda *_: asyncio.Event().wait())
        issued = await admin.create_token("second", ["monitor"])
        assert issued.token.id not in (await cluster.state(1)).access.tokens
        assert await who(cluster, 1, issued.secret) == ["monitor"]


async def test_the_directory_is_copied_and_only_home_changes_access(tmp_path, monkeypatch):
    monkeypatch.setattr(sender, "RECHECK_MS", 3_600_000)
    async with sharded(tmp_path) as cluster:
        home, other = await cluster.state(), await cluster.state(1)
        home.sharding.put(Placement("billing", 1, home.index))
        await cluster.add_shard()
        await until(lambda: "billing" in other.sharding.directory and 2 in other.sharding.shards)

        async with holder(cluster, 1, None) as stubs:
            request = access_pb2.ApplyAccessRequest(request_id="a" * 32)
            refused = await refusal(stubs.access.ApplyAccess(request, metadata=stubs.pin))
        assert refused.reason == "SHARD_REFUSED"


async def test_a_sign_in_and_its_end_reach_every_shard(tmp_path, issuer):
    async with (
        sharded(tmp_path, secured=True, more=issuer.settings()) as cluster,
        cluster.client(1) as admin,
    ):
        await admin.apply_access(AccessPolicy(bindings=[TEAMS]))
        for end in (
            lambda: admin.end_sessions(issuer="corp"),
            lambda: admin.apply_access(
                AccessPolicy(bindings=[replace(TEAMS, roles=["viewer:{namespace}"])]), merge=True
            ),
        ):
            session = await admin.sign_in(issuer.token(groups=["team-red"]))
            await assert_same(cluster)
            assert await who(cluster, 1, session.secret) == ["editor:red"]
            await end()
            assert await who(cluster, 1, session.secret) == "UNAUTHENTICATED"


async def test_a_grant_is_enforced_and_planned_where_the_namespace_lives(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        granted = AccessPolicy(namespaces=[NamespacePolicy(name, ("q",)) for name in "ab"])
        await admin.apply_access(granted)
        for name, shard in (("a", 1), ("b", 0)):
            await cluster.place(name, shard)
            await admin.create_job(Job(name=f"{name}/job", handler="h", queue="q"))
        run = await admin.trigger("a/job")
        await admin.apply_access(AccessPolicy(namespaces=[NamespacePolicy(name) for name in "ab"]))
        assert "not granted" in str(await admin.get_run(run.name))
        planned = await admin.plan_access()
        assert [(each.name, *each.queues) for each in planned.namespaces] == [
            ("a", "q"),
            ("b", "q"),
        ]
        await admin.apply_access(planned, merge=True)
        assert "not granted" not in str(await admin.get_run(run.name))
