"""`ctx.upstream` gives a follower the data of its upstream run, or raises. It never guesses."""

import asyncio
import re
from collections import Counter
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta
from functools import partial

import pytest

from tests.support.team import Team
from tocsin import Job, Permanent, Worker
from tocsin.errors import ResultUnavailable
from tocsin.testing import Cluster
from tocsin_node.core import snapshot
from tocsin_node.core.transfer import exporting
from tocsin_node.embedded import cluster as embedded


class Shop:
    """An application on an in-process cluster. Its handlers append what they read to `seen`."""

    def __init__(self, monkeypatch):
        self.worker = Worker(app="shop")
        self.job = self.worker.job
        self.seen = []
        self.is_broken = True
        self.cluster = None
        self._monkeypatch = monkeypatch

    async def start(self, nodes=1, *, archive=False, held_schema=None, **limits):
        def config(count, usual=embedded._config):
            own = usual(count)
            own = replace(own, limits=own.limits.model_copy(update=limits), held_schema=held_schema)
            return replace(own, archive=own.archive.model_copy(update={"enabled": archive}))

        self._monkeypatch.setattr(embedded, "_config", config)
        self.cluster = await Cluster.embedded(nodes, patience=120).__aenter__()
        self.client = self.cluster.client
        self.advance = self.cluster.advance
        await self.cluster.serve(self.worker)
        await self.worker.sync_async()

    async def repair(self):
        self.is_broken = False
        await self.client.repair_undone("default/")
        await self.advance("10m")

    @property
    def server(self):
        return next(iter(self.cluster._embedded._servers.values()))

    @property
    def state(self):
        return self.server.group.replica.state

    def copies(self):
        return [run.name for run in self.state.runs.values() if run.origin.handover]

    def refusals(self):
        errors = (each.error for each in self.cluster.handler_errors)
        return [str(each) for each in errors if isinstance(each, ResultUnavailable)]

    async def listed(self):
        return [row.job for row in await self.client.list_undone("default/")]

    async def sql(self, text):
        """Runs a statement on the node's archive, once that has every run."""
        await self.advance("1m")
        archive = self.server.group.archive

        async def execute(_):
            assert await archive.flush_all(5)
            return archive._prompt._database._connection.execute(text).fetchall()

        return await self.cluster._call(execute)


@pytest.fixture
async def shop(monkeypatch):
    yield (made := Shop(monkeypatch))
    await made.cluster.__aexit__(None, None, None)


# Chains


def chain(shop):
    @shop.job
    async def scan(image: int, size: str):
        return {"path": f"/{image}"}

    @shop.job(after=[scan])
    def convert(ctx):
        if ctx.upstream.args["image"] % 2 and shop.is_broken:
            raise Permanent("no decoder")
        return f"{ctx.upstream.result['path']}.{ctx.upstream.args['size']}"

    @shop.job(after=[convert])
    async def publish(ctx):
        shop.seen.append((await ctx.upstream_async()).result)

    return scan


@pytest.mark.slow
async def test_a_chain_outlives_its_upstream_runs(shop):
    scan = chain(shop)
    await shop.start(3, runs_per_job=5)
    await shop.client.pause_job("convert")
    await shop.client.trigger_many(scan.prepare(each, "s") for each in range(20))
    await shop.advance("1m")
    assert len(await shop.cluster.runs("scan")) == 5
    await shop.cluster.kill_leader()
    loaded = snapshot.restore(snapshot.snapshot(shop.state))
    assert loaded.runs == shop.state.runs
    assert loaded.usage.payload_bytes == shop.state.usage.payload_bytes
    stored = await shop.client.get_job("convert")
    await shop.client.apply_job(replace(stored, priority=3))  # The waiting runs follow the edit.
    await shop.client.resume_job("convert")
    await shop.advance("40d")  # The failed half is listed, and so outlasts `run_retention`.
    await shop.repair()
    assert sorted(shop.seen) == sorted(f"/{each}.s" for each in range(20))
    assert shop.copies() == []


async def test_at_the_older_schema_a_follower_looks_its_upstream_run_up(shop):
    scan = chain(shop)
    await shop.start(held_schema=13)
    await shop.client.pause_job("convert")
    await scan.trigger_async(8, "xl")
    await shop.advance("1m")
    assert shop.copies() == []
    await shop.client.resume_job("convert")
    await shop.advance("1m")
    assert shop.seen == ["/8.xl"]


async def test_args_are_what_the_upstream_handler_received_whatever_is_edited_later(shop):
    params = {"day": "yesterday", "region": "eu", "limit": 5}

    @shop.job(cron="0 1 1 * *", tz="Pacific/Honolulu", params=params, args={"mode": "fast"})
    def export(day: date, region: str, limit: int, mode: str):
        return {"day": str(day), "region": region, "limit": limit, "mode": mode}

    @shop.job(after=[export])
    def check(ctx):
        shop.seen.append((ctx.upstream.args, ctx.upstream.result))

    await shop.start()
    await shop.client.pause_job("check")
    await export.trigger_async(limit=7, mode="slow")
    await shop.advance("1d")
    stored = await shop.client.get_job("export")
    edited = [
        replace(each, default="us") if each.name == "region" else each for each in stored.params
    ]
    await shop.client.apply_job(replace(stored, payload=b'{"mode": "new"}', params=edited))
    await shop.client.resume_job("check")
    await shop.advance("1m")
    assert [args for args, _ in shop.seen] == [received for _, received in shop.seen]
    assert [args for args, _ in shop.seen] == [
        {"day": "2026-12-30", "region": "eu", "limit": 7, "mode": "slow"},
        {"day": "2026-12-31", "region": "eu", "limit": 5, "mode": "fast"},
    ]


async def test_a_failure_or_a_result_that_is_too_large_raises(shop):
    @shop.job
    def big(size: int):
        if not size:
            raise Permanent("empty")
        return "x" * size

    @shop.job(after=["big:any"], max_attempts=1)
    def read(ctx):
        shop.seen.append((str(ctx.upstream.error), ctx.upstream.state))
        return ctx.upstream.result

    await shop.start()
    for size in 0, 20_000:
        await big.trigger_async(size)
        await shop.advance("1m")
    assert shop.seen == [("Permanent: empty", "FAILED"), ("None", "SUCCEEDED")]
    failed, too_large = shop.refusals()
    assert "is FAILED" in failed
    assert "its result is missing" in too_large


@pytest.mark.parametrize("result", ["x" * 20_000, object()], ids=["large", "not JSON"])
async def test_the_advice_for_a_result_that_was_never_stored_finishes_the_chain(shop, result):
    @shop.job
    def scan(image: int):
        return result if shop.is_broken else f"/scans/{image}"

    @shop.job(after=[scan], max_attempts=1)
    def publish(ctx):
        shop.seen.append(ctx.upstream.result)

    await shop.start()
    await scan.trigger_async(7)
    await shop.advance("1m")
    await shop.repair()
    assert (shop.seen, await shop.listed()) == ([], ["default/publish"])
    assert "no repair restores it" in shop.refusals()[-1]
    assert "dismiss the follower and start the upstream job again" in shop.refusals()[-1]

    await shop.client.dismiss("default/publish")
    await scan.trigger_async(7)
    await shop.advance("1m")
    assert (shop.seen, await shop.listed()) == (["/scans/7"], [])


@pytest.mark.parametrize("parts", [None, 2], ids=["whole", "parts"])
async def test_the_list_does_not_promise_that_a_repair_restores_a_result(shop, parts):
    @shop.job
    def scan():
        return "x" * 20_000

    @shop.job(after=[scan], parts=parts, max_attempts=1)
    def publish(ctx):
        shop.seen.append(ctx.upstream.result if shop.is_broken else "without it")

    await shop.start()
    await scan.trigger_async()
    await shop.advance("1m")
    team = Team(shop.cluster)
    listed = team.tocsin("job list --undone").output
    assert "to finish it" not in listed
    (row,) = await shop.client.list_undone("default/")
    assert not row.advice.is_command
    assert row.fix in listed
    error = team.tocsin(re.search("tocsin (run get [^ ,]+)", row.advice.check)[1]).output
    assert "no repair restores it" in error

    shop.is_broken = False
    team.tocsin(f"{row.advice.command.removeprefix('tocsin ')} --yes --no-wait")
    await shop.advance("1m")
    assert (shop.seen, await shop.listed()) == (["without it"] * (parts or 1), [])


async def test_a_follower_that_is_triggered_names_the_job_to_trigger_instead(shop):
    @shop.job
    def scan(image: int): ...

    @shop.job(after=[scan], max_attempts=1)
    def publish(ctx):
        return ctx.upstream.result

    await shop.start()
    await publish.trigger_async()
    await shop.advance("1m")
    assert "dismiss this run, and start default/scan instead" in shop.refusals()[0]


async def test_a_run_that_after_did_not_start_has_no_upstream(shop):
    @shop.job(cron="0 1 1 * *")
    def load():
        return 1

    @shop.job(cron="0 1 1 * *", needs=["load"], max_attempts=1)
    def report(ctx):
        shop.seen.append(ctx.upstream.result)

    await shop.start()
    await shop.advance("2h")
    assert shop.seen == []
    assert "has no upstream run" in shop.refusals()[0]
    assert "its job has no `after`" in shop.refusals()[0]


async def test_a_blocking_read_in_an_async_handler_fails_at_once(shop):
    @shop.job(parts=2)
    async def meter(number: int):
        return number

    @shop.job(after=[meter], max_attempts=1)
    async def total(ctx):
        with pytest.raises(RuntimeError, match="upstream_async"):
            _ = ctx.upstream
        upstream = await ctx.upstream_async()
        with pytest.raises(RuntimeError, match="parts_async"):
            list(upstream.parts)
        shop.seen.append(ctx.upstream.args["number"])
        shop.seen.append([name async for name, _ in upstream.parts_async()])
        shop.seen.append((await upstream.part_async(1)).result)
        shop.seen.append(await asyncio.to_thread(len, upstream.parts))

    await shop.start()
    await meter.trigger_async(4)
    await shop.advance("1m")
    assert shop.seen == [4, ["0", "1"], 4, 2]


# Followers without a copy


async def test_a_rebuilt_follower_reads_the_run_of_its_own_day(shop):
    @shop.job(cron="0 1 * * *", params={"day": "today"}, keep_runs=1)
    def bill(day: date):
        return day.day

    @shop.job(after=[bill], keep_runs=1)
    def report(ctx):
        if shop.is_broken:
            raise Permanent
        shop.seen.append((ctx.upstream.args["day"], ctx.upstream.result))

    await shop.start(archive=True)
    await shop.advance("3d")
    await shop.repair()
    assert sorted(shop.seen) == [("2027-01-01", 1), ("2027-01-02", 2), ("2027-01-03", 3)]


@pytest.mark.parametrize("keep_runs", [1, 20])
async def test_a_follower_that_fills_a_gap_reads_the_latest_run_of_its_time(shop, keep_runs):
    @shop.job(cron="0 1 * * *", keep_runs=keep_runs)
    def bill():
        return "wrong" if shop.is_broken else "corrected"

    def report(ctx):
        shop.seen.append(ctx.upstream.result)

    shop.worker.add_handler("report", report)
    await shop.start(archive=True)
    job = Job(name="report", handler="report", after=["bill"], latest_only=False)
    await shop.client.apply_job(job)
    await shop.client.delete_job("report")
    await shop.advance("2h")
    shop.is_broken = False
    await shop.client.backfill("bill", datetime(2027, 1, 1, 1, tzinfo=UTC), again=True)
    await shop.advance("1d")
    await shop.client.apply_job(job)
    await shop.client.repair_undone("report", gap=True)
    await shop.advance("1m")
    assert shop.seen == ["corrected", "corrected"], shop.refusals()


async def test_a_follower_of_a_failure_does_not_read_the_later_success(shop):
    @shop.job
    def charge(order: int):
        if shop.is_broken:
            raise Permanent("declined")

    @shop.job(after=["charge:failure"], max_attempts=1)
    def apologize(ctx):
        shop.seen.append(ctx.upstream.state)

    await shop.start(held_schema=13)
    await shop.client.pause_job("apologize")
    await charge.trigger_async(1)
    await shop.advance("1m")
    await shop.repair()
    await shop.client.resume_job("apologize")
    await shop.advance("1m")
    assert shop.seen == []
    assert "was retried since" in shop.refusals()[0]


@pytest.mark.slow
async def test_only_a_follower_that_hides_its_read_is_merged(shop):
    seen = Counter()

    async def read(ctx):
        await ctx.upstream_async()
        seen[ctx.job] += 1

    @shop.job(every="1m")
    async def tick():
        return 1

    @shop.job(after=[tick])
    async def evident(ctx):
        await ctx.upstream_async()
        seen[ctx.job] += 1

    @shop.job(after=[tick], max_attempts=1)
    async def hidden(ctx):
        await read(ctx)

    @shop.job(after=[tick], latest_only=True)
    async def newest(ctx):
        await read(ctx)
        shop.seen.append(ctx.upstream.run)

    await shop.start()
    for name in "evident", "hidden", "newest":
        await shop.client.pause_job(name)
    await shop.advance("110m30s")
    await shop.client.pause_job("tick")
    for name in "evident", "hidden", "newest":
        await shop.client.resume_job(name)
    await shop.advance("1m")
    assert seen == {"default/evident": 110, "default/hidden": 99, "default/newest": 100}
    assert max(shop.seen) == "default/tick/20270101T015000Z"
    assert "covers several upstream runs" in shop.refusals()[0]


async def test_one_run_for_several_days_is_not_read_as_the_result_of_each(shop):
    @shop.job(cron="0 1 * * *")
    def count():
        return 7

    @shop.job(after=[count])
    def plain(ctx):
        shop.seen.append(("plain", ctx.upstream.result))

    @shop.job(after=[count], params={"day": "today"}, max_attempts=1)
    def dated(ctx, day: date):
        shop.seen.append((str(day), ctx.upstream.result))

    await shop.start()
    await shop.client.pause_job("count")
    await shop.advance("3d")
    await shop.client.resume_job("count")
    await shop.advance("1m")
    assert sorted(shop.seen) == [("2027-01-03", 7), ("plain", 7)]
    assert ["backfill default/count" in each for each in shop.refusals()] == [True, True]
    await shop.client.backfill("count", datetime(2027, 1, 1, 1, tzinfo=UTC), again=True)
    await shop.advance("1m")
    assert ("2027-01-01", 7) in shop.seen


# Side by side


async def test_only_the_readers_of_a_task_run_side_by_side(shop):
    running, most = Counter(), Counter()

    async def work(name):
        running[name] += 1
        most[name] = max(most[name], running[name])
        await shop.cluster.sleep(5)
        running[name] -= 1

    @shop.job(after=["task"])
    async def reader(ctx):
        await ctx.upstream_async()
        await work("reader")

    @shop.job
    async def task(number: int): ...

    @shop.job(after=[reader])
    async def second(ctx):
        await ctx.upstream_async()
        await work("second")

    @shop.job(after=[task])
    async def other(ctx):
        assert not UpstreamHolder.upstream
        await work("other")

    @shop.job(cron="0 1 1 6 *")
    async def nightly(): ...

    @shop.job(after=[nightly])
    async def of_nightly(ctx):
        await ctx.upstream_async()
        await work("of_nightly")

    shop.worker.slots = 20
    await shop.start()
    for number in range(2):
        await task.trigger_async(number)
        await nightly.trigger_async()
    await shop.advance("20s")
    assert most == {"reader": 2, "second": 2, "other": 1, "of_nightly": 1}


class UpstreamHolder:
    upstream = ""


# Chords


def chord(shop, *, parts=30, size=0, **options):
    @shop.job(cron="0 1 1 * *", parts=parts, **options)
    async def meter(ctx):
        if ctx.part == "7" and shop.is_broken:
            raise Permanent("no data")
        return [1, "x" * size]

    @shop.job(after=[meter], max_attempts=1)
    def total(ctx):
        shop.seen.append(sum(part.result[0] for part in ctx.upstream.parts.values()))


@pytest.mark.parametrize("archive", [True, False])
@pytest.mark.parametrize(
    "limit", [{"finished_runs": 100}, {"total_outputs_bytes": 1 << 20}], ids=["runs", "outputs"]
)
async def test_a_total_beyond_memory_is_right_or_raises(shop, archive, limit):
    chord(shop, parts=lambda: range(200), size=12_000)
    await shop.start(archive=archive, **limit)
    await shop.advance("9d")
    await shop.repair()
    assert shop.seen == ([200] if archive else []), shop.refusals()
    assert await shop.listed() == ([] if archive else ["default/total"])


async def test_parts_are_a_mapping(shop):
    @shop.job(parts=["eu", "us", "jp"], tolerate=1)
    def meter(ctx):
        if ctx.part == "jp":
            raise Permanent("no data")
        return ctx.part.upper()

    @shop.job(after=[meter])
    def read(ctx):
        parts = ctx.upstream.parts
        shop.seen += [parts["us"].result, len(parts), list(parts), "uk" in parts]
        shop.seen.append({name: part.error and part.error.message for name, part in parts.items()})
        for missing in ctx.upstream, parts["jp"]:
            with pytest.raises(ResultUnavailable):
                _ = missing.result
        with pytest.raises(ResultUnavailable, match="no part uk"):
            ctx.upstream.part("uk")
        shop.seen.append("done")

    await shop.start()
    await meter.trigger_async()
    await shop.advance("1m")
    errors = {"eu": None, "jp": "no data", "us": None}
    assert shop.seen == ["US", 3, ["eu", "jp", "us"], False, errors, "done"]


async def test_each_part_of_a_follower_reads_its_own_and_sees_a_repair(shop):
    names = [f"c{number}" for number in range(5)]

    @shop.job(cron="0 1 1 * *", parts=lambda: names, tolerate=4)
    def meter(ctx):
        if ctx.part == "c3" and shop.is_broken:
            raise Permanent("no data")
        return int(ctx.part[1:])

    @shop.job(after=[meter], parts=names)
    def invoice(ctx):
        shop.seen.append(ctx.upstream.part(ctx.part).result)

    await shop.start()
    await shop.advance("3d")
    assert sorted(shop.seen) == [0, 1, 2, 4]
    await shop.repair()
    assert sorted(shop.seen) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM runs WHERE name LIKE '%@12'",
        "UPDATE runs SET record = (SELECT record FROM failed) WHERE name LIKE '%@7'",
    ],
    ids=["part", "retry"],
)
async def test_a_gap_in_the_archive_raises_even_if_the_handler_skips_failed_parts(shop, damage):
    @shop.job(cron="0 1 1 1 *", parts=lambda: range(20), tolerate=2)
    async def meter(ctx):
        if ctx.part == "8" or (ctx.part == "7" and shop.is_broken):
            raise Permanent("no data")
        return 1

    @shop.job(after=[meter], max_attempts=1)
    def total(ctx):
        shop.seen.append(sum(p.result for p in ctx.upstream.parts.values() if not p.error))

    await shop.start(archive=True)
    await shop.client.pause_job("total")
    await shop.advance("2h")
    await shop.sql("CREATE TABLE failed AS SELECT record FROM runs WHERE name LIKE '%@7'")
    await shop.repair()
    await shop.advance("31d")
    assert not any(run.part_name for run in shop.state.runs.values())
    await shop.sql(damage)
    await shop.client.resume_job("total")
    await shop.advance("1m")
    assert shop.seen == []
    assert "has 20 parts with 19 successes" in shop.refusals()[0]


@pytest.mark.parametrize(
    "parts", [["a", "b", "c"], lambda: ["a", "b", "c"]], ids=["fixed", "listed"]
)
async def test_a_dismissed_part_has_no_result_even_if_it_was_never_created(shop, parts):
    @shop.job(cron="0 1 1 * *", parts=parts)
    def meter(ctx):
        if ctx.part == "b":
            raise Permanent("closed")
        return 1

    @shop.job(after=[meter], max_attempts=1)
    def total(ctx):
        with pytest.raises(ResultUnavailable, match="has no result"):
            _ = ctx.upstream.part("b").result
        with pytest.raises(ResultUnavailable, match="has no result"):
            sum(part.result for part in ctx.upstream.parts.values())
        shop.seen.append([part.state for part in ctx.upstream.parts.values()])

    await shop.start()
    await shop.advance("2h")
    await shop.client.dismiss("meter", part="b")
    await shop.advance("1m")
    await shop.client.backfill("meter", datetime(2027, 1, 1, 1, tzinfo=UTC), again=True)
    await shop.advance("1m")
    assert shop.seen == [["SUCCEEDED", state, "SUCCEEDED"] for state in ("FAILED", "CANCELLED")]


async def test_parts_that_a_cancelled_run_never_created_raise(shop):
    @shop.job(parts=50)
    def meter(ctx): ...

    @shop.job(after=["meter:any"], max_attempts=1, labels={"tocsin.intended": "any-parts"})
    def count(ctx):
        shop.seen.append(sum(1 for _ in ctx.upstream.parts))

    await shop.start()
    run = await shop.client.trigger("meter", delay=timedelta(hours=1))
    await shop.client.cancel_runs([run.name])
    await shop.advance("1m")
    assert shop.seen == []
    assert len(shop.refusals()) == 1


@pytest.mark.parametrize("archive", [True, False])
async def test_a_reused_name_supplies_no_parts_of_another_run(shop, archive):
    @shop.job(parts=lambda names: names, keep_runs=1)
    async def meter(names: list[str]):
        return len(names)

    @shop.job(after=[meter], max_attempts=1)
    def total(ctx):
        found = {name: part.result for name, part in ctx.upstream.parts.items()}
        shop.seen.append((ctx.upstream.args["names"], found))

    await shop.start(archive=archive)
    await shop.client.pause_job("total")
    first = await shop.client.trigger("meter", args={"names": ["a", "b"]}, request_id="same")
    await shop.advance("2d")
    await meter.trigger_async(["x"])
    await shop.advance("2d")
    again = partial(shop.cluster.sync_client().trigger, "meter", request_id="same")
    second = await asyncio.to_thread(again, args={"names": ["b"]})
    assert second.name == first.name
    await shop.advance("1m")
    await shop.client.resume_job("total")
    await shop.advance("1m")
    assert sorted(shop.seen) == [(["b"], {"b": 1})] + [(["x"], {"x": 1})] * archive
    assert f"{first.name} is no longer kept" in shop.refusals()


async def test_hosts_are_parts(shop):
    @shop.job(each_host=True)
    def measure(ctx):
        return ctx.host

    @shop.job(after=[measure])
    def collect(ctx):
        shop.seen.append({name: part.result for name, part in ctx.upstream.parts.items()})

    shop.worker.host = "web-1"
    await shop.start()
    await measure.trigger_async()
    await shop.advance("1m")
    assert shop.seen == [{"web-1": "web-1"}]


# The copy's bounds


@pytest.mark.slow
async def test_the_copies_of_1000_followers_stay_within_total_payloads(shop):
    @shop.job
    async def source(text: str): ...

    async def read(ctx):
        shop.seen.append(len((await ctx.upstream_async()).args["text"]))

    shop.worker.add_handler("read", read)
    await shop.start(total_payloads_bytes=4 << 20)
    followers = [Job(name=f"f{n}", handler="read", after=["source"]) for n in range(1_000)]
    await shop.client.apply_jobs(followers)
    sizes = []
    shop.server.group.replica.subscribe(lambda _: sizes.append(shop.state.usage.payload_bytes))
    await source.trigger_async("x" * 60_000)
    await shop.advance("1m")
    assert shop.seen == [60_000] * 1_000
    assert 3 << 20 < max(sizes) <= 4 << 20
    assert shop.state.usage.payload_bytes < 100_000


async def test_a_move_carries_the_copies_in_small_units(shop):
    scan = chain(shop)
    await shop.start()
    await shop.client.pause_job("convert")
    for number in range(30):
        await scan.trigger_async(number, "x" * 100_000)
    await shop.advance("1m")
    units = exporting._Reader(shop.state, ["default"]).units()
    assert max(map(len, units)) < 2 * exporting.UNIT_BYTES


async def test_the_copy_is_not_archived_and_ends_with_run_retention(shop):
    scan = chain(shop)
    await shop.start(archive=True)
    await scan.trigger_async(1, "swordfish")
    records = await shop.sql("SELECT record FROM runs WHERE job = 'default/convert'")
    assert [b"swordfish" in record for (record,) in records] == [False]
    assert len(shop.copies()) == 1
    await shop.client.dismiss("convert")
    await shop.advance("31d")
    assert b"swordfish" not in repr(dict(shop.state.runs)).encode()
    assert shop.state.usage.payload_bytes == sum(len(j.payload) for j in shop.state.jobs.values())
