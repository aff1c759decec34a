"""Paced workers in a cluster with shards."""

from tests.scheduler_sim.pacing import paced
from tests.shards.test_worker_shards import Counting, connected, ports, sharded, trigger, until
from tests.support.access import Session, User, greeting
from tocsin_node.api.metadata import SHARD_KEY
from tocsin_node.leader.dispatch.paces import Paces


async def test_an_unused_shards_welcome_closes_the_standbys(tmp_path, monkeypatch):
    """The answer to the first heartbeat would come half a minute later."""
    monkeypatch.setattr(Paces, "is_fleet_large", lambda _: True)
    async with sharded(tmp_path, 2) as cluster:
        await trigger(cluster, 0)
        await cluster.leader(1)
        for shard in 0, 1:
            user = User(cluster.stubs(shard).channel)
            session = Session(user.open("Session", metadata=((SHARD_KEY, str(shard)),)))
            await session.send(hello=greeting("default", reads_pace=True, reads_standbys=True))
            pace = (await session.next("welcome")).pace
            session.stream.cancel()
            assert pace.HasField("interval")
            assert pace.HasField("standbys") == (shard == 1)
            assert not pace.standbys.voters


async def test_an_unused_shard_sets_the_slowest_pace_and_still_starts_runs(tmp_path):
    async with sharded(tmp_path, 3) as cluster:
        await trigger(cluster, 0)
        leaders = [(await cluster.leader(shard)).group.dispatcher for shard in range(3)]
        with paced(interval_s=1, return_s=1):
            async with Counting(ports(cluster), slots=1) as counting:
                await connected(cluster, 0, 1, 2)
                await until(lambda: all(next(iter(each.sessions)).resting for each in leaders[1:]))
                sessions = [next(iter(each.sessions)) for each in leaders]
                is_slowest = [each.stream._pace.interval_ms >= 27_000 for each in sessions]
                assert is_slowest == [False, True, True]
                for shard in 1, 2:
                    await trigger(cluster, shard)
                await until(lambda: sorted(counting.order) == ["s0", "s1", "s2"])
