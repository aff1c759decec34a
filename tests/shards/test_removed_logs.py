"""The access log keeps the events of a shard that is removed."""

import pytest

from tests.support.shard_machines import Machines
from tests.support.shards import sharded
from tests.support.spanning import fill, move, user
from tocsin_node.core import command as c
from tocsin_node.core.access import AccessEvent
from tocsin_node.core.snapshot import restore, snapshot


async def events(caller, **request):
    found = []
    while True:
        after = found[-1].sequence if found else 0
        page = await caller.call("ListAccessEvents", after_sequence=after, page_size=3, **request)
        if not page.events:
            return found
        found += page.events


async def use_and_empty(cluster):
    caller = user(cluster)
    await caller.call("ApplyAccess", namespaces=[{"name": n, "queues": ["default"]} for n in "ab"])
    await cluster.place("a", 1)
    await cluster.place("b", 0)
    await fill(caller, "ab", jobs=2)
    await caller.call("DeleteJob", name="a/j0", cancel_active_runs=True)
    await move(cluster, "a", 0)
    return caller


async def test_the_events_of_a_removed_shard_keep_their_numbers(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster:
        caller = await use_and_empty(cluster)
        before = await events(caller)
        assert ("DeleteJob", "a/j0") in [(each.action, each.target) for each in before]
        await caller.call("RemoveShard", id=1)
        *kept, removal = after = await events(caller)
        assert (kept, removal.action) == (before, "RemoveShard")
        assert await events(caller, newest_first=True) == after[::-1]
        assert not any(each.follows_gap for each in after)


async def test_the_log_shows_a_gap_if_the_removed_shard_was_down(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster:
        caller = await use_and_empty(cluster)
        await cluster.stop_shard(1)
        for _ in range(2):
            await caller.call("RemoveShard", id=1, timeout=4)
        gaps = [(each.action, each.target) for each in await events(caller) if each.follows_gap]
        assert gaps == [("RemoveShard/events-lost", "shard 1")]


@pytest.mark.quick
def test_kept_events_are_bounded_and_survive_a_snapshot(monkeypatch):
    monkeypatch.setattr("tocsin_node.core.rules.sharding.removed_logs.KEPT_MAX", 5)
    home, *_ = Machines(3)
    for shard, count in (1, 2), (2, 3), (2, 6), (2, 6):
        logged = (AccessEvent(n + 1, n, n, "p", "", "A", "a/j", False) for n in range(count))
        home.done(c.KeepEvents(shard, tuple(logged)))
        home.state = restore(snapshot(home.state))
    kept = home.state.access.removed_logs
    sequences = {shard: [each.sequence for each in log.events()] for shard, log in kept.items()}
    assert sequences == {1: [1, 2], 2: [4, 5, 6]}
