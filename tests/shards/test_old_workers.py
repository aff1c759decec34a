"""Workers that do not know shards serve only home, which records their queues."""

import asyncio
import contextlib

import pytest

from tests.support.api import until
from tests.support.shard_machines import new_machine
from tests.support.shards import sharded
from tocsin import Job, RunState, Worker
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core import snapshot
from tocsin_node.core.model import DAY_MS
from tocsin_node.core.rules.sharding import old_workers
from tocsin_node.core.rules.sharding.old_workers import old_worker_queues, unrecorded
from tocsin_node.shards.control import old_workers as loop


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(loop, "GATHER_S", 0.01)
    monkeypatch.setattr(loop, "CHECK_MS", 50)


@contextlib.asynccontextmanager
async def old_worker(stubs):
    """A worker with none of the protocol's extensions. Each of its runs succeeds at once."""
    call = stubs.workers.Session()
    hello = worker_pb2.Hello(
        worker_id="old", instance_id="i", queues=["mail"], handlers=["work"], slots=1
    )
    await call.write(worker_pb2.SessionRequest(hello=hello))
    assert (await call.read()).HasField("welcome")
    serving = asyncio.create_task(serve(call))
    try:
        yield
    finally:
        serving.cancel()
        call.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await serving


async def serve(call):
    await call.write(worker_pb2.SessionRequest(credit={"slots": 1}))
    while True:
        frame = await call.read()
        if frame.HasField("assignments"):
            seq = frame.assignments.seq
            results = [{"lease": item.lease, "result": b""} for item in frame.assignments.items]
            await call.write(worker_pb2.SessionRequest(completions={"seq": seq, "items": results}))
            await call.write(worker_pb2.SessionRequest(credit={"slots": 1, "seen_assign_seq": seq}))


def test_a_queue_is_recorded_once_a_day_and_kept_for_30_days_after_it_was_last_served():
    machine = new_machine()
    state = machine.state
    machine.done(c.RecordOldWorkers(("mail",)))
    assert unrecorded(state, ["mail", "new"], state.time_ms + DAY_MS - 1) == ["new"]
    assert unrecorded(state, ["mail"], state.time_ms + DAY_MS) == ["mail"]
    machine.now_ms += 31 * DAY_MS - 1
    machine.done(c.RecordOldWorkers(("new",)))
    assert old_worker_queues(state) == {"mail", "new"}
    assert old_worker_queues(snapshot.restore(snapshot.snapshot(state))) == {"mail", "new"}
    machine.now_ms += 1
    machine.create()
    assert old_worker_queues(state) == {"new"}


def test_the_record_is_bounded_and_asks_for_no_entries_while_it_is_full(monkeypatch):
    monkeypatch.setattr(old_workers, "QUEUES_MAX", 2)
    machine = new_machine()
    machine.done(c.RecordOldWorkers(("a", "b", "c")))
    assert old_worker_queues(machine.state) == {"a", "b"}
    assert unrecorded(machine.state, ["c"], machine.now_ms) == []
    machine.now_ms += 31 * DAY_MS
    assert unrecorded(machine.state, ["c"], machine.now_ms) == ["c"]
    machine.done(c.RecordOldWorkers(("c",)))
    assert list(machine.state.sharding.old_workers) == ["c"]


async def test_queues_are_recorded_before_the_first_shard_and_keep_namespaces_at_home(tmp_path):
    async with sharded(tmp_path, 1) as cluster, cluster.client() as client:
        address, home = cluster.stubs().address, await cluster.leader()
        current = Worker([address], queues=["new"])
        current.add_handler("work", lambda context: None)
        serving = asyncio.create_task(current.serve())
        await until(lambda: len(home.group.dispatcher.sessions))
        async with old_worker(cluster.stubs()):
            await until(lambda: old_worker_queues(home.group.replica.state))
            current.drain()
            await serving
            assert old_worker_queues(home.group.replica.state) == {"mail"}
            await cluster.add_shard()
            for namespace in "a", "b", "c":
                await client.create_job(Job(name=f"{namespace}/job", handler="work", queue="mail"))
                run = await client.trigger(f"{namespace}/job")
                assert (await run.wait(20)).state is RunState.SUCCEEDED


async def test_a_late_one_at_another_shards_port_serves_home_and_raises_an_alarm(tmp_path):
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        for shard in 0, 1:
            await cluster.place(f"s{shard}", shard)
            await client.create_job(Job(name=f"s{shard}/job", handler="work", queue="mail"))
        replica = (await cluster.leader()).group.replica

        def alarms():
            return replica.alarms.by_kind(leads=True)["old_workers"]

        async with old_worker(cluster.stubs(1)):
            run = await client.trigger("s0/job")
            assert (await run.wait(20)).state is RunState.SUCCEEDED
            assert not len((await cluster.leader(1)).group.dispatcher.sessions)
            await until(alarms)
            assert "worker old serves only the home shard, but shard 1 also" in alarms()[0]
        await until(lambda: not alarms())
