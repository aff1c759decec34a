"""`wait(downstream=True)` follows a chain to its end, and never calls an unknown step a success.

Each test is judged by the calls of the handlers.
"""

import asyncio
import json

import pytest

from tests.support.team import Team
from tocsin import After, Cron, Job, NotFound, Permanent, RunFailed, Trigger, WaitTimeout, Worker
from tocsin.client import _waiting
from tocsin.testing import Cluster
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store import ledger
from tocsin_node.embedded import cluster as embedded
from tocsin_node.leader.merged_periods import MergedPeriods
from tocsin_node.service.runs import chains

WITHIN_S = 20
archived = pytest.mark.parametrize("has_archive", [True])
either_way = pytest.mark.parametrize("has_archive", [True, False])


class Shop(Team):
    """`started` lists the jobs of the attempts. A job or part in `failing` fails at once."""

    def work(self, ctx):
        self.started.append(name := ctx.job.removeprefix("default/"))
        if self.failing & {name, ctx.part}:
            raise Permanent("broken")
        return name

    async def chain(self, *names, **options):
        """Creates jobs, each of which follows the one before."""
        for upstream, name in zip((None, *names), names, strict=False):
            await self.create(name, after=[upstream] if upstream else [], **options)

    async def create(self, name, **fields):
        await super().create(name, **fields)
        await self.cluster.advance(1)

    async def ran(self, name):
        """Triggers a job, and returns its handle once nothing more can happen."""
        run = await self.client.trigger(name)
        await self.cluster.advance(1)
        return run

    async def outcome(self, run):
        """The job and state of the run that a wait returns. The page's verdict must agree."""
        last = await self.client.wait_run(run.name, WITHIN_S, downstream=True)
        verdict = (await self.client.get_chain(run.name)).state
        assert verdict == ("SUCCEEDED" if last.state == "SUCCEEDED" else "FAILED")
        return f"{last.job.removeprefix('default/')} {last.state}"

    async def assert_unknown(self, run, problem):
        with pytest.raises(NotFound, match=problem):
            await self.client.wait_run(run.name, WITHIN_S, downstream=True)
        assert (await self.client.get_chain(run.name)).state == "UNKNOWN"

    async def assert_unfinished(self, run):
        with pytest.raises(WaitTimeout) as caught:
            await self.client.wait_run(run.name, 0.25, downstream=True)
        assert not any(each.state.is_final for each in caught.value.runs)
        assert (await self.client.get_chain(run.name)).state == "UNFINISHED"


@pytest.fixture
def has_archive():
    return False


@pytest.fixture
def nodes():
    return 1


@pytest.fixture
async def shop(monkeypatch, has_archive, nodes):
    parse, settings = embedded.parse, "\narchive: {enabled: true}" * has_archive
    monkeypatch.setattr(embedded, "parse", lambda text, **more: parse(text + settings, **more))
    async with Cluster.embedded(nodes=nodes, now="2027-01-01T12:00:00Z") as cluster:
        shop, worker = Shop(cluster), Worker()
        worker.add_handler("work", shop.work)
        worker.add_handler("split", shop.work, parts=lambda: ["eu", "us"])
        await cluster.serve(worker)
        yield shop


# -- the ways to wait


async def test_each_handle_returns_the_last_step(shop):
    await shop.chain("scan", "convert", "publish")
    options = {"check": True, "downstream": True}
    blocking, client = shop.cluster.sync_client(), shop.client
    many = [Trigger("scan"), Trigger("scan")]
    waits = [
        lambda: asyncio.to_thread(lambda: blocking.trigger("scan").wait(WITHIN_S, **options)),
        lambda: blocking.trigger("scan").wait_async(WITHIN_S, **options),
    ]
    for count, wait in enumerate(waits, start=1):
        assert (await wait()).result_json == "publish"
        assert shop.started.count("publish") == count
    assert (await (await client.trigger("scan")).wait(WITHIN_S, **options)).result_json == "publish"
    ended = await (await client.trigger_many(many)).wait(WITHIN_S, **options)
    ended += await asyncio.to_thread(lambda: blocking.trigger_many(many).wait(WITHIN_S, **options))
    assert len({run.name for run in ended if run.result_json == "publish"}) == 4
    assert shop.started.count("publish") == 7


async def test_the_commands_exit_by_the_whole_chain_and_run_get_shows_it(shop):
    await shop.chain("scan", "convert", "publish")
    assert "default/publish/after-" in shop.tocsin("job trigger scan --wait --downstream").stdout
    assert "needs --wait" in shop.tocsin("job trigger scan --downstream", exit_code=2).stderr
    shop.failing.add("convert")
    shop.tocsin("job trigger scan --wait --downstream", exit_code=10)
    shop.tocsin("run wait scan")
    await shop.client.pause_job("publish")
    shop.failing.clear()
    run = await shop.ran("scan")
    shop.tocsin(f"run wait {run.name} --downstream --timeout 0s", exit_code=12)

    assert "chain: UNFINISHED" in shop.tocsin(f"run get {run.name}").stdout
    steps = json.loads(shop.tocsin(f"run get {run.name} -o json").stdout)["chain"]["steps"]
    assert [(step["job"], step["state"]) for step in steps] == [
        ("default/scan", "RUN_STATE_SUCCEEDED"),
        ("default/convert", "RUN_STATE_SUCCEEDED"),
        ("default/publish", "RUN_STATE_PENDING"),
    ]


# -- shapes


async def test_a_failure_is_returned_once_its_handlers_have_ended(shop):
    await shop.chain("scan", "convert", "publish")
    await shop.create("alert", after=[After("convert", "FAILURE")])
    await shop.create("tidy", after=[After("alert", "ANY")])
    assert await shop.outcome(await shop.client.trigger("scan")) == "publish SUCCEEDED"
    assert shop.started == ["scan", "convert", "publish"]

    shop.failing.add("convert")
    await shop.client.pause_job("tidy")
    run = await shop.ran("scan")
    await shop.assert_unfinished(run)
    await shop.client.resume_job("tidy")
    with pytest.raises(RunFailed, match=r"default/convert/\S+ ended as FAILED"):
        await run.wait(WITHIN_S, check=True, downstream=True)
    assert shop.started[3:] == ["scan", "convert", "alert", "tidy"]


async def test_both_sides_of_a_diamond_are_followed(shop):
    await shop.chain("scan", "left")
    await shop.create("right", after=["scan"])
    await shop.create("join", after=["left", "right"])
    await shop.client.pause_job("right")
    run = await shop.ran("scan")
    await shop.assert_unfinished(run)
    await shop.client.resume_job("right")
    assert await shop.outcome(run) == "join SUCCEEDED"
    assert shop.started.count("join") == 2


async def test_another_namespace_is_no_part_of_the_chain(shop):
    await shop.chain("scan", "other/copy", "other/index")
    await shop.client.pause_job("other/index")
    run = await shop.ran("scan")
    assert await shop.outcome(run) == "scan SUCCEEDED"
    (copy,) = await shop.cluster.runs("other/copy")
    steps = (await shop.client.get_chain(copy.name)).steps
    assert [step.job for step in steps] == ["other/copy", "other/index"]


async def test_a_truncated_chain_has_no_verdict_but_a_wait_follows_all_of_it(shop, monkeypatch):
    monkeypatch.setattr(chains, "STEPS_MAX", 1)
    await shop.chain("scan", "convert", "publish")
    shop.failing.add("publish")
    run = await shop.ran("scan")
    chain = await shop.client.get_chain(run.name)
    assert (chain.state, chain.truncated) == ("UNKNOWN", True)
    assert (await run.wait(WITHIN_S, downstream=True)).state == "FAILED"


# -- repairs and failovers


async def test_after_a_repair_only_the_followers_of_the_new_end_count(shop):
    await shop.chain("scan", "convert", "publish")
    await shop.create("tidy", after=[After("convert", "ANY")])
    shop.failing |= {"convert", "tidy"}
    run = await shop.ran("scan")
    assert await shop.outcome(run) == "convert FAILED"
    shop.failing.clear()
    await shop.client.pause_job("publish")
    await shop.client.repair_undone("default/convert")
    await shop.cluster.advance(1)
    await shop.assert_unfinished(run)
    await shop.client.resume_job("publish")
    assert await shop.outcome(run) == "tidy SUCCEEDED"
    assert shop.started.count("publish") == 1


async def test_a_repair_of_tolerated_parts_keeps_the_follower_of_the_first_success(shop):
    nightly = {"schedules": [Cron("0 1 * * *")], "latest_only": False}
    bill = Job(name="bill", handler="split", parts=["_list"], tolerate=1, **nightly)
    await shop.client.apply_job(bill)
    await shop.create("report", after=["bill"])
    await shop.client.pause_job("report")
    shop.failing.add("us")
    await shop.cluster.advance("14h")
    (run,) = await shop.cluster.runs("bill")
    shop.failing.clear()
    await shop.client.repair_undone("default/bill")
    await shop.cluster.advance(1)
    assert shop.started == ["bill"] * 3
    await shop.assert_unfinished(run)
    await shop.client.resume_job("report")
    assert await shop.outcome(run) == "report SUCCEEDED"


@pytest.mark.parametrize("nodes", [3])
async def test_a_wait_continues_through_a_failover(shop):
    await shop.chain("scan", "convert", "publish")
    await shop.client.pause_job("convert")
    waiting = asyncio.create_task((await shop.ran("scan")).wait(WITHIN_S, downstream=True))
    await shop.cluster.advance(1)
    await shop.cluster.kill_leader()
    assert not waiting.done()
    await shop.client.resume_job("convert")
    await shop.cluster.advance(5)
    assert (await waiting).result_json == "publish"


# -- evictions


@either_way
async def test_an_evicted_follower_is_read_from_the_archive_or_is_unknown(shop, has_archive):
    await shop.create("scan")
    await shop.create("convert", after=["scan"], keep_runs=1)
    await shop.create("publish", after=["convert"])
    shop.failing.add("publish")
    run = await shop.ran("scan")
    await shop.ran("scan")
    if has_archive:
        assert await shop.outcome(run) == "publish FAILED"
    else:
        await shop.assert_unknown(run, "default/convert .* no longer kept")


@archived
async def test_an_evicted_follower_with_an_unusual_name_is_found(shop):
    """The jobs of one deploy share a uid, so a follower of two of them gets a suffix."""
    await shop.client.apply_jobs([Job(name=name, handler="work") for name in ("eu", "us")])
    await shop.create("index", after=["eu", "us"], keep_runs=1)
    run = await shop.ran("eu")
    await shop.ran("us")
    last = await run.wait(WITHIN_S, downstream=True)
    assert (last.upstream, last.archived) == (run.name, True)


@archived
async def test_get_run_finds_a_run_that_has_left_memory(shop):
    await shop.create("scan", keep_runs=1)
    run = await shop.client.trigger("scan", key="7")
    await shop.cluster.advance(1)
    await shop.ran("scan")
    assert (await shop.client.get_run(run.name)).archived
    assert (await shop.client.get_by_key("scan", "7")).name == run.name
    with pytest.raises(NotFound):
        await shop.client.get_run(run.name, with_archived=False)


# -- edits


async def test_a_follower_still_counts_after_an_edit_has_removed_its_after(shop):
    await shop.chain("scan", "convert")
    shop.failing.add("convert")
    run = await shop.ran("scan")
    await shop.create("convert")
    assert await shop.outcome(run) == "convert FAILED"


@either_way
async def test_a_follower_that_is_evicted_after_such_an_edit_is_not_forgotten(shop, has_archive):
    await shop.create("scan")
    await shop.create("convert", after=["scan"], keep_runs=1)
    run = await shop.ran("scan")
    await shop.create("convert", keep_runs=1)
    await shop.ran("convert")
    if has_archive:
        assert await shop.outcome(run) == "convert SUCCEEDED"
    else:
        await shop.assert_unknown(run, "no longer kept")


@pytest.mark.parametrize("is_scan_archived", [False, True])
@either_way
async def test_a_follower_that_is_deleted_after_such_an_edit_is_no_success(
    shop, has_archive, is_scan_archived
):
    await shop.create("scan", keep_runs=1 if has_archive and is_scan_archived else 10)
    await shop.create("convert", after=["scan"])
    shop.failing.add("convert")
    run = await shop.ran("scan")
    await shop.create("convert")
    await shop.client.delete_job("convert")
    await shop.ran("scan")
    assert shop.started == ["scan", "convert", "scan"]
    if has_archive:  # A deletion keeps the archived runs.
        assert await shop.outcome(run) == "convert FAILED"
    else:
        await shop.assert_unknown(run, "default/convert")


async def test_the_followers_of_an_earlier_end_are_no_steps_after_a_retry(shop):
    await shop.create("scan")
    await shop.create("alert", after=[After("scan", "FAILURE")])
    shop.failing.add("scan")
    run = await shop.ran("scan")
    await shop.create("alert")
    await shop.client.delete_job("alert")
    shop.failing.clear()
    await shop.client.retry_runs([run.name])
    assert await shop.outcome(run) == "scan SUCCEEDED"
    assert shop.started == ["scan", "alert", "scan"]


async def test_an_edit_that_adds_after_later_adds_no_step(shop):
    await shop.create("scan")
    await shop.create("convert")
    run = await shop.ran("scan")
    await shop.create("convert", after=["scan"])
    assert await shop.outcome(run) == "scan SUCCEEDED"


async def test_a_forgotten_definition_is_unknown(shop, monkeypatch):
    monkeypatch.setattr(ledger, "SPANS_MAX", 1)
    await shop.create("scan")
    await shop.create("alert", after=[After("scan", "FAILURE")])
    run = await shop.ran("scan")
    await shop.create("alert", after=[After("scan", "FAILURE")], priority=1)
    assert await shop.outcome(run) == "scan SUCCEEDED"
    await shop.create("alert", after=[After("scan", "FAILURE")], priority=2)
    await shop.assert_unknown(run, "has been changed")


async def test_jobs_that_were_created_later_or_changed_earlier_do_not_count(shop):
    await shop.chain("scan", "old")
    await shop.create("gone", after=["scan"])
    await shop.create("old")
    await shop.client.delete_job("gone")
    await shop.cluster.advance(1)
    run = await shop.ran("scan")
    await shop.create("new", after=["scan"])
    await shop.create("brief", after=["scan"])
    await shop.client.delete_job("brief")
    assert await shop.outcome(run) == "scan SUCCEEDED"
    assert shop.started == ["scan"]


@pytest.mark.parametrize("returns", [False, True])
@either_way
async def test_a_follower_that_is_deleted_before_it_has_run_is_no_success(
    shop, has_archive, returns
):
    await shop.chain("scan", "convert")
    await shop.client.pause_job("convert")
    run = await shop.ran("scan")
    await shop.client.delete_job("convert", cancel_active_runs=True)
    await shop.cluster.advance(1)
    if returns:
        await shop.create("convert", after=["scan"])
    if has_archive:
        assert await shop.outcome(run) == "convert CANCELLED"
    else:
        await shop.assert_unknown(run, "default/convert")
    assert shop.started == ["scan"]


async def test_a_missed_follower_is_no_success_until_it_is_repaired(shop):
    await shop.chain("scan", "convert")
    await shop.create("convert")
    run = await shop.ran("scan")
    await shop.create("convert", after=["scan"])
    await shop.assert_unknown(run, "listed as undone")
    shop.tocsin("job repair convert --gap --yes")
    assert await shop.outcome(run) == "convert SUCCEEDED"
    assert shop.started == ["scan", "convert"]


async def test_a_follower_that_an_edit_detaches_from_a_waiting_run_is_no_success(shop):
    await shop.chain("scan", "convert")
    await shop.client.pause_job("scan")
    run = await shop.ran("scan")
    await shop.create("convert")
    await shop.client.resume_job("scan")
    await run.wait(WITHIN_S)
    await shop.assert_unknown(run, "listed as undone")


# -- merged followers


async def test_a_follower_that_a_hold_has_merged_counts_for_each_run(shop, monkeypatch):
    monkeypatch.setattr(holds, "HELD_MAX", 1)
    await shop.create("scan", schedules=[Cron("0 * * * *")])
    await shop.create("convert", after=["scan"])
    await shop.client.pause_job("convert")
    await shop.cluster.advance("190m")
    runs = await shop.cluster.runs("scan")
    assert (len(runs), len(await shop.cluster.runs("convert"))) == (3, 1)
    await shop.assert_unfinished(runs[1])
    await shop.client.resume_job("convert")
    ended = await shop.client.wait_for_runs(runs, WITHIN_S, check=True, downstream=True)
    assert [run.job for run in ended] == ["default/convert"] * 3
    assert shop.started.count("convert") == 1


@pytest.mark.parametrize("keep_runs", [10, 2])
async def test_each_day_of_a_merged_run_is_followed(shop, monkeypatch, keep_runs):
    async def stalled(self, name):
        return False

    monkeypatch.setattr(_waiting, "PAUSE", 0.01)
    worker, days = Worker(app="shop", queue="own"), []

    @worker.job(cron="0 1 * * *")
    async def scan(): ...

    @worker.job(after=[scan], params={"day": "today"}, keep_runs=keep_runs)
    async def report(day: str):
        days.append(day)

    await worker.sync_async(shop.client)
    await shop.cluster.advance("3d")
    with monkeypatch.context() as patch:
        patch.setattr(MergedPeriods, "_step", stalled)
        await shop.cluster.serve(worker)
        await shop.cluster.advance(20)
        (run,) = await shop.cluster.runs("scan")
        await shop.assert_unfinished(run)
    await shop.cluster.advance(5)
    assert len(days) == 3
    if keep_runs > 2:
        assert await shop.outcome(run) == "report SUCCEEDED"
        assert len((await shop.client.get_chain(run.name)).steps) == 4
    else:
        await shop.assert_unknown(run, "no longer kept")
