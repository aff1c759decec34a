"""One team fills a node's limit on streams or bulk operations, and another team keeps working."""

import asyncio

import pytest

from tests.support.access import greeting, secured
from tests.support.api import config, refusal, rid, until
from tocsin.v1 import job_pb2, worker_pb2
from tocsin_node.api import relay
from tocsin_node.api.metadata import RELAY_KEY
from tocsin_node.service import _sweeps
from tocsin_node.service.jobs import _trigger_streams
from tocsin_node.service.workers import service as workers

LIMIT = 4


async def trigger_stream(user, team):
    stream = user.open("StreamTriggers")
    triggers = [{"name": f"{team}/job", "request_id": rid()}]
    return stream, job_pb2.StreamTriggersRequest(seq=1, triggers=triggers)


async def session(user, team):
    hello = greeting(team, worker_id=rid(), instance_id=rid())
    stream = user.open("Session", metadata=((RELAY_KEY, "1"),))
    return stream, worker_pb2.SessionRequest(hello=hello)


async def served(opening):
    stream, first = await opening
    await stream.write(first)
    assert await stream.read()
    return stream


@pytest.mark.parametrize(
    ("module", "constant", "kind", "open_stream"),
    [
        (_trigger_streams, "STREAMS_MAX", "trigger_streams", trigger_stream),
        (workers, "SESSIONS_MAX", "worker_sessions", session),
        (relay, "RELAYS_MAX", "relayed_streams", session),
    ],
    ids=["triggers", "sessions", "relays"],
)
async def test_one_team_cannot_take_every_stream(
    tmp_path, monkeypatch, *, module, constant, kind, open_stream
):
    monkeypatch.setattr(module, constant, LIMIT)
    async with secured(config(tmp_path, 3 if module is relay else 1, secured=True)) as teams:
        node = (await teams.cluster.followers())[0] if module is relay else teams.leader
        alarms = teams.cluster.servers[node].group.replica.alarms
        users = {}
        for team in ("red", "blue"):
            await teams.root.create(f"{team}/job", queue=team, handler="nobody")
            users[team] = await teams.user(f"editor:{team}", f"worker:{team}", node=node)
        await teams.replicated()

        held = [await served(open_stream(users["red"], "red")) for _ in range(LIMIT)]
        extra, first = await open_stream(users["red"], "red")
        if module is workers:  # only Hello shows whether a worker holds leases
            await extra.write(first)
        error = await refusal(extra.read())
        held.append(await served(open_stream(users["blue"], "blue")))

        assert (error.reason, error.detail["limit"]) == ("OVERLOADED", kind)
        (alarm,) = alarms.by_kind(leads=True)[kind]
        assert "namespace red holds the most" in alarm
        for stream in held:
            stream.cancel()
        await until(lambda: not alarms.by_kind(leads=True)[kind])


async def test_one_team_cannot_take_every_bulk_operation(tmp_path, monkeypatch):
    sweep, release = _sweeps.Sweeps._sweep, asyncio.Event()

    async def slow_for_red(self, key, wide):
        if wide.parent.namespace == "red":
            await release.wait()
        return await sweep(self, key, wide)

    monkeypatch.setattr(_sweeps, "SWEEPS_MAX", LIMIT)
    monkeypatch.setattr(_sweeps.Sweeps, "_sweep", slow_for_red)
    async with secured(config(tmp_path, secured=True)) as teams:
        red, blue = await teams.user("editor:red"), await teams.user("editor:blue")
        await blue.create("blue/job")
        run = await blue.trigger("blue/job")
        alarms = teams.server.group.replica.alarms

        started = await asyncio.gather(
            *(red.call("CancelRuns", parent="red", filter="*") for _ in range(LIMIT))
        )
        assert all(each.in_progress for each in started)
        error = await red.error("CancelRuns", parent="red", filter="*")
        await blue.call("CancelRuns", parent="blue", filter="*")
        await until(lambda: teams.server.group.replica.state.runs[run].state.name == "CANCELLED")

        assert (error.reason, error.detail["limit"]) == ("OVERLOADED", "bulk_operations")
        release.set()
        await until(lambda: not alarms.by_kind(leads=True)["bulk_operations"])
