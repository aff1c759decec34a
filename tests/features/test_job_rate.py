"""A job's `rate`. Each test is judged by the times of handler calls, or by delivered alerts."""

from collections import defaultdict
from datetime import timedelta

import pytest

from tests.features.test_blocked_events import BLOCKED, UNBLOCKED, Site
from tests.support.team import Team
from tocsin import Context, Job, Param, RetryPolicy, Snooze, Trigger, Worker
from tocsin.errors import InvalidArgument
from tocsin.testing import Cluster

PER_SHOP = {"params": [Param("shop")], "concurrency_key": "shop-{{param.shop}}"}


class Shops(Team):
    """`calls` has the milliseconds of each shop's calls, or of each job's if it has no shops."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.calls, self.does = defaultdict(list), lambda ctx: None

    async def serve(self, slots=50):
        async def work(ctx: Context, **arguments):
            name = ctx.params.get("shop") or ctx.job.removeprefix("default/")
            self.calls[name].append(round(self.cluster.now.timestamp() * 1_000))
            self.does(ctx)

        worker = Worker(slots=slots)
        worker.add_handler("work", work)
        await self.cluster.serve(worker)

    async def send(self, *shops, **options):
        triggers = [Trigger("push", params={"shop": each}, **options) for each in shops]
        return await self.client.trigger_many(triggers)


def assert_rate(times, runs, seconds, count):
    """All calls were made, no interval has too many, and they took little longer than needed."""
    assert len(times) == count
    assert min(b - a for a, b in zip(times, times[runs:], strict=False)) >= seconds * 1_000
    assert times[-1] - times[0] <= 1.1 * (count - 1) * seconds * 1_000 / runs


@pytest.fixture
async def shops():
    async with Cluster.embedded(nodes=3) as cluster:
        shops = Shops(cluster)
        await shops.serve()
        yield shops


@pytest.mark.parametrize(
    "options",
    [
        {"overlap_policy": "ALLOW"},
        {"overlap_policy": "QUEUE_ALL"},
        {"overlap_policy": "ALLOW", "concurrency_key": "db", "max_concurrent_per_key": 3},
    ],
)
async def test_a_job_starts_its_runs_at_its_rate(shops, options):
    await shops.create("mail", rate="5/1s", **options)
    for _ in range(12):  # Single triggers could be granted in the entry that creates them.
        await shops.client.trigger("mail")
    await shops.cluster.advance(5)
    assert_rate(shops.calls["mail"], 5, 1, 12)


@pytest.mark.parametrize("options", [{}, {"max_concurrent_per_key": 4}])
async def test_each_key_has_its_own_rate_and_delays_no_other(shops, options):
    await shops.create("push", rate="2/10s", **PER_SHOP, **options)
    await shops.send(*"aaaaabbb")
    await shops.cluster.advance(1)
    await shops.send("c")
    await shops.cluster.advance(0.2)
    assert {shop: len(times) for shop, times in shops.calls.items()} == dict.fromkeys("abc", 1)
    await shops.cluster.advance(30)
    assert_rate(shops.calls["a"], 2, 10, 5)
    assert_rate(shops.calls["b"], 2, 10, 3)


async def test_a_job_that_shares_the_key_does_not_wait_for_the_rate(shops):
    shared = {"overlap_policy": "ALLOW", "concurrency_key": "db"}
    await shops.create("slow", rate="1/1m", **shared)
    await shops.create("fast", **shared)
    await shops.client.trigger_many(["slow"] * 3 + ["fast"] * 3)
    await shops.cluster.advance(1)
    assert (len(shops.calls["slow"]), len(shops.calls["fast"])) == (1, 3)


async def test_retries_snoozes_and_parts_count(shops):
    def does(ctx):
        if not ctx.snooze_count:
            raise Snooze("1s")
        if ctx.attempt == 1:
            raise RuntimeError("broken")

    shops.does = does
    retry = RetryPolicy(max_attempts=2, initial_backoff=timedelta(seconds=1))
    await shops.create("bill", rate="1/5s", parts=3, retry_policy=retry)
    await shops.client.trigger("bill")
    await shops.cluster.advance(60)
    assert_rate(shops.calls["bill"], 1, 5, 9)


async def test_an_edit_applies_at_once_to_parts_that_have_begun(shops):
    await shops.create("bill", rate="1/1m", parts=20)
    await shops.run("bill")
    times = shops.calls["bill"]
    assert len(times) == 1
    shops.tocsin("job update bill --rate 1/s")
    await shops.cluster.advance(4)
    assert len(times) in (4, 5, 6)
    await shops.client.update_job("bill", rate="1/30s")
    count = len(times)
    await shops.cluster.advance(35)
    assert_rate(times[count - 1 :], 1, 30, 2)
    await shops.client.update_job("bill", rate="")
    await shops.cluster.advance(1)
    assert len(times) == 20


async def test_a_waiting_run_names_the_rate(shops):
    await shops.create("push", rate="1/1m", max_concurrent_per_key=2, **PER_SHOP)
    _, second = await shops.send("a", "a")
    await shops.cluster.advance(1)
    why = "waits for its job's rate of 1/1m for each concurrency key"
    assert why in shops.tocsin(f"run get {second.name}").stdout
    assert why in (await shops.client.get_job("push")).waits_for
    assert "1/1m for each key" in shops.tocsin("job get push").stdout


async def test_an_urgent_run_takes_the_next_start(shops):
    await shops.create("mail", rate="1/10s", overlap_policy="ALLOW")
    order = []
    shops.does = lambda ctx: order.append(ctx.run)
    await shops.client.trigger_many(["mail"] * 5)
    await shops.cluster.advance(1)
    urgent = await shops.client.trigger("mail", priority=9)
    await shops.cluster.advance(10)
    assert order[1:] == [urgent.name]


@pytest.mark.parametrize("count", [5, pytest.param(10_000, marks=pytest.mark.slow)])
async def test_a_rate_holds_for_each_key_through_a_failover(count):
    async with Cluster.embedded(nodes=3, patience=120) as cluster:
        shops, names = Shops(cluster), [f"s{number}" for number in range(count)]
        await shops.create("push", rate="1/1m", **PER_SHOP)
        await shops.send(*names, *names)
        await shops.serve(slots=500)
        await cluster.advance(20)
        assert [len(shops.calls[name]) for name in names] == [1] * count
        await cluster.kill_leader()
        await cluster.advance(90)
        for name in names:
            first, second = shops.calls[name]
            assert second - first >= 60_000
        rates = cluster._embedded._leader().group.dispatcher._placement.capacity.rates
        assert len(rates) == count
        await cluster.advance(60)
        await cluster.advance(2, while_running=True)
        await shops.send("s0")
        await cluster.advance(1)
        assert len(rates) == 1, "idle keys are forgotten"


@pytest.mark.parametrize(
    ("rate", "problem"),
    [
        ("5", "expected RUNS/INTERVAL"),
        ("fast/1s", "expected RUNS/INTERVAL"),
        ("-1/s", "expected RUNS/INTERVAL"),
        ("0.5/s", "expected RUNS/INTERVAL"),
        ("0/s", "1 to 1000000 runs"),
        ("1000001/s", "1 to 1000000 runs"),
        ("1/10ms", "an interval of 1s to 1d"),
        ("9999/2d", "an interval of 1s to 1d"),
        ("59/h", "at least one run a minute"),
        ("9" * 5_000 + "/s", "at most 40"),
    ],
    ids=lambda value: value[:12],
)
def test_a_declaration_refuses_a_bad_rate(rate, problem):
    with pytest.raises(ValueError, match=problem):

        @Worker().job(rate=rate)
        def push(): ...


async def test_the_cluster_refuses_a_bad_rate(shops):
    with pytest.raises(InvalidArgument, match=r"job\.rate: got '1/1h', allowed: at least one"):
        await shops.client.apply_job(Job(name="mail", handler="work", rate="1/1h"))
    refused = shops.tocsin("job create mail --handler work --rate 5", exit_code=2)
    assert "RUNS/INTERVAL" in refused.stderr


@pytest.fixture
async def watched():
    """Shops with a rate of one run a minute, and a `site` that receives their alerts."""
    async with Cluster.embedded() as cluster:
        shops = Shops(cluster)
        shops.site = Site(cluster)
        await shops.site.start()
        await shops.site.subscribe()
        await shops.serve()
        yield shops


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"max_concurrent_per_key": 2}])
async def test_a_long_backlog_that_shrinks_sends_no_alert(watched, options):
    """Other keys and urgent runs overtake it for hours, and its first run snoozes."""
    await watched.create("push", rate="1/1m", **PER_SHOP, **options)
    await watched.send("b")
    await watched.cluster.advance(1)

    def does(ctx):
        if ctx.params["shop"] == "a" and len(watched.calls["a"]) == 1:
            raise Snooze("1m")

    watched.does = does
    await watched.send(*"a" * 150)
    for _ in range(20):
        await watched.cluster.advance("10m")
        await watched.send("a", "b", priority=9)
    await watched.cluster.advance("5m")
    assert (len(watched.calls["a"]), watched.site.kinds()) == (171, [])


@pytest.mark.slow
@pytest.mark.parametrize(("batches", "runs", "every"), [(12, 30, "10m"), (4, 90, "1h")])
async def test_a_backlog_that_keeps_growing_sends_one_alert(watched, batches, runs, every):
    await watched.create("push", rate="1/1m", **PER_SHOP)
    for _ in range(batches):
        await watched.send(*"a" * runs, "b")
        await watched.cluster.advance(every)
    assert watched.site.kinds() == [BLOCKED]
    assert "faster than its rate of 1/1m" in watched.site.incidents()[0].message
    await watched.client.update_job("push", rate="100/1s")
    await watched.cluster.advance("30m")
    assert (len(watched.calls["a"]), watched.site.kinds()) == (360, [BLOCKED, UNBLOCKED])


@pytest.mark.slow
async def test_a_run_that_snoozes_for_ever_is_still_reported(watched):
    await watched.create("push", rate="1/1m", **PER_SHOP)

    def does(ctx):
        if ctx.params["shop"] == "a":
            raise Snooze("5m")

    watched.does = does
    await watched.send("a")
    for _ in range(8):
        await watched.send("b")
        await watched.cluster.advance("10m")
    assert watched.site.kinds() == [BLOCKED]
