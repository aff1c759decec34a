"""A node under too many calls and watches: turns, deadlines and each namespace's share."""

import asyncio
import contextlib

import grpc
import pytest

from tests.support.access import secured
from tests.support.api import config, refusal, running, until
from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.service import call_queue
from tocsin_node.service.runs import watches


@pytest.fixture
async def teams(tmp_path, monkeypatch):
    monkeypatch.setattr(call_queue, "RUNNING_MAX", 2)
    monkeypatch.setattr(call_queue, "RUNNING_EACH_MAX", 1)
    monkeypatch.setattr(call_queue, "QUEUED_MAX", 8)
    monkeypatch.setattr(watches, "WATCHES_MAX", 8)
    async with secured(config(tmp_path, secured=True)) as found:
        found.red, found.blue = await found.user("editor:red"), await found.user("editor:blue")
        await found.red.create("red/job")
        await found.blue.create("blue/job")
        yield found


@contextlib.contextmanager
def slow_reads(teams):
    """Holds consistent reads, each with its slot. Yields the semaphore that lets one finish."""
    engine, permits = teams.server.group.engine, asyncio.Semaphore(0)
    barrier, teams.started = engine.read_barrier, 0

    async def held(**options):
        teams.started += 1
        await permits.acquire()
        return await barrier(**options)

    engine.read_barrier = held
    try:
        yield permits
    finally:
        engine.read_barrier = barrier
        for _ in range(100):
            permits.release()


def queued(teams):
    return teams.server.interceptor._queue._queued._limit.held


def alarms(teams, kind):
    return teams.server.group.replica.alarms.by_kind(leads=True)[kind]


def read(user, team):
    return user.open("GetJob", name=f"{team}/job")


async def test_one_namespace_cannot_fill_the_queue_for_the_others(teams):
    with slow_reads(teams):
        calls = [read(teams.red, "red") for _ in range(9)]
        await until(lambda: queued(teams).total == 8)
        error = await refusal(read(teams.red, "red"))
        assert (error.reason, error.detail["limit"]) == ("OVERLOADED", "queued_requests")
        (alarm,) = alarms(teams, "queued_requests")
        assert "namespace red holds the most" in alarm
        await teams.blue.create("blue/beside")
        calls += [read(teams.blue, "blue") for _ in range(2)]
        await until(lambda: queued(teams) == {"red": 8, "blue": 1})
    await asyncio.gather(*calls)
    assert (queued(teams), alarms(teams, "queued_requests")) == ({}, [])


async def test_a_quota_bounds_queued_requests_and_large_ones_count_more(teams):
    await teams.policy("red", ["red"], max_queued_requests=2)
    with slow_reads(teams):
        calls = [read(teams.red, "red") for _ in range(2)]
        await until(lambda: queued(teams).total == 1)
        error = await refusal(teams.red.create("red/large", payload=bytes(call_queue.UNIT_BYTES)))
        assert "namespace red has reached its limit of 2 queued requests" in error.message
    await asyncio.gather(*calls)


async def test_a_late_principal_gets_the_next_turn(teams):
    other = await teams.user("editor:red")
    with slow_reads(teams) as permits:
        calls = [read(user, "red") for user in (teams.red, other) for _ in range(4)]
        await until(lambda: queued(teams).total == 6)
        late = asyncio.create_task(teams.blue.create("blue/late"))
        await until(lambda: queued(teams)["blue"])
        permits.release()
        await late
        assert teams.started <= 3
    await asyncio.gather(*calls)


async def test_trigger_streams_take_turns_with_other_calls(teams):
    async def send(stream, seq, name):
        triggers = [{"name": name, "request_id": f"r{seq}"}]
        await stream.write(job_pb2.StreamTriggersRequest(seq=seq, triggers=triggers))

    other = await teams.user("editor:red")
    streams = [user.open("StreamTriggers") for user in (teams.red, other)]
    for seq, stream in enumerate(streams):
        await send(stream, seq, "red/job")
        assert (await stream.read()).results[0].run.name
    with slow_reads(teams) as permits:
        for seq in range(2, 10):  # To refuse a trigger takes a consistent read.
            await send(streams[seq % 2], seq, "red/missing")
        await until(lambda: teams.started + queued(teams).total == 8)
        assert queued(teams) == {"red": 6}
        late = asyncio.create_task(teams.blue.create("blue/late"))
        await until(lambda: queued(teams)["blue"])
        permits.release()
        await late
        assert teams.started <= 3
    answered = [(await stream.read()).seq for stream in streams for _ in range(4)]
    assert sorted(answered) == list(range(2, 10))
    for stream in streams:
        stream.cancel()


async def test_a_stream_cannot_use_the_share_of_a_namespace_that_it_names(teams):
    stream = teams.red.open("StreamTriggers")
    triggers = [{"name": "blue/job", "request_id": "r"}]
    request = job_pb2.StreamTriggersRequest(seq=1, triggers=triggers)
    await stream.write(request)
    await stream.read()
    with slow_reads(teams):
        ahead = read(teams.red, "red")
        await until(lambda: teams.started)
        await stream.write(request)
        await until(lambda: queued(teams).total)
        assert queued(teams) == {"red": 1}
    await ahead
    assert (await stream.read()).results[0].status.code == grpc.StatusCode.PERMISSION_DENIED.value[
        0
    ]
    stream.cancel()


async def test_queued_work_is_dropped_at_its_deadline_or_when_cancelled(teams, monkeypatch):
    with slow_reads(teams):
        ahead = read(teams.red, "red")
        await until(lambda: teams.started)
        cancelled = teams.red.open("CreateJob", job={"name": "red/a", "handler": "h"})
        await until(lambda: queued(teams).total)
        cancelled.cancel()
        await until(lambda: not queued(teams).total)
        with monkeypatch.context() as patch:
            patch.setattr("tests.support.access.DEADLINE_S", 1)
            error = await refusal(teams.red.create("red/b"))
        assert error.reason == "OVERLOADED" or error.code is grpc.StatusCode.DEADLINE_EXCEEDED
        await until(lambda: not queued(teams).total)
    await ahead
    await teams.red.create("red/c")
    assert sorted(teams.server.group.replica.state.jobs) == ["blue/job", "red/c", "red/job"]


async def test_heartbeats_reports_and_status_do_not_wait_behind_user_calls(teams):
    await teams.red.trigger("red/job")
    both = await teams.user("editor:red", "worker:red")
    session = await both.work("red")
    lease = await session.lease()
    engine = teams.server.group.engine
    barrier = engine.read_barrier
    with slow_reads(teams):
        calls = [read(user, "red") for user in (both, teams.red) for _ in range(5)]
        await until(lambda: queued(teams).total == 8)
        engine.read_barrier = barrier  # The two reads that hold every slot stay blocked.
        await session.send(heartbeat={"seq": 1, "items": [{"lease": lease}]})
        assert (await session.next("heartbeat_ack")).seq == 1
        await session.report(seq=1, items=[{"lease": lease, "result": b""}])
        assert teams.server.group.replica.state.runs[lease.run].state.name == "SUCCEEDED"
        assert (await both.call("GetStatus")).leader_id == "n1"
        assert queued(teams).total == 8
    await asyncio.gather(*calls)


async def watch(user, parent=""):
    call = user.open("WatchRuns", parent=parent)
    await call.read()
    return call


@pytest.mark.parametrize("parent", ["red", ""])
async def test_one_namespace_cannot_take_every_watch(teams, parent):
    viewers = [await teams.user("viewer:red") for _ in range(9)]
    held = [await watch(viewer, parent) for viewer in viewers[:8]]
    assert "namespace red holds 8" in (await refusal(watch(viewers[8], parent))).message
    (alarm,) = alarms(teams, "watches")
    assert "namespace red holds the most" in alarm
    held.append(await watch(teams.blue, "blue/job"))
    for call in held:
        call.cancel()
    await until(lambda: not alarms(teams, "watches"))


async def test_a_quota_bounds_watches(teams):
    await teams.policy("red", ["red"], max_watches=1)
    held = [await watch(teams.red), await watch(teams.blue), await watch(teams.blue)]
    assert "its limit of 1 watch on" in (await refusal(watch(teams.red))).message
    for call in held:
        call.cancel()


async def test_without_access_control_watches_are_shared_by_their_parent(tmp_path, monkeypatch):
    monkeypatch.setattr(watches, "WATCHES_MAX", 4)
    async with running(config(tmp_path)) as cluster:
        held = []

        async def opened(parent):
            held.append(cluster.stubs["n1"].runs.WatchRuns(run_pb2.WatchRunsRequest(parent=parent)))
            return await held[-1].read()

        for _ in range(4):
            await opened("red")
        assert (await refusal(opened("red"))).reason == "OVERLOADED"
        assert (await opened("blue")).caught_up
        assert (await refusal(opened("green"))).reason == "OVERLOADED"  # at 125 %
