"""A retry goes to another worker, and a worker that fails what others complete is named."""

import contextlib
import json
from collections import Counter, defaultdict
from unittest.mock import patch

import pytest

from tocsin import Context, Worker
from tocsin.cli.doctor._checks import failing_workers
from tocsin.cli.worker import _state
from tocsin.testing import Cluster
from tocsin.types import EventKind, Job, Notify
from tocsin.workers._messages import Style, message_of
from tocsin.workers.notify import body_of
from tocsin_node.leader.dispatch.failures import STREAK_MIN, Failures


class Shop:
    """Workers of one job. `fails` decides each call, given its worker, order and attempt."""

    def __init__(self, cluster, fails, seconds, job):
        self.job = {"overlap": "allow", **(job or {})}
        self.cluster, self.fails, self.seconds = cluster, fails, seconds
        self.calls = defaultdict(list)  # the workers of each order
        self.sent = []
        self.pinged = []

    def worker(self, name, **options):
        worker = Worker(app="shop", worker_id=name, **options)

        @worker.job(**self.job)
        async def receipt(ctx: Context, order: int):
            self.calls[order].append(name)
            if self.fails(name, order, ctx.attempt):
                raise ConnectionError("cannot reach the database")
            await self.cluster.sleep(self.seconds)
            self.sent.append(order)

        self.receipt = receipt
        return worker

    async def serve(self, name, **options):
        """Starts a worker. A name such as `web/1` puts it on the machine `web`."""
        with patch("socket.gethostname", return_value=name.partition("/")[0]):
            worker = self.worker(name.replace("/", "-"), **options)

            async def export(ctx: Context):
                await self.cluster.sleep(self.export_s)

            async def ping(ctx: Context):
                self.pinged.append(ctx.job)

            worker.add_handler("export", export)
            worker.add_handler("ping", ping)
            await self.cluster.serve(worker)
        return worker

    async def occupy(self, slot_count, seconds=3_600):
        """Fills slots with long runs of another job."""
        self.export_s = seconds
        await self.cluster.client.apply_job("export", handler="export", overlap="allow")
        await self.cluster.client.trigger_many(["export"] * slot_count)
        await self.cluster.advance("1s")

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
async def shop_of(names, fails, *, seconds=4, nodes=1, job=None, **options):
    async with Cluster.embedded(nodes=nodes, patience=60) as cluster:
        shop = Shop(cluster, fails, seconds, job)
        for name in names:
            worker = await shop.serve(name, **options)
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
async def test_retries_wait_for_a_healthy_worker_through_a_long_backlog():
    names = ["healthy", "broken1", "broken2"]
    async with shop_of(names, if_broken, seconds=60, slots=1) as shop:
        await shop.trigger(range(20))
        await shop.cluster.advance("21m")
        assert sorted(shop.sent) == list(range(20))
        assert await shop.failing() == ["broken1", "broken2"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run_count", "every", "busy_s"), [(1, None, 1_000), (4, "40s", 240), (30, None, 90)]
)
async def test_a_broken_worker_costs_no_run_while_two_healthy_ones_are_busy(
    run_count, every, busy_s
):
    async with shop_of(["a", "b"], if_broken, slots=1) as shop:
        await shop.occupy(2, busy_s)
        await shop.serve("broken")
        await shop.trigger(range(run_count), every)
        await shop.cluster.advance("1m")
        reasons = [run.state_reason for run in await shop.cluster.runs("receipt")]
        assert sum("the free ones keep failing" in reason for reason in reasons) == run_count
        await shop.cluster.advance(f"{busy_s + 30}s")
        assert sorted(shop.sent) == list(range(run_count))


@pytest.mark.slow
async def test_last_attempts_go_on_waiting_under_a_new_leader():
    async with shop_of(["a", "b"], if_broken, nodes=3, slots=1) as shop:
        await shop.occupy(2)
        await shop.serve("broken")
        await shop.trigger(range(3))
        await shop.cluster.advance("1m")
        await shop.cluster.kill_leader()
        await shop.cluster.advance("2m")
        assert list(shop.calls.values()) == [["broken", "broken"]] * 3


@pytest.mark.slow
async def test_last_attempts_find_the_only_healthy_worker_of_a_large_fleet():
    async with shop_of(["healthy"], if_broken, slots=1) as shop:
        await shop.occupy(1)
        for number in range(20):
            await shop.serve(f"broken/{number}", slots=1)
        await shop.trigger(range(40))
        await shop.cluster.advance("1m")
        assert Counter(map(len, shop.calls.values())) == {2: 40}


async def test_a_retry_that_waits_delays_no_other_run():
    async with shop_of(["busy"], lambda name, order, attempt: order < 5, slots=1) as shop:
        client = shop.cluster.client
        await shop.occupy(1)
        await shop.serve("free")
        await shop.trigger(range(5))
        await shop.cluster.advance("1m")
        assert list(shop.calls.values()) == [["free", "free"]] * 5

        for job in "default/ping", "bank/ping":
            await client.apply_job(job, handler="ping")
            await client.trigger(job)
        await shop.trigger([5], every="1s")
        assert sorted(shop.pinged) == ["bank/ping", "default/ping"]
        assert shop.calls[5] == ["free"]

        await shop.cluster.advance("6s")  # That run succeeds, which clears the worker.
        assert [shop.calls[order] for order in range(5)] == [["free"] * 3] * 5


@pytest.mark.parametrize("job", [{}, {"max_concurrent": 1}], ids=["unlimited", "limited"])
async def test_a_last_attempt_that_waits_delays_no_earlier_attempt(job):
    async with shop_of(["busy"], if_broken, slots=1, job=job) as shop:
        await shop.occupy(1)
        await shop.serve("broken")
        await shop.trigger([0], every="1m")
        await shop.trigger([1, 2], every="15s")
        assert list(shop.calls.values()) == [["broken", "broken"]] * 3


@pytest.mark.slow
async def test_a_retry_that_holds_its_jobs_turn_does_not_wait_for_ever():
    async with shop_of(["busy"], if_broken, slots=1, job={"overlap": "queue_all"}) as shop:
        await shop.occupy(1)
        await shop.serve("broken")
        await shop.trigger([0, 1], every="1m")
        shop.fails = lambda *call: False
        await shop.cluster.advance("12m")
        assert shop.sent == []
        await shop.cluster.advance("2m")
        assert shop.sent == [0, 1]


@pytest.mark.slow
async def test_no_retry_goes_to_a_failing_worker():
    async with shop_of(["healthy", "broken"], if_broken, slots=2) as shop:
        await shop.trigger(range(20), every="3s")
        await shop.cluster.advance("30s")
        assert await shop.failing() == ["broken"]
        await shop.occupy(2)  # They go to the healthy worker, because the other is avoided.
        await shop.trigger([20], every="2m")
        assert shop.calls[20] == ["broken"]


@pytest.mark.parametrize("process_count", [2, pytest.param(12, marks=pytest.mark.slow)])
async def test_a_retry_prefers_another_machine(process_count):
    names = [f"{host}/{number}" for host in ("broken", "good") for number in range(process_count)]
    async with shop_of(names, if_broken) as shop:
        await shop.trigger(range(4), every="20s")
        assert shop.calls[0][0].startswith("broken")
        assert all(calls[-1].startswith("good") for calls in shop.calls.values())
        assert max(map(len, shop.calls.values())) == 2


async def test_a_retry_prefers_another_process_if_there_is_one_machine():
    async with shop_of(["web/1", "web/2"], lambda name, order, attempt: attempt == 1) as shop:
        await shop.trigger([0], every="20s")
        assert sorted(shop.calls[0]) == ["web-1", "web-2"]


async def test_runs_with_one_attempt_come_to_avoid_a_broken_worker():
    async with shop_of(["healthy", "broken"], if_broken, job={"max_attempts": 1}) as shop:
        await shop.trigger(range(30), every="1s")
        assert sum(calls == ["broken"] for calls in shop.calls.values()) == STREAK_MIN


@pytest.mark.slow
async def test_a_start_during_an_outage_costs_the_same_in_a_larger_fleet():
    async def comparisons_per_start(worker_count):
        names = [f"w{number}" for number in range(worker_count)]
        async with shop_of(names, lambda *call: True, job={"max_attempts": 1}) as shop:
            await shop.trigger(range(8 * worker_count))
            await shop.cluster.advance("1s")
            with patch.object(
                Failures, "suspicion", autospec=True, side_effect=Failures.suspicion
            ) as suspicion:
                await shop.trigger(range(-40, 0))
                await shop.cluster.advance("1s")
            assert all(shop.calls[order] for order in range(-40, 0))
            return suspicion.call_count / 40

    assert 0 < await comparisons_per_start(40) <= 1.2 * await comparisons_per_start(10)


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
