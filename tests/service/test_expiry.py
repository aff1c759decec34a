"""Warnings about expiring tokens, old backups and short leases."""

import asyncio
import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from tests.cli.test_login import run
from tests.support.access import User, teams
from tests.support.api import until
from tests.support.machine import Machine
from tests.support.shards import sharded
from tocsin import ApiError, Worker
from tocsin._transport import credentials
from tocsin.cli.doctor import _expiry
from tocsin.v1.cluster_pb2 import StreamSnapshotResponse
from tocsin.worker._link import _token_expiry
from tocsin_node.core import command as c
from tocsin_node.core.access import Principal, Token
from tocsin_node.core.model import DAY_MS
from tocsin_node.core.snapshot import capture, restore_chunks
from tocsin_node.monitoring import expiry
from tocsin_node.monitoring.metrics import Metrics
from tocsin_node.raft.errors import SnapshotFailed
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.access import service as access_service
from tocsin_node.service.warnings import short_leases
from tocsin_node.shards import activity

__all__ = ["teams"]


class Tokens(Machine):
    def __init__(self, schema=c.SCHEMA):
        super().__init__()
        self.state.schema, self.start_ms, self.count = schema, self.now_ms, 0

    def on(self, day):
        self.now_ms = self.start_ms + int(day * DAY_MS)
        return self

    def add(self, name, *days):
        tokens = [
            Token(f"{number:016x}" * 4, name, each and self.now_ms + int(each * DAY_MS))
            for number, each in enumerate(days, self.count)
        ]
        self.count += len(days)
        self.done(c.ApplyAccess(self.request(), (Principal(name),), (), tuple(tokens)))
        return [each.id for each in tokens]

    def use(self, *ids):
        self.done(c.RecordActivity(tuple((each, self.now_ms) for each in ids)))

    async def due(self):
        state = restore_chunks(iter(capture(self.state).chunks()))
        pace = TimeSlice(SimpleNamespace(elapsed_ms=int))
        tokens, self.due_count = await expiry.expiring_tokens(state, self.now_ms, pace)
        return [each.id for each in tokens]


async def test_a_used_token_is_due_in_its_last_fifth_and_for_at_most_30_days():
    m = Tokens()
    used, _, lasting, yearly = m.add("w", 90, 90, 0, 365)
    m.on(1).use(used, lasting, yearly, "unknown")
    found = [await m.on(day).due() for day in (71.9, 72, 90, 334, 335)]
    assert found == [[], [used], [], [], [yearly]]
    m.done(c.RevokeToken(m.request(), yearly))
    assert await m.due() == []
    assert set(m.state.access.token_uses) == {lasting, yearly}


async def test_a_token_is_replaced_once_only_its_successor_is_used():
    m = Tokens()
    (old,) = m.add("w", 90)
    m.on(60).use(old)
    (new,) = m.on(75).add("w", 90)
    assert await m.on(76).due() == [old]
    m.use(old, new)
    assert await m.due() == [old]
    assert await m.on(76.1).due() == []


async def test_a_token_from_before_the_records_may_be_in_use():
    m = Tokens(schema=7)
    ids = m.add("w", 90)
    assert (await m.on(80).due(), m.state.access.token_uses) == (ids, {})
    m.done(c.UseSchema(c.SCHEMA))
    assert await m.due() == ids


async def test_thousands_of_tokens_are_counted_and_the_first_are_named():
    m = Tokens()
    m.use(*(ids := m.add("w", *(90 - number / 1000 for number in range(5000)))))
    assert (await m.on(80).due(), m.due_count) == (ids[:-101:-1], 5000)


@pytest.fixture
def at_once(monkeypatch):
    """Makes every token that expires due for replacement."""
    for module in (expiry, access_service):
        monkeypatch.setattr(module, "replace_time_ms", lambda token: token.create_time_ms)
    monkeypatch.setattr(activity, "EVERY_S", 0.02)
    monkeypatch.setattr(_token_expiry, "FIRST_AFTER", 0.02)
    return datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)


async def doctor(cluster, *checks):
    result = await run("doctor", "-o", "json", "--credentials", cluster.admin_file)
    findings = json.loads(result.stdout)["findings"]
    return ["{level} {check} {subject}".format(**e) for e in findings if e["check"] in checks]


@pytest.mark.parametrize("shards", [1, 2])
async def test_the_records_outlive_the_node_that_made_them(tmp_path, at_once, shards):
    async with sharded(tmp_path, shards, 3, secured=True) as cluster, cluster.client() as admin:
        home, last = cluster.shards[0], cluster.shards[shards - 1]
        used = await admin.create_token("used", ["monitor"], expire_time=at_once)
        await admin.create_token("idle", ["monitor"], expire_time=at_once)
        assert await doctor(home, "tokens", "backups") == ["warning backups cluster"]
        async with last.connect((await last.followers())[0], used.secret).channel._channel as raw:
            await User(raw).call("WhoAmI", metadata=[("authorization", f"Bearer {used.secret}")])
        state = await cluster.state()
        await until(lambda: state.access.token_uses[used.token.id])
        follower = home.servers[(await home.followers())[0]].node.api_address
        await admin.backup(tmp_path / "backup", node_id=follower)
        assert not (await admin.cluster_status()).alarms

        await cluster.stop_shard(0)
        await cluster.start_shard(0)
        await home.stop_node(await home.leader())
        leader = await cluster.leader()
        found = await doctor(home, "tokens", "backups")
        assert found == ["warning tokens used", "ok backups cluster"]
        samples = [s for each in await expiry.series(leader.group.replica) for s in each.samples]
        assert [(each.labels, each.value) for each in samples] == [
            ({}, 1),
            ({"principal": "used", "token_id": used.token.id}, at_once.timestamp()),
            ({}, pytest.approx(at_once.timestamp() - 86_400, abs=300)),
        ]
        metrics = Metrics(leader.group.replica, address="", load=leader.group.load)
        metrics.refresh()
        active = metrics.registry.get_sample_value("tocsin_shard_active", {"id": "1", "shard": "0"})
        assert active == (1 if shards > 1 else None)
        report = await admin.node_diagnostics(leader.node.api_address)
        (old,) = _expiry.backups([replace(report, backup_age=timedelta(hours=49))])
        assert old.level == "warning"


async def test_a_failed_backup_is_not_recorded(teams, tmp_path, monkeypatch):
    async def broken(file, index):
        yield StreamSnapshotResponse(chunk=b"a")
        raise SnapshotFailed("the disk failed")

    monkeypatch.setattr("tocsin_node.service.cluster._parts", broken)
    with pytest.raises(ApiError, match="the disk failed"):
        await teams.admin.backup(tmp_path / "backup")
    assert (await teams.admin.node_diagnostics("n1")).backup_age is None


async def test_a_worker_warns_about_its_token(at_once, teams, tmp_path, caplog):
    issued = await teams.admin.create_token("w", ["worker:red"], expire_time=at_once)
    own = replace(credentials.read(teams.cluster.admin_file), token=issued.secret)
    credentials.write(file := tmp_path / "w.cred", own)
    worker = Worker(credentials=file, queues=["red"])
    worker.handler("h")(lambda ctx: None)
    serving = asyncio.create_task(worker.serve())
    try:
        warning = f"token {issued.token.id} of w expires at {at_once:%Y-%m-%dT%H:%M:%SZ}"
        await until(lambda: warning in caplog.text)
    finally:
        worker.drain()
        await serving


async def test_the_advice_about_a_declared_jobs_lease_names_the_option(teams, monkeypatch):
    monkeypatch.setattr(short_leases, "LONG_ATTEMPT_MS", 0)
    session = await (await teams.user("worker:red")).work("red")
    for name, labels in ("red/declared", {"tocsin.app": "shop"}), ("red/other", {}):
        await teams.root.create(name, lease_duration={"seconds": 30}, labels=labels)
        await teams.root.trigger(name)
        await session.report(items=[{"lease": await session.lease(), "result": b""}])
    found = await (await teams.user("viewer:red")).call("ListWarnings", kinds=["short_lease"])
    fixes = {job: group.advice.check for group in found.warnings for job in group.jobs}
    assert 'lease="10m"' in fixes["red/declared"]
    assert "job update" not in fixes["red/declared"]
    assert "tocsin job update JOB --lease 10m" in fixes["red/other"]


async def test_doctor_names_long_jobs_with_short_leases(teams, monkeypatch):
    session = await (await teams.user("worker:red")).work("red")
    for name, lease_s, long_ms in ("quick", 30, 300_000), ("safe", 600, 0), ("long", 30, 0):
        monkeypatch.setattr(short_leases, "LONG_ATTEMPT_MS", long_ms)
        await teams.root.create(f"red/{name}", lease_duration={"seconds": lease_s})
        await teams.root.trigger(f"red/{name}")
        await session.report(items=[{"lease": await session.lease(), "result": b""}])

    async def listed(role):
        teams.server._services.warnings.forget()
        found = await (await teams.user(role)).call("ListWarnings", kinds=["short_lease"])
        return [(each.job_count, list(each.jobs)) for each in found.warnings]

    assert await doctor(teams.cluster, "leases") == ["warning leases red"]
    assert await listed("viewer:red") == [(1, ["red/long"])]
    assert (await listed("monitor"), await listed("viewer:blue")) == ([(1, [])], [])
    await teams.admin.update_job("red/long", lease_duration=timedelta(minutes=10))
    assert await listed("viewer:red") == []
    # A snapshot rebuilds the index, and by now every attempt counts as long.
    replica = teams.server.group.replica
    teams.server._services.warnings._short_leases._rebuild(replica.state)()
    assert await listed("viewer:red") == [(1, ["red/quick"])]
