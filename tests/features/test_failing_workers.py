"""A retry goes to another worker, and a worker that fails what others complete is named."""

import contextlib
import json
from collections import defaultdict

import pytest

from tocsin import Context, Worker
from tocsin.cli.doctor._checks import failing_workers
from tocsin.cli.worker import _state
from tocsin.testing import Cluster
from tocsin.types import EventKind, Job, Notify
from tocsin.workers._messages import Style, message_of
from tocsin.workers.notify import body_of


class Shop:
    """Workers of one job. `fails` decides each call, given its worker, order and attempt."""

    def __init__(self, cluster, fails, seconds):
        self.cluster, self.fails, self.seconds = cluster, fails, seconds
        self.calls = defaultdict(list)  # the workers of each order
        self.sent = []

    def worker(self, name, **options):
        worker = Worker(app="shop", worker_id=name, **options)

        @worker.job(overlap="allow")
        async def receipt(ctx: Context, order: int):
            self.calls[order].append(name)
            if self.fails(name, order, ctx.attempt):
                raise ConnectionError("cannot reach the database")
            await self.cluster.sleep(self.seconds)
            self.sent.append(order)

        self.receipt = receipt
        return worker

    async def trigger(self, orders, every=None):
        if every is None:
            await self.cluster.client.trigger_many(map(self.receipt.prepare, orders))
        for order in orders if every else ():
            await self.cluster.client.trigger_many([self.receipt.prepare(order)])
            await self.cluster.advance(every)

    async def failing(self):
        workers = await self.cluster.client.list_workers()
        return [each.worker_id for each in workers if _state(each) == "failing"]


@contextlib.asynccontextmanager
async def shop_of(names, fails, *, seconds=4, nodes=1, **options):
    async with Cluster.embedded(nodes=nodes, patience=60) as cluster:
        shop = Shop(cluster, fails, seconds)
        for name in names:
            await cluster.serve(worker := shop.worker(name, **options))
        await worker.sync_async()
        yield shop


def if_broken(name, order, attempt):
    return name.startswith("broken")


async def test_a_broken_worker_costs_no_run_and_is_named_until_it_recovers():
    async with shop_of(["healthy", "broken"], if_broken) as shop:
        await shop.trigger(range(20), every="1s")
        await shop.cluster.advance("30s")
        assert sorted(shop.sent) == list(range(20))
        assert sum(calls.count("broken") for calls in shop.calls.values()) == 5
        assert await shop.failing() == ["broken"]
        (finding,) = failing_workers(await shop.cluster.client.list_workers())
        assert finding.subject == "broken"

        shop.fails = lambda *call: False
        await shop.cluster.advance("1m")
        await shop.trigger([20, 21])
        await shop.cluster.advance("5s")
        assert sorted(shop.calls[20] + shop.calls[21]) == ["broken", "healthy"]
        assert await shop.failing() == []


@pytest.mark.slow
async def test_retries_wait_for_a_healthy_worker_through_a_backlog_that_outlasts_their_patience():
    names = ["healthy", "broken1", "broken2"]
    async with shop_of(names, if_broken, seconds=60, slots=1) as shop:
        await shop.trigger(range(20))
        await shop.cluster.advance("21m")
        assert sorted(shop.sent) == list(range(20))
        assert await shop.failing() == ["broken1", "broken2"]


@pytest.mark.slow
async def test_a_retry_does_not_wait_for_ever_nor_hold_up_a_handler_that_others_lack():
    async with shop_of(["healthy"], if_broken, seconds=3_000, slots=1) as shop:
        await shop.trigger([0], every="1s")
        broken, printed = shop.worker("broken"), []

        @broken.job
        async def label():
            printed.append(True)

        await shop.cluster.serve(broken)
        await broken.sync_async()
        await shop.trigger(range(1, 7))
        await shop.cluster.advance("14m")
        await shop.cluster.client.trigger("label")
        await shop.cluster.advance("1s")
        assert (shop.calls[1], printed) == (["broken"], [True])
        reasons = [run.state_reason for run in await shop.cluster.runs("receipt")]
        assert sum("the free ones keep failing" in reason for reason in reasons) == 6
        await shop.cluster.advance("90s")
        assert shop.calls[1] == ["broken", "broken"]


@pytest.mark.parametrize("names", [["a"], ["a", "b"]])
async def test_when_all_fail_alike_nothing_waits_and_nobody_is_named(names):
    async with shop_of(names, lambda *call: True) as shop:
        await shop.trigger(range(20))
        await shop.cluster.advance("45s")
        assert [len(calls) for calls in shop.calls.values()] == [3] * 20
        assert await shop.failing() == []


@pytest.mark.parametrize(
    "fails",
    [lambda name, order, attempt: order % 10 != 0, lambda name, order, attempt: attempt == 1],
    ids=["bad inputs", "only retries succeed"],
)
async def test_a_bad_input_or_job_marks_no_worker(fails):
    async with shop_of(["a", "b"], fails) as shop:
        for order in range(20):
            await shop.trigger([order], every="12s")
            assert await shop.failing() == []


async def test_an_outage_of_all_workers_marks_none():
    async with shop_of(["a", "b"], lambda *call: True, slots=32) as shop:
        await shop.trigger(range(20), every="0.2s")
        shop.fails = lambda *call: False
        for order in range(20, 40):
            await shop.trigger([order], every="1s")
            assert await shop.failing() == []
        assert set(range(20)) <= set(shop.sent)


async def test_a_retry_avoids_its_worker_under_a_new_leader():
    async with shop_of(["healthy"], if_broken, seconds=100, nodes=3) as shop:
        await shop.trigger([0], every="1s")  # The healthy worker is now the more loaded one.
        await shop.cluster.serve(shop.worker("broken"))
        await shop.trigger([1], every="1s")
        await shop.cluster.kill_leader()
        await shop.cluster.advance("40s")
        assert shop.calls[1] == ["broken", "healthy"]


async def test_the_alert_of_a_failure_names_the_worker():
    sender, delivered = Worker(worker_id="sender"), []

    async def deliver(ctx: Context):
        delivered.append((json.loads(body_of(ctx)), message_of(ctx.event, "", Style(2_000))[1]))

    sender.add_handler("deliver", deliver)
    async with shop_of(["broken"], if_broken) as shop:
        await shop.cluster.serve(sender)
        notify = Notify(events=[EventKind.DEAD_LETTER])
        await shop.cluster.client.apply_job(Job(name="alerts", handler="deliver", notify=notify))
        await shop.trigger([0], every="1m")
    ((body, text),) = delivered
    assert body["worker_id"] == "broken"
    assert "Worker: broken" in text
