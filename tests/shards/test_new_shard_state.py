"""What the cluster knew before a shard was added also holds on that shard."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from tests.service.test_tzdata import EAST, WEST, daily, pair, restart
from tests.support.api import create, until
from tests.support.shard_machines import Machines, new_machine
from tests.support.shards import sharded
from tests.support.spanning import move, user
from tocsin import Job
from tocsin_node.core import command as c
from tocsin_node.core.model import ZoneRules
from tocsin_node.core.result import Reason
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.leader import hosts

HOUR_MS = 3_600_000


@pytest.fixture
def install(monkeypatch):
    """Sets the tzdata of the nodes that start next."""
    return lambda zones: monkeypatch.setattr("tocsin_node.fitness.installed_zones", lambda: zones)


async def next_times(cluster):
    jobs = (await user(cluster).call("ListJobs")).jobs
    return {job.name: job.next_fire_time.ToMilliseconds() for job in jobs}


async def update_tzdata(cluster):
    """Returns the jobs that the plan named."""
    async with cluster.client() as client:
        plan = [each.job async for page in client.plan_tzdata() for each in page.moves]
        assert not (await client.apply_tzdata()).repeated
        states = [await cluster.state(shard) for shard in cluster.shards]
        await until(lambda: not any(state.wide_active for state in states))
        assert (await client.apply_tzdata()).repeated
    return sorted(plan)


async def test_a_new_shard_plans_with_the_cluster_s_zone_rules_until_the_update(tmp_path, install):
    old, new = pair("new-shard")
    install(old)
    schedule = daily(datetime.now(UTC), WEST, 2, hours=5)
    async with sharded(tmp_path, 1) as cluster:
        await create(cluster.stubs(), "a/job", **schedule)
        (before,) = (await next_times(cluster)).values()
        install(new)
        await restart(cluster.shards[0], "n1", new)
        await cluster.add_shard()
        await cluster.place("b", 1)
        await create(cluster.stubs(), "b/job", **schedule)
        await move(cluster, "a", 1)
        assert await next_times(cluster) == {"a/job": before, "b/job": before}
        assert await update_tzdata(cluster) == ["a/job", "b/job"]
        assert set((await next_times(cluster)).values()) == {before + HOUR_MS}


async def test_the_first_shard_to_use_a_zone_fixes_its_rules_for_all(tmp_path, install):
    old, new = pair("first-use")
    install(old)
    schedule = daily(datetime.now(UTC), EAST, 5, hours=5)
    async with sharded(tmp_path) as cluster:
        await cluster.place("a", 0)
        await cluster.place("b", 1)
        await create(cluster.stubs(), "b/job", **schedule)
        for group in cluster.shards.values():
            await restart(group, "n1", new)
        await create(cluster.stubs(), "a/job", **schedule)
        times = await next_times(cluster)
        assert times["a/job"] == times["b/job"]


@pytest.mark.parametrize("is_applied", [False, True])
async def test_an_update_corrects_a_job_that_arrived_with_older_rules(
    tmp_path, install, is_applied
):
    """Shards of 0.3.0 chose their own rules, and its updates could leave such a job behind."""
    old, new = pair(f"arrived-{is_applied}")
    install(old)
    async with sharded(tmp_path) as cluster:
        await cluster.execute(1, c.SetZones((ZoneRules(WEST, new.release, new.rules(WEST)),)))
        await cluster.place("a", 0)
        await create(cluster.stubs(), "a/job", **daily(datetime.now(UTC), WEST, 2, hours=5))
        before = (await next_times(cluster))["a/job"]
        await move(cluster, "a", 1)
        for shard, group in cluster.shards.items():
            await restart(group, "n1", new)
            if is_applied:
                await cluster.execute(shard, c.BeginTzdata(old.release, new.release, (), 0))
        assert await update_tzdata(cluster) == ["a/job"]
        assert await next_times(cluster) == {"a/job": before + HOUR_MS}


async def test_a_run_on_a_new_shard_has_a_child_for_a_host_that_is_down(tmp_path, monkeypatch):
    monkeypatch.setattr(hosts, "GRACE_MS", 50)
    async with sharded(tmp_path, 1) as cluster, cluster.client() as client:
        await cluster.execute(0, c.JoinHost("web2", ("web",), "", ()))
        await cluster.add_shard()
        await cluster.place("new", 1)
        state = await cluster.state(1)
        assert list(state.roster.hosts) == [("web", "web2")]
        await until(lambda: state.roster.hosts["web", "web2"].absent_since_ms)
        await client.create_job(Job(name="new/patch", handler="h", queue="web", each_host=True))
        run = await client.trigger("new/patch")
        await until(lambda: state.families.children.get(run.name))
        assert list(state.families.children[run.name]) == [f"{run.name}@web2"]


def roster(machine):
    return {key: replace(host, revision=0) for key, host in machine.state.roster.hosts.items()}


def test_a_shard_follows_home_for_hosts_that_it_has_not_seen():
    home = new_machine()
    home.done(c.JoinHost("down", ("web",), "ann", (("rack", "1"),)))
    home.now_ms += 1_000
    home.done(c.HostsAbsent((("web", "down"),), home.state.index, False))
    _, shard = shards = Machines(2, home)
    assert roster(shard) == roster(home)
    assert shard.refused(c.JoinHost("down", ("web",), "bob", ())) is Reason.HOST_TAKEN
    shard.state = restore(snapshot(shard.state))

    home.done(c.JoinHost("down", ("web",), "ann", (("rack", "2"),)))
    home.done(c.JoinHost("later", ("web",), "", ()))
    shards.copy()
    assert roster(shard) == roster(home)

    home.done(c.RemoveHost(home.request(), "down", ""))
    shards.copy()
    assert list(roster(shard)) == [("web", "later")]


def test_a_shard_keeps_what_it_has_seen_of_a_host_itself():
    home, shard = shards = Machines(2)
    home.done(c.JoinHost("both", ("web",), "", ()))
    joined_ms = home.now_ms
    home.now_ms = shard.now_ms = joined_ms + 1_000
    home.done(c.HostsAbsent((("web", "both"),), home.state.index, False))
    for name in "both", "own":
        shard.done(c.JoinHost(name, ("web",), "", ()))
    shards.copy()
    assert {
        name: (host.join_time_ms, host.absent_since_ms) for (_, name), host in roster(shard).items()
    } == {"both": (joined_ms, 0), "own": (joined_ms + 1_000, 0)}
