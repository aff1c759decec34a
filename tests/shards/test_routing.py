"""Every port serves every namespace, and no shard answers for one that it does not own."""

import asyncio

import grpc
import pytest

from tests.support.access import RPCS, User, greeting
from tests.support.api import DEADLINE_S, Stubs, refusal, rid, until
from tests.support.shards import sharded
from tocsin.v1 import job_pb2, worker_pb2
from tocsin_node.core.command import PlaceNamespace
from tocsin_node.core.sharding import Ownership, Phase, Placement
from tocsin_node.service import _pages
from tocsin_node.service.methods import METHODS, Scope


@pytest.fixture
async def cluster(tmp_path):
    """Three shards of one member. The job red/a is in shard 2."""
    async with sharded(tmp_path, 3) as found:
        await found.place("red", 2)
        await port(found, 2).create("red/a")
        yield found


def port(cluster, shard, node="n1"):
    return User(cluster.stubs(shard, node).channel)


def pin(shard):
    return (("tocsin-shard", str(shard)),)


def set_phase(state, namespace, phase, peer=0):
    """Stands in for a step of a move, on a shard of one member."""
    known = state.sharding.ownership.get(namespace)
    # A release belongs to a move, whose epoch is later than that of the placement.
    epoch = known.epoch + (phase is Phase.RELEASED) if known else 10**6
    state.sharding.put(Ownership(namespace, epoch, phase, peer))


@pytest.mark.quick
def test_a_method_of_an_owner_can_name_a_namespace():
    unnamed = METHODS["/tocsin.v1.ClusterService/GetStatus"].permission.namespaces
    need_parent = "ListJobsAsOf", "SkipHandled", "CountLosses", "EraseHistory", "ReconcileRuns"
    need_parent += ("RepairUndone",)
    for method in METHODS.values():
        if method.scope is Scope.OWNER:
            assert method.subject or method.permission.namespaces is not unnamed, method.name
        if method.name.endswith(need_parent):
            continue  # They refuse an empty parent, so they always name one namespace.
        if "parent" in RPCS[method.name.partition("/")[2]].input_type.fields_by_name:
            assert method.scope is Scope.SPANS or "Access" in method.name, method.name


async def test_every_port_serves_a_namespace_and_names_only_its_own_leader(cluster):
    for shard in cluster.shards:
        user = port(cluster, shard)
        run = await user.trigger("red/a")
        assert (await user.run(run)).name == run
        call = user.open("ListJobs", parent="red", stale_ok=True)
        assert [job.name for job in (await call).jobs] == ["red/a"]
        missing = await user.error("GetJob", name="red/b")
        assert (missing.reason, missing.resource) == ("JOB_NOT_FOUND", "red/b")
        hints = dict(iter(await call.trailing_metadata()))
        assert hints["tocsin-owner"] == "2"
        for each in (hints, missing.trailing):
            assert each["tocsin-leader-address"] == cluster.stubs(shard).address
            assert each["tocsin-shard"] == str(shard)


async def test_a_pinned_call_is_answered_by_its_shard_alone(cluster):
    for shard in cluster.shards:
        user = port(cluster, shard)
        assert (await user.call("GetJob", name="red/a", metadata=pin(2))).job.name == "red/a"
        for stale_ok in (False, True):
            wrong = await user.error("ListJobs", parent="red", stale_ok=stale_ok, metadata=pin(0))
            assert (wrong.reason, wrong.detail["shard"]) == ("WRONG_SHARD", "2")
        assert (
            await user.error("WatchRuns", parent="red", metadata=pin(1))
        ).reason == "WRONG_SHARD"
        found = await user.call("ListEndpoints", metadata=pin(1))
        assert found.api_addresses["n1"] == cluster.stubs(1).address
        assert (await user.error("GetStatus", metadata=pin(9))).reason == "SHARD_NOT_FOUND"
        assert (await user.error("GetStatus", metadata=pin("x"))).reason == "FIELD_INVALID"


async def test_followers_route_too_and_a_pinned_status_is_of_the_same_member(tmp_path):
    async with sharded(tmp_path, 2, 3) as cluster:
        await cluster.place("red", 1)
        for shard in (0, 1):
            for node in cluster.config.node_ids:
                user = port(cluster, shard, node)
                await user.create(f"red/{node}-{shard}")
                await user.create(f"{node}-{shard}/a")
                assert (await user.call("GetStatus", metadata=pin(1 - shard))).node_id == node
                session = user.open("Session", metadata=pin(1 - shard))
                await session.write(worker_pb2.SessionRequest(hello=greeting(f"{node}-{shard}")))
                welcome = (await session.read()).welcome
                assert welcome.node_id == await cluster.shards[1 - shard].leader()
                session.cancel()
        assert (await cluster.state(1)).jobs_by_namespace["red"] == 6


async def test_an_unpinned_session_reaches_home_without_hints_of_another_shard(cluster):
    await cluster.place("blue", 0)
    user = port(cluster, 1)
    await user.create("blue/a")
    run = await user.trigger("blue/a")
    session = await user.work("blue")
    assert (await session.lease()).run == run
    assert "tocsin-leader-id" not in dict(iter(await session.stream.initial_metadata()))
    session.stream.cancel()


async def test_a_known_namespace_is_served_without_home(cluster):
    other = await cluster.state(1)
    await until(lambda: "red" in other.sharding.directory)
    await cluster.stop_shard(0)
    for shard in (1, 2):
        await port(cluster, shard).trigger("red/a")
    unknown = await port(cluster, 1).error("CreateJob", job={"name": "new/a", "handler": "h"})
    assert (unknown.reason, unknown.detail["shard"]) == ("SHARD_UNAVAILABLE", "0")


async def test_a_stale_hint_is_corrected(cluster):
    await cluster.place("blue", 1)
    await port(cluster, 1).create("blue/a")
    state = await cluster.state(2)
    await until(lambda: "blue" in state.sharding.directory)
    state.sharding.directory["blue"] = Placement("blue", 2, 1)  # itself, which knows nothing
    assert (await port(cluster, 2).call("GetJob", name="blue/a")).job.name == "blue/a"


async def test_a_call_waits_for_a_sealed_namespace_until_its_deadline(cluster):
    state = await cluster.state(2)
    set_phase(state, "red", Phase.SEALED, 1)
    waiting = asyncio.create_task(port(cluster, 0).trigger("red/a"))
    request = job_pb2.GetJobRequest(name="red/a", stale_ok=True)
    late = await refusal(cluster.stubs(2).jobs.GetJob(request, timeout=1))
    assert (late.code, late.reason) == (grpc.StatusCode.UNAVAILABLE, "NAMESPACE_MOVING")
    # Released clients retry only the reasons that they know.
    async with grpc.aio.insecure_channel(cluster.stubs(2).address) as plain:
        get = plain.unary_unary("/tocsin.v1.JobService/GetJob")
        late = await refusal(get(request.SerializeToString(), timeout=1))
    assert (late.reason, late.detail["cause"]) == ("LEADER_NOT_READY", "NAMESPACE_MOVING")
    assert not waiting.done()
    set_phase(state, "red", Phase.ACTIVE)
    assert (await waiting).startswith("red/a/")


async def test_a_sliced_read_that_overlaps_a_release_is_not_answered(cluster, monkeypatch):
    state, look = await cluster.state(2), _pages.Slice.pause_if_expired
    await port(cluster, 2).trigger("red/a")

    async def release(self):
        set_phase(state, "red", Phase.RELEASED, 1)
        await look(self)

    monkeypatch.setattr(_pages.Slice, "pause_if_expired", release)
    wrong = await port(cluster, 2).error("ListRuns", parent="red", stale_ok=True, metadata=pin(2))
    assert (wrong.reason, wrong.detail["shard"]) == ("WRONG_SHARD", "1")


async def test_an_interrupted_placement_is_completed_by_the_next_call(cluster):
    for shard in cluster.shards:
        await cluster.execute(0, PlaceNamespace(f"half{shard}", 1))
        assert not (await port(cluster, shard).call("ListJobs", parent=f"half{shard}")).jobs
        assert (await cluster.state(1)).sharding.owns(f"half{shard}")


async def test_a_watch_of_a_new_namespace_follows_its_placement(cluster):
    await cluster.place("busy", 0)
    for number in range(30):  # home's revisions get ahead of the other shards'
        await port(cluster, 0).create(f"busy/j{number}")
    watch = port(cluster, 0).open("WatchRuns", parent="new")
    assert (await watch.read()).caught_up
    await port(cluster, 0).create("new/a")
    assert (await cluster.state()).sharding.directory["new"].shard != 0
    run = await port(cluster, 0).trigger("new/a")
    while not (frame := await watch.read()).runs:
        pass
    assert [each.name for each in frame.runs] == [run]
    watch.cancel()


async def test_a_trigger_stream_serves_all_shards_and_fails_only_those_of_a_lost_one(
    cluster, monkeypatch
):
    monkeypatch.setattr("tocsin_node.shards.routing.triggers.ANSWER_WITHIN_S", DEADLINE_S)
    await cluster.place("blue", 1)
    await port(cluster, 0).create("blue/a")
    stream = port(cluster, 0).open("StreamTriggers")

    async def codes(*names, request_id=None):
        triggers = [{"name": name, "request_id": request_id or rid()} for name in names]
        await stream.write(job_pb2.StreamTriggersRequest(seq=7, triggers=triggers))
        response = await stream.read()
        assert response.seq == 7
        return [each.run.name.rpartition("/")[0] or each.status.code for each in response.results]

    not_found, invalid, unavailable = 5, 3, 14
    found = await codes("red/a", "blue/a", "none/a", "red/b", "", "red/a")
    assert found == ["red/a", "blue/a", not_found, not_found, invalid, "red/a"]
    assert await codes("red/a", request_id="not valid") == [invalid]
    await cluster.stop_shard(1)
    assert await codes("blue/a", "red/a") == [unavailable, "red/a"]
    stream.cancel()


async def test_fences_and_namespace_limits_are_found_at_the_owner(cluster):
    user = port(cluster, 1)
    queue = {"kind": "QUEUE_KIND_NAMESPACE", "name": "red"}
    await user.call("UpdateQueue", queue={**queue, "max_concurrent_runs": 3})
    assert (await user.call("GetQueue", **queue)).queue.max_concurrent_runs == 3
    assert not (await cluster.state()).gates
    call = user.open("GetFence", resource="red/table")
    await call
    assert dict(iter(await call.trailing_metadata()))["tocsin-owner"] == "2"


async def test_a_cluster_without_shards_sends_no_new_metadata(tmp_path):
    async with sharded(tmp_path, 1) as cluster:
        stubs: Stubs = cluster.stubs()
        await User(stubs.channel).create("red/a")
        call = stubs.jobs.GetJob(job_pb2.GetJobRequest(name="red/a"), metadata=pin(0))
        await call
        assert {"tocsin-shard", "tocsin-owner"}.isdisjoint(
            dict(iter(await call.trailing_metadata()))
        )
        assert not (await cluster.state()).sharding.directory
        found = await User(stubs.channel).call("GetDirectory", namespaces=["red", "none"])
        assert ([shard.id for shard in found.shards], dict(found.owners)) == ([0], {"red": 0})
        watch = User(stubs.channel).open("WatchRuns")
        await watch.read()
        await cluster.add_shard()  # the watch would now miss runs
        assert (await refusal(watch.read())).reason == "LEADER_NOT_READY"
