"""Usage by namespace and demand by queue, on a virtual clock."""

import asyncio
import json
from contextlib import nullcontext
from dataclasses import astuple
from datetime import timedelta
from random import Random
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tocsin import Cron, Every, Job, OverlapPolicy, Queue, RateLimit, RetryPolicy, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.errors import InvalidArgument
from tocsin.testing import Cluster
from tocsin.v1 import usage_pb2
from tocsin_node.core import shares
from tocsin_node.monitoring import lateness
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.usage import _shared

NOW = "2027-03-13T23:50:10Z"
ALLOW = OverlapPolicy.ALLOW


@pytest.fixture
async def cluster():
    async with Cluster.embedded(now=NOW) as found:
        yield found


async def create(cluster, name, *schedules, runs=0, **fields):
    fields.setdefault("handler", "quick")
    await cluster.client.apply_job(Job(name=name, schedules=schedules, **fields))
    for _ in range(runs):
        await cluster.client.trigger(name)


async def serve(cluster, slots=4, **options):
    worker = Worker(slots=slots, **options)

    @worker.handler
    async def quick(ctx):
        pass

    @worker.handler
    async def slow(ctx):
        await cluster.sleep(600)

    @worker.handler
    async def flaky(ctx):
        if ctx.attempt == 1:
            raise OSError("try again")

    await cluster.serve(worker)
    await cluster.advance("1ms")


async def demand(cluster, queue="default", **options):
    """Ready, running, upcoming and peak."""
    return astuple(await cluster.client.get_demand(queue, **options))[1:]


# -- demand ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fields", "startable"),
    [
        ({"overlap_policy": ALLOW}, 10),
        ({"overlap_policy": OverlapPolicy.QUEUE_ALL}, 2),
        ({"overlap_policy": ALLOW, "max_concurrent_runs": 2}, 4),
        ({"overlap_policy": ALLOW, "concurrency_key": "db", "max_concurrent_per_key": 3}, 3),
    ],
)
async def test_ready_runs_are_those_that_workers_then_start(cluster, fields, startable):
    for name in ("a/one", "a/two"):
        await create(cluster, name, runs=5, handler="slow", **fields)
    assert await demand(cluster) == (startable, 0, 0, 0)
    await serve(cluster, slots=1)
    assert await demand(cluster) == (startable - 1, 1, 0, 0)
    await serve(cluster, slots=50)
    assert await demand(cluster) == (0, startable, 0, 0)


async def test_limits_and_pauses_of_queues_and_namespaces_hold_runs_back(cluster):
    client = cluster.client
    for team in "ab":
        await create(cluster, f"{team}/j", runs=6, handler="slow", overlap_policy=ALLOW)
        for number in range(5):
            await create(cluster, f"{team}/midnight{number}", Cron("0 0 * * *"))
    ahead = {"lookahead": "15m"}
    assert await demand(cluster, **ahead) == (12, 0, 10, 10)
    await client.set_queue(Queue(name="a", kind="NAMESPACE", max_concurrent_runs=2))
    assert await demand(cluster, **ahead) == (8, 0, 10, 7)
    await client.set_queue(Queue(name="default", rate_limit=RateLimit(1, timedelta(hours=1), 4)))
    assert await demand(cluster, **ahead) == (4, 0, 10, 4)
    await client.set_queue(Queue(name="default", max_concurrent_runs=5))
    await serve(cluster, slots=1)
    assert await demand(cluster, **ahead) == (4, 1, 10, 5)
    await client.pause_queue("b", kind="NAMESPACE")
    assert (await demand(cluster, **ahead))[2:] == (5, 2)
    await client.pause_queue("default")
    assert await demand(cluster, **ahead) == (0, 1, 0, 0)


async def test_a_retry_is_upcoming_until_it_is_ready(cluster):
    policy = RetryPolicy(initial_backoff=timedelta(minutes=4))
    await create(cluster, "a/j", runs=1, handler="flaky", retry_policy=policy)
    await serve(cluster)
    assert await demand(cluster, lookahead="1m") == (0, 0, 0, 0)
    assert await demand(cluster) == (0, 0, 1, 1)
    await cluster.advance("6m")
    assert (await cluster.client.get_usage("a")).lateness.run_count == 1


async def test_upcoming_runs_are_those_that_follow(cluster):
    for number in range(6):
        await create(cluster, f"a/midnight{number}", Cron("0 0 * * *"), queue="night")
        await create(cluster, f"b/spread{number}", Cron("55 23 * * *"), jitter=timedelta(minutes=9))
    await create(cluster, "b/often", Every("20s"), overlap_policy=ALLOW)
    await create(cluster, "b/later", Cron("6 0 * * *"), queue="later")
    await cluster.client.pause_job("a/midnight0", hold=False)
    await cluster.client.pause_job("a/midnight1", hold=False)
    await cluster.client.resume_job("a/midnight1")
    assert await demand(cluster, "night") == (0, 0, 0, 0)
    expected = {d.name: d.upcoming_count async for d in cluster.client.list_demand(lookahead="15m")}
    await cluster.advance("5m")
    assert await demand(cluster, "night") == (0, 0, 5, 5)
    await cluster.advance("649s")
    queues = [run.queue for team in "ab" for run in await cluster.runs(f"{team}/")]
    assert {name: queues.count(name) for name in expected} == expected
    assert sum(expected.values()) == len(queues) > 50


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.get_demand("q", lookahead="16m"),
        lambda client: client.get_demand("q", lookahead="59s"),
        lambda client: client.get_demand("Not a queue"),
        lambda client: client.get_demand(""),
        lambda client: client.get_usage("a/job"),
        lambda client: client.get_usage(""),
    ],
)
async def test_bad_arguments_are_rejected(cluster, call):
    with pytest.raises(InvalidArgument):
        await call(cluster.client)


# -- usage -----------------------------------------------------------------------------------------


async def test_usage_lists_every_resource_of_the_table(cluster):
    await create(cluster, "a/j", runs=2, payload=b"12345", overlap_policy=ALLOW)
    usage = await cluster.client.get_usage("a")
    assert [each.name for each in usage.resources] == [each.name for each in shares.RESOURCES]
    used = {each.name: each.used for each in usage.resources}
    assert (used["jobs"], used["pending_runs"], used["payloads"]) == (1, 2, 5)
    assert (used["watches"], used["run_logs"]) == (0, None)
    assert (usage.status, usage.lateness) == ("OK", None)


async def test_lateness_survives_a_leader_change_and_then_expires():
    async with Cluster.embedded(nodes=3, now=NOW) as cluster:
        await create(cluster, "late/j", runs=2, overlap_policy=ALLOW)
        await cluster.advance("100s")
        waiting = await cluster.client.get_usage("late")
        assert (waiting.status, waiting.longest_wait.seconds) == ("LATE", 100)
        await serve(cluster)
        await create(cluster, "prompt/j", runs=1)
        await cluster.advance("1s")
        await cluster.kill_leader()
        late, prompt = [usage async for usage in cluster.client.list_usage()]
        assert (late.status, late.longest_wait) == ("LATE", None)
        assert (late.lateness.run_count, late.lateness.p50.seconds) == (2, 100)
        assert (prompt.status, prompt.lateness.max.seconds) == ("OK", 0)
        await cluster.advance("75m")
        assert (await cluster.client.get_usage("late")).lateness is None


async def test_a_backfill_is_not_late(cluster):
    await create(cluster, "a/j", Cron("*/2 * * * *"), misfire_policy="SKIP")
    await cluster.client.pause_job("a/j", hold=False)
    start = cluster.now
    await cluster.advance("5m")
    await cluster.client.resume_job("a/j")
    await cluster.client.backfill("a/j", start, cluster.now)
    await cluster.advance("1s")
    assert (await cluster.client.get_usage("a")).longest_wait is None
    await serve(cluster)
    assert len(await cluster.runs("a/j")) == 2
    assert (await cluster.client.get_usage("a")).lateness is None


async def test_pages_list_each_namespace_once_while_their_order_changes(cluster):
    for number in range(6):
        await create(cluster, f"team{number}/j")
    request, names = usage_pb2.ListUsageRequest(page_size=2), []
    for last in ("team5", "team4", None):
        page = await cluster.client._pool.call(lambda s: s.usage.ListUsage, request, within=10)
        names += [usage.name for usage in page.namespaces]
        request.page_token = page.next_page_token
        if last:
            await create(cluster, f"{last}/stuck", runs=1)
            await cluster.advance("2m")
    assert (names, page.total_size, page.next_page_token) == ([f"team{n}" for n in range(6)], 6, "")
    assert [usage.name async for usage in cluster.client.list_usage()][:2] == ["team5", "team4"]
    assert [usage.name async for usage in cluster.client.list_usage("m3")] == ["team3"]


def test_percentiles_are_rounded_up_by_at_most_a_third():
    random, measured = Random(1), lateness.Lateness()
    values = [round(10 ** random.uniform(1, 7)) for _ in range(1000)]
    for number, value in enumerate(values):
        measured.add(["a"], number * 3000, value)
    found, ordered = measured.percentiles("a", 3_000_000), sorted(values)
    assert (found.run_count, found.max_ms) == (1000, ordered[-1])
    for estimate, exact in zip(found[1:4], (ordered[499], ordered[899], ordered[989]), strict=True):
        assert exact <= estimate <= exact * 4 / 3


def test_the_memory_for_lateness_is_bounded(monkeypatch):
    monkeypatch.setattr(lateness, "NAMESPACES_MAX", 3)
    measured = lateness.Lateness()
    for minute in range(600):
        measured.add([f"team{minute}"], minute * 60_000, 2**40)
    assert sum(map(len, measured._periods.values())) == 3 * lateness.PERIODS


async def test_an_expensive_scan_is_shared_and_rests():
    clock, scans = SimpleNamespace(now_ms=0), []
    clock.elapsed_ms = lambda: clock.now_ms

    def begin():
        scans.append(SimpleNamespace(steps=lambda: iter(()), cost_us=lambda: 100_000))
        return scans[-1]

    slices = SimpleNamespace(begin=lambda: TimeSlice(clock))
    shared = _shared.Shared(clock, slices, begin, rest_max_ms=60_000)
    await asyncio.gather(shared.get(), shared.get())
    clock.now_ms = 9_999
    assert (await shared.get(), len(scans)) == (scans[0], 1)
    clock.now_ms = 10_000
    assert await shared.get() is scans[0]
    await asyncio.sleep(0)
    assert await shared.get() is scans[1]
    clock.now_ms = 30_000
    assert await shared.get() is scans[2]


def test_the_commands_print_tables_and_json(tocsin_cluster, monkeypatch):
    client = tocsin_cluster.sync_client()
    for team in "ab":
        client.apply_job(Job(name=f"{team}/j", handler="h", queue="mail", payload=b"x" * 1536))
    client.trigger("b/j")
    monkeypatch.setattr(Settings, "client", lambda self: nullcontext(client))

    def run(command):
        result = CliRunner().invoke(cli, command.split())
        assert result.exit_code == 0, result.output
        return result

    def rows(command):
        return [line.split() for line in run(command).stdout.splitlines()]

    assert rows("namespace usage")[2] == ["b", "OK", "1", "1", "-"]
    assert "--limit 0" in run("namespace usage --limit 1").stderr
    assert "CALENDARS" in rows("namespace usage -o wide")[0]
    assert ["payloads", "1.5KiB", "-", "3KiB", "1GiB"] in rows("namespace usage b")
    assert run("namespace usage b").stderr == ""
    assert "namespace bb has no jobs or calendars" in run("namespace usage bb").stderr
    usage = json.loads(run("namespace usage b -o json").stdout)
    assert (usage["status"], usage["resources"][0]["used"]) == ("USAGE_STATUS_OK", "1")
    assert rows("queue demand")[1] == ["mail", "1", "0", "0", "0"]
    assert json.loads(run("queue demand mail -o json").stdout)["readyCount"] == "1"
