"""A fence stays usable, and never falls, when namespaces move or its prefix changes hands."""

import pytest

from tests.shards.test_ties import advance, grant, tied
from tests.support.shard_machines import Machines
from tests.support.shards import sharded
from tocsin import FailedPrecondition, Job
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin_node.core import command as c
from tocsin_node.core.model import AttemptOutcome
from tocsin_node.core.result import Applied
from tocsin_node.core.snapshot import restore, snapshot


async def use(cluster, client, namespace, resource):
    """Advances a fence from a run that then ends. Returns the token."""
    await client.apply_job(Job(name=f"{namespace}/job", handler="h", queue="q"))
    run = (await client.trigger(f"{namespace}/job")).name
    shard = (await client.locate_namespaces([namespace]))[namespace]
    token = (await cluster.execute(shard, c.Grant(run, "w", "w"))).value.last_token
    await cluster.execute(shard, c.AdvanceFence(run, token, resource, 3_600_000))
    await cluster.execute(shard, c.Complete(run, token, AttemptOutcome.SUCCEEDED))
    return token


async def move(client, namespace, to, **options):
    return await client.wait_for_move(await client.move_namespaces([namespace], to=to, **options))


async def test_a_balance_leaves_the_users_of_home_s_fences_and_a_move_names_the_fence(tmp_path):
    users = {"billing": "s3/reports", "sales": "s3/reports", "ads": "db", "web": "S3:/logs"}
    async with sharded(tmp_path, 1) as cluster, cluster.client() as client:
        for namespace, resource in {**users, "free": "free/db"}.items():
            await use(cluster, client, namespace, resource)
        await cluster.add_shard()
        assert [list(each.namespaces) for each in await client.plan_balance()] == [["free"]]

        for namespace in "ads", "web":
            with pytest.raises(FailedPrecondition, match=f"fence {users[namespace]},"):
                await move(client, namespace, 1)
        assert list((await move(client, "ads", 1, force=True)).namespaces) == ["ads"]

        moved = await move(client, "billing", 1)
        assert list(moved.namespaces) == ["billing", "s3", "sales"]
        assert "s3/reports" in moved.ties["sales"]
        for namespace in "billing", "sales":
            token = await use(cluster, client, namespace, "s3/reports")
            assert (await client.get_fence("s3/reports")).highest_token == token


def test_every_user_of_a_fence_is_tied_until_its_own_advance_expires():
    home, _ = Machines(2)
    for namespace in "a", "b", "b":
        assert isinstance(advance(home, f"{namespace}/job", "s3/reports"), Applied)
        home.now_ms += 20_000
    home.state = restore(snapshot(home.state))
    assert tied(home, "a") == ["a", "b", "s3"]
    assert isinstance(advance(home, "c/job", "s3/reports"), Applied)
    assert tied(home, "c") == ["b", "c", "s3"]


async def hand_to(client, holder):
    names = "old", "near", "far", "unplaced"
    policies = [NamespacePolicy(n, ["q"], fence_prefixes=["s3/"] * (n == holder)) for n in names]
    await client.apply_access(AccessPolicy(namespaces=policies))


async def test_a_prefix_is_granted_only_in_the_shard_of_its_fences(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as client:
        for namespace, shard in ("old", 1), ("near", 1), ("far", 0):
            await cluster.place(namespace, shard)
        await hand_to(client, "old")
        token = await use(cluster, client, "old", "s3/reports")
        for holder in "far", None, "far", "near", "unplaced":
            if holder == "far":
                with pytest.raises(FailedPrecondition, match=r"s3/reports.*move far --to 1"):
                    await hand_to(client, holder)
            else:
                await hand_to(client, holder)
            assert (await client.get_fence("s3/reports")).highest_token == token
        assert await use(cluster, client, "unplaced", "s3/reports") > token


def test_a_fence_ties_its_last_user_to_the_namespace_that_got_its_prefix():
    home, _ = shards = Machines(2)
    assert isinstance(grant(shards, old=["s3/"], new=[]), Applied)
    assert isinstance(advance(home, "old/job", "s3/reports"), Applied)
    assert isinstance(grant(shards, merge=False, old=[], new=["s3/"]), Applied)
    assert shards.place("new", 1).shard == 0
    assert tied(home, "new") == ["new", "old"]
    home.now_ms += 60_000
    home.apply()
    assert tied(home, "new") == ["new"]
