"""A function changes while runs wait with input that only its earlier code can take."""

from contextlib import nullcontext

import pytest

from tocsin import Trigger, Worker
from tocsin.errors import SyncError
from tocsin.testing import Cluster

COUNT = 25  # more than a job's history keeps


def releases(calls):
    old, new = Worker(app="shop"), Worker(app="shop")

    @old.job("shop/mail", handler="mail", overlap="allow")
    async def by_number(order: int):
        calls.append(order)

    @new.job("shop/mail", handler="mail", overlap="allow")
    async def by_code(code: str):
        calls.append(code)

    return old, new


async def set_timers(client, count=COUNT):
    await client.trigger_many(
        Trigger("shop/mail", args={"order": number}, delay="10m") for number in range(count)
    )


async def test_the_sync_is_refused_and_the_old_code_does_the_work():
    calls = []
    old, new = releases(calls)
    async with Cluster.embedded() as cluster:
        await old.sync_async(cluster.client)
        await set_timers(cluster.client)
        with pytest.raises(SyncError, match=rf"cannot take {COUNT} waiting runs \(manual-"):
            await new.sync_async(cluster.client)
        await cluster.serve(old)
        await cluster.advance("11m")
    assert sorted(calls) == list(range(COUNT))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["force", "pause"])
async def test_runs_that_accepted_code_cannot_take_are_listed_and_repaired(way):
    calls = []
    old, new = releases(calls)
    async with Cluster.embedded(patience=120) as cluster:
        client = cluster.client
        await old.sync_async(client)
        await set_timers(client)
        if way == "pause":
            await client.pause_queue("shop", kind="NAMESPACE")
        report = await new.sync_async(client, force=way == "force")
        assert f"cannot take {COUNT} waiting runs" in str(report)
        await new.sync_async(client)  # The next deploy changes nothing, so it passes.
        if way == "pause":
            await client.resume_queue("shop", kind="NAMESPACE")
        await cluster.advance("1h")
        await cluster.serve(new)
        await client.trigger("shop/mail", args={"code": "x"})
        await cluster.advance("5m")
        assert (calls, len(await client.list_undone("shop/"))) == (["x"], COUNT)
        new.drain()
        await old.sync_async(client)
        await cluster.serve(old)
        await client.repair_undone("shop/")
        await cluster.advance("1m")
    assert sorted(calls[1:]) == list(range(COUNT))


@pytest.mark.parametrize("arguments", [{"order": 1}, {"neither": 1}])
async def test_a_retry_refuses_the_sync_unless_the_old_code_could_not_take_it_either(arguments):
    old, new = Worker(app="shop"), releases([])[1]

    @old.job("shop/mail", handler="mail", overlap="allow")
    async def failing(order: int):
        raise ConnectionError

    async with Cluster.embedded() as cluster:
        await old.sync_async(cluster.client)
        await cluster.serve(old)
        await cluster.client.trigger("shop/mail", args=arguments)
        await cluster.advance(1)
        with nullcontext() if "neither" in arguments else pytest.raises(SyncError, match="1 wait"):
            await new.sync_async(cluster.client)


@pytest.mark.parametrize("value", [7, 1.5, True, "7"])
async def test_a_parameter_of_any_type_lets_the_sync_add_an_argument(value):
    old, new, kind = Worker(app="shop"), Worker(app="shop"), type(value)

    @old.job("shop/hook", handler="hook", params=["customer"])
    async def before(customer: kind): ...

    @new.job("shop/hook", handler="hook", params=["customer"])
    async def after(customer: kind, version: int = 1): ...

    async with Cluster.embedded() as cluster:
        await old.sync_async(cluster.client)
        await cluster.client.trigger("shop/hook", params={"customer": value})
        assert not (await new.sync_async(cluster.client)).warnings
