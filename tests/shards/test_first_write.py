"""A new namespace is placed by its first write."""

import asyncio
from collections import Counter
from functools import partial

import pytest

from tests.support.access import User
from tests.support.api import DEADLINE_S, until
from tests.support.shards import sharded
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin_node.core.command import RecordOldWorkers
from tocsin_node.core.rules.sharding import placement
from tocsin_node.shards.routing import placing


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(placing, "LOAD_TIMEOUT_S", DEADLINE_S)  # for a busy machine
    async with sharded(tmp_path, 3) as found:
        found.user = User(found.stubs(1).channel)
        yield found


async def directory(cluster):
    return {name: row.shard for name, row in (await cluster.state()).sharding.directory.items()}


def job(name, **fields):
    return {"name": name, "handler": "h", **fields}


async def test_new_namespaces_are_spread_over_the_shards_that_answer(cluster):
    await asyncio.gather(*(cluster.user.create(f"team{n // 2}/j{n}") for n in range(12)))
    assert set((await directory(cluster)).values()) == {0, 1, 2}
    for namespace, shard in (await directory(cluster)).items():
        assert (await cluster.state(shard)).jobs_by_namespace[namespace] == 2


async def test_concurrent_first_writes_to_a_namespace_count_for_its_shard_alone(cluster):
    place = partial((await cluster.leader()).shards.peers.call, 0, placing.PLACE)
    # Each namespace is asked for three times before the first answer, once for each shard.
    await asyncio.gather(*(place([placing.Wish(f"team{n // 3}")]) for n in range(18)))
    assert Counter((await directory(cluster)).values()) == {0: 2, 1: 2, 2: 2}


async def test_a_shard_that_is_down_gets_no_namespace(cluster):
    await cluster.stop_shard(2)
    for number in range(4):
        await cluster.user.create(f"team{number}/a")
    assert set((await directory(cluster)).values()) == {0, 1}


async def test_only_a_write_that_creates_something_places(cluster):
    user = cluster.user
    await user.call("ListJobs", parent="a")
    await user.call("CreateJob", job=job("b/j"), validate_only=True)
    await user.call("GetQueue", kind="QUEUE_KIND_NAMESPACE", name="c")
    assert (await user.error("GetJob", name="d/j")).reason == "JOB_NOT_FOUND"
    assert (await user.error("TriggerJob", name="e/j")).reason == "JOB_NOT_FOUND"
    assert (await user.error("UpdateJob", job=job("f/j"))).reason == "JOB_NOT_FOUND"
    assert (await user.error("CreateJob", job={"name": "g/j"})).reason == "FIELD_INVALID"
    assert (await user.error("CreateJob", job=job("h/j"), request_id="")).reason == "FIELD_INVALID"
    bad = {"name": "i/c", "time_zone": "Nowhere", "dates": [{"first": "2030-01-01"}]}
    assert (await user.error("CreateCalendar", calendar=bad)).fields == ["calendar.time_zone"]
    assert await directory(cluster) == {}
    await user.call("CreateCalendar", calendar={**bad, "time_zone": "UTC"})
    await user.call("UpdateJob", job=job("j"), allow_missing=True)
    await user.call("PauseQueue", kind="QUEUE_KIND_NAMESPACE", name="k")
    assert (await directory(cluster)).keys() == {"i", "default", "k"}


async def test_a_namespace_is_placed_with_its_ties(cluster):
    await cluster.place("base", 2)
    await cluster.user.create("base/a")
    follower = job("next/a", after=[{"job": "base/a"}])
    await cluster.user.call("CreateJob", job=follower, validate_only=True)
    assert "next" not in await directory(cluster)
    await cluster.user.call("CreateJob", job=follower)
    batch = [job("y/a"), job("x/a", after=[{"job": "y/a"}]), job("z/a", after=[{"job": "x/a"}])]
    applied = await cluster.user.call("ApplyJobs", jobs=batch)
    assert [each.status.message for each in applied.results] == ["", "", ""]
    placed = await directory(cluster)
    assert placed["next"] == 2
    assert placed["x"] == placed["y"] == placed["z"]


async def test_a_namespace_that_uses_a_queue_of_older_workers_is_placed_at_home(cluster):
    await cluster.execute(0, RecordOldWorkers(("legacy",)))
    for number in range(3):
        await cluster.user.create(f"team{number}/a", queue="legacy")
    assert set((await directory(cluster)).values()) == {0}


async def test_a_namespace_from_before_the_first_shard_stays_at_home(tmp_path):
    async with sharded(tmp_path, 1) as cluster:
        await User(cluster.stubs().channel).create("old/a")
        user = User(cluster.stubs(await cluster.add_shard()).channel)
        await user.create("old/b")
        assert len((await cluster.state()).jobs) == 2
        assert dict((await user.call("GetDirectory", namespaces=["old"])).owners) == {"old": 0}


async def test_the_number_of_placements_is_bounded(cluster, monkeypatch):
    monkeypatch.setattr(placement, "PLACEMENTS_MAX", 1)
    await cluster.user.create("one/a")
    assert (await cluster.user.error("CreateJob", job=job("two/a"))).reason == "QUOTA_EXCEEDED"
    await cluster.user.create("one/b")
    many = await cluster.user.error("GetDirectory", namespaces=["a"] * 1001)
    assert many.fields == ["namespaces"]


async def test_a_caller_without_the_role_places_and_learns_nothing(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        other = await cluster.state(1)
        policies = [NamespacePolicy(team, [team]) for team in ("red", "blue", "green")]
        await admin.apply_access(AccessPolicy(namespaces=policies))
        issued = await admin.create_token("red", ["editor:red"])
        await until(lambda: issued.token.id in other.access.tokens)
        await cluster.place("blue", 1)
        for shard in (0, 1):
            red = User(cluster.shards[shard].connect("n1", issued.secret).channel)
            await red.create(f"red/j{shard}")
            for name in ("blue/a", "green/a"):
                denied = await red.error("CreateJob", job=job(name, queue=name[:-2]))
                assert denied.reason == "PERMISSION_DENIED"
            pinned = (("tocsin-shard", "0"),)
            denied = await red.error("GetJob", name="blue/a", metadata=pinned)
            assert denied.reason == "PERMISSION_DENIED"
            assert (
                "shard" not in (await red.error("ListUsage", parent="blue", metadata=pinned)).detail
            )
            found = await red.call("GetDirectory", namespaces=["red", "blue"])
            assert list(found.owners) == ["red"]
            await red.channel.close()
        assert (await directory(cluster)).keys() == {"red", "blue"}
