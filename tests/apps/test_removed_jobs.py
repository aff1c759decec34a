"""No deploy, rename or rollback destroys accepted work. Each test judges by the handlers' calls."""

import asyncio
from collections import Counter
from datetime import UTC, datetime

import pytest

from tocsin import Job, Notify, Permanent, Trigger, Worker
from tocsin._deploy import sync
from tocsin.errors import NotFound, SyncError
from tocsin.testing import Cluster

SIZES = [3, 25, pytest.param(130, marks=pytest.mark.slow)]
HOURLY = {"cron": "0 * * * *"}
EACH_HOUR = HOURLY | {"latest_only": False}


class Shop:
    """An application with the job `other`, and the jobs that a release adds to it."""

    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.done, self.alerts = [], []
        self.is_broken = False

    async def work(self, ctx, order: int = 0):
        if self.is_broken:
            raise Permanent("the bank is down")
        label = ctx.nominal_time.hour if ctx.nominal_time else order
        self.done.append((ctx.job.removeprefix("shop/"), label))

    async def notify(self, ctx, **_):
        self.alerts.append(ctx.event)

    def release(self, **jobs):
        worker = Worker(app="shop", namespace="shop")

        async def work(ctx, order: int = 0):
            await self.work(ctx, order)

        for name, options in {"other": {}, **jobs}.items():
            worker.job(name, handler=name, **options)(work)
        return worker

    async def serve(self, *handlers):
        worker = Worker()
        for name in handlers:
            worker.add_handler(name, self.work)
        return await self.cluster.serve(worker)

    async def deploy(self, force=False, **jobs):
        return await self.release(**jobs).sync_async(self.client, force=force)

    async def refunds(self, orders, **options):
        triggers = [Trigger("shop/refund", args={"order": each}, **options) for each in orders]
        await self.client.trigger_many(triggers)

    async def subscribe(self):
        worker = Worker()
        worker.add_handler("page", self.notify)
        await self.cluster.serve(worker)
        await self.client.create_job(
            Job(name="shop/ops", handler="page", notify=Notify(events=["blocked"]))
        )

    async def rows(self):
        return [(row.kind, row.quiet) for row in await self.client.list_undone("shop/")]

    async def exists(self, name):
        try:
            return bool(await self.client.get_job(f"shop/{name}"))
        except NotFound:
            return False

    async def await_deletions(self, *, of_tasks=False):
        """The leader checks twice, some minutes apart. A task first stays for a day."""
        await self.cluster.advance("1d" if of_tasks else 0)
        for _ in range(2):
            await self.cluster.advance("5m")

    async def pause(self):
        await self.client.pause_queue("shop", kind="NAMESPACE")

    async def resume(self):
        await self.client.resume_queue("shop", kind="NAMESPACE")

    def labels(self, job):
        return sorted(label for name, label in self.done if name == job)


@pytest.fixture
async def shop():
    async with Cluster.embedded(now="2027-01-01T00:30:00Z", patience=60) as cluster:
        yield Shop(cluster)


@pytest.mark.parametrize("count", SIZES)
async def test_failed_runs_outlast_a_rename_and_its_rollback(shop, count):
    await shop.serve("refund")
    await shop.deploy(refund={})
    shop.is_broken = True
    await shop.refunds(range(count), delay="1m")
    await shop.cluster.advance("10m")
    plan = await shop.release(pay_back={}).sync_async(shop.client, dry_run=True, force=True)
    report = await shop.deploy(force=True, pay_back={})
    assert plan.paused == report.paused == {"shop/refund": 0}
    assert f"retired until its work is done, keeping {count} failed runs" in str(report)
    await shop.cluster.advance("1h")
    assert await shop.rows() == [("failed", False)] * count
    assert (await shop.deploy(refund={})).resumed == ("shop/refund",)
    shop.is_broken = False
    await shop.client.repair_undone("shop/")
    await shop.cluster.advance("1h")
    assert shop.labels("refund") == list(range(count))
    assert await shop.exists("refund")


@pytest.mark.parametrize("count", SIZES)
async def test_a_rollback_holds_and_lists_triggered_runs_until_their_job_returns(shop, count):
    await shop.serve("refund")
    await shop.subscribe()
    await shop.deploy(refund={})
    await shop.pause()
    await shop.refunds(range(count))
    await shop.refunds([count], delay="1d")
    assert "reconcile" not in str(await shop.deploy())
    await shop.client.reconcile_runs("shop")
    await shop.resume()
    await shop.refunds([count + 1])  # An old web process still calls it.
    await shop.cluster.advance("1h")
    assert shop.done == []
    assert sorted(await shop.rows()) == [("removed", False)] * (count + 1) + [("removed", True)]
    assert not (await shop.client.repair_undone("shop/")).complete
    assert any("shop/refund was removed" in repr(each) for each in shop.alerts)
    await shop.deploy(refund={})
    await shop.cluster.advance("1d")
    assert shop.labels("refund") == list(range(count + 2))
    assert await shop.rows() == []


@pytest.mark.parametrize("count", SIZES)
async def test_a_retired_job_finishes_its_timers_and_is_then_deleted(shop, count):
    await shop.serve("refund")
    await shop.deploy(refund={})
    await shop.refunds(range(count), delay="1h")
    await shop.deploy()
    await shop.refunds([count], delay="2h")
    await shop.client.reconcile_runs("shop")  # It belongs to the rollback of something else.
    await shop.cluster.advance("119m")
    assert await shop.rows() == []
    await shop.cluster.advance("2m")
    assert shop.labels("refund") == list(range(count + 1))
    assert await shop.exists("refund")
    await shop.await_deletions(of_tasks=True)
    assert not await shop.exists("refund")


@pytest.mark.parametrize("count", SIZES)
async def test_timers_without_a_worker_are_listed_and_page_once_due(shop, count):
    await shop.subscribe()
    await shop.serve("other")
    await shop.deploy(refund={})
    await shop.refunds(range(count), delay="3h")
    await shop.deploy()
    await shop.cluster.advance("2h")
    assert (await shop.rows(), shop.alerts) == ([("removed", True)] * count, [])
    await shop.cluster.advance("2h")
    rows = await shop.client.list_undone("shop/")
    assert [(row.reason, row.quiet) for row in rows] == [("job removed", False)] * count
    assert [each.kind for each in shop.alerts] == ["BLOCKED"]
    await shop.client.dismiss("shop/refund", run=rows[0].run)
    assert len(await shop.rows()) == count - 1
    await shop.client.dismiss("shop/refund")
    assert await shop.rows() == []
    await shop.await_deletions(of_tasks=True)
    assert not await shop.exists("refund")


async def test_a_latest_only_job_is_deleted_with_its_times(shop):
    await shop.serve("tidy")
    await shop.deploy(tidy=HOURLY)
    shop.is_broken = True
    await shop.cluster.advance("1h")
    await shop.pause()
    await shop.cluster.advance("1h")
    assert (await shop.deploy()).deleted == ("shop/tidy",)


async def test_a_retired_latest_only_job_keeps_only_its_triggered_runs(shop):
    await shop.serve("refund")
    await shop.deploy(refund=HOURLY)
    await shop.pause()
    await shop.cluster.advance("1h")
    await shop.refunds([77])
    await shop.deploy()
    await shop.resume()
    await shop.cluster.advance("2h")
    await shop.deploy(refund=HOURLY)
    await shop.cluster.advance("10m")
    assert shop.done == [("refund", 77)]


@pytest.mark.parametrize("reconciles", [False, True])
async def test_the_times_of_a_rolled_back_job_never_run(shop, reconciles):
    await shop.serve("purge")
    await shop.deploy(purge=EACH_HOUR)
    await shop.pause()
    await shop.cluster.advance("2h")
    assert "tocsin job reconcile shop/" in str(await shop.deploy())
    if reconciles:
        await shop.client.reconcile_runs("shop")
    await shop.resume()
    await shop.await_deletions()
    assert shop.done == []
    assert await shop.rows() == ([] if reconciles else [("removed", False)] * 2)
    assert await shop.exists("purge") is not reconciles


@pytest.mark.parametrize("later", [EACH_HOUR, EACH_HOUR | {"cron": "5 * * * *"}])
async def test_the_times_of_a_retirement_are_a_gap_that_another_name_may_have_done(shop, later):
    await shop.serve("bill", "invoice")
    await shop.deploy(bill=EACH_HOUR)
    shop.is_broken = True
    await shop.cluster.advance("1h")
    shop.is_broken = False
    await shop.deploy(force=True, invoice=EACH_HOUR)
    await shop.cluster.advance("2h")
    assert "created shop/invoice, which may have done" in str(await shop.deploy(bill=later))
    await shop.client.repair_undone("shop/")
    await shop.cluster.advance("1h")
    assert (shop.labels("bill"), shop.labels("invoice")) == ([1, 4], [2, 3])
    (gap,) = await shop.client.list_undone("shop/")
    assert (gap.kind, gap.count, gap.created_jobs) == ("gap", 2, ("shop/invoice",))
    await shop.client.repair_undone("shop/bill", gap=True)
    await shop.cluster.advance("1m")
    assert (shop.labels("bill"), await shop.rows()) == ([1, 2, 3, 4], [])


@pytest.mark.parametrize("removed", [{"report"}, {"bill", "report"}], ids=["follower", "both"])
async def test_a_retired_follower_does_not_run_and_gets_each_missed_time_once(shop, removed):
    jobs = {"bill": EACH_HOUR, "report": {"after": "shop/bill"}}
    await shop.serve("bill", "report")
    await shop.deploy(**jobs)
    for name in removed:
        await shop.client.trigger(f"shop/{name}", delay="30d")
    await shop.deploy(**{name: jobs[name] for name in jobs.keys() - removed})
    await shop.cluster.advance("2h")
    assert shop.labels("report") == []
    await shop.deploy(**jobs)
    assert await shop.rows() == [("gap", False)]
    await shop.client.repair_undone("shop/", gap=True)
    await shop.cluster.advance("1h")
    assert shop.labels("bill") == shop.labels("report") == [1, 2, 3]


@pytest.mark.parametrize("is_retired", [False, True])
@pytest.mark.parametrize("kept_count", [100, 2])
async def test_a_follower_that_returns_gets_the_triggered_runs_that_it_missed(
    shop, is_retired, kept_count
):
    followed = []
    worker = Worker()
    worker.add_handler("mail", lambda ctx: followed.append(ctx.upstream_run[-1]))
    await shop.cluster.serve(worker)
    await shop.serve("refund")

    async def refund(*orders):
        for order in orders:
            await shop.client.trigger("shop/refund", request_id=order)
            await shop.cluster.advance(5)

    jobs = {"refund": {"keep_runs": kept_count}, "mail": {"after": "shop/refund"}}
    await shop.deploy(**jobs)
    await refund("a")
    if is_retired:
        await shop.client.trigger("shop/mail", delay="30d")
    await shop.deploy(refund=jobs["refund"])
    await refund("b", "c", "d")
    assert "did not follow" in str(await shop.deploy(**jobs))
    await refund("e")
    await shop.client.repair_undone("shop/")
    await shop.cluster.advance(5)
    assert followed == ["a", "e"]
    for _ in range(2):
        await shop.client.repair_undone("shop/", gap=True)
        await shop.cluster.advance(5)
    is_complete = kept_count > 2
    assert sorted(followed) == list("abcde" if is_complete else "acde")
    assert await shop.rows() == ([] if is_complete else [("older", False)])


async def test_a_rename_with_waiting_work_is_refused_and_its_advice_keeps_the_job(shop):
    await shop.deploy(refund={})
    await shop.refunds([1], delay="1h")
    with pytest.raises(SyncError, match=r'1 future timer.*with name="refund"\.'):
        await shop.deploy(pay_back={})
    assert not await shop.exists("pay_back")
    assert not (await shop.client.get_job("shop/refund")).paused


@pytest.mark.parametrize("way", ["force", "pause", "return"])
async def test_a_rename_passes_with_force_or_in_a_rollback(shop, way):
    if way == "return":
        await shop.deploy(pay_back={})
    await shop.deploy(refund={})
    await shop.refunds([1], delay="1h")
    if way == "pause":
        await shop.pause()
    assert (await shop.deploy(force=way == "force", pay_back={})).paused == {"shop/refund": 1}
    assert (await shop.deploy(pay_back={}, new={})).created == ("shop/new",)


def at(*hours):
    return [datetime(2027, 1, 1, hour, tzinfo=UTC).isoformat() for hour in hours]


@pytest.mark.parametrize(
    ("schedule", "hours"),
    [
        ({"at": at(1)[0]}, [1]),
        ({"at": at(1)[0], "start_deadline": "10m"}, [1]),
        ({"schedules": [{"at": each} for each in at(1, 4)], "misfire": "all"}, [1, 4]),
        (HOURLY | {"max_runs": 1}, [1]),
        (HOURLY | {"max_runs": 2, "latest_only": True}, [1, 3]),
        ({"fixed_delay": "10m", "max_runs": 1}, [0]),
    ],
)
async def test_a_removed_job_that_returns_repeats_none_of_its_runs(shop, schedule, hours):
    await shop.serve("bonus")
    await shop.deploy(bonus=schedule)
    await shop.cluster.advance("1h")
    assert (await shop.deploy()).deleted == ("shop/bonus",)
    await shop.cluster.advance("1h")
    report = await shop.deploy(bonus=schedule)
    assert not any("afresh" in each or "will not run" in each for each in report.warnings)
    await shop.cluster.advance("5h")
    assert shop.labels("bonus") == hours


@pytest.mark.parametrize(
    ("schedules", "absence", "hours"),
    [
        ([{"every": "4h"}], "1h", [4, 8, 12, 16]),
        ([{"every": "4h"}], "9h", [4, 8, 12, 16]),
        ([{"every": "4h"}, {"every": "6h"}], "9h", [4, 6, 8, 12, 16, 18]),
        ([{"every": "4h"}, {"cron": "0 13 * * *"}], "9h", [4, 8, 12, 13, 16]),
    ],
)
async def test_a_removed_interval_that_returns_keeps_its_phase(shop, schedules, absence, hours):
    bill = {"schedules": schedules, "latest_only": False}
    await shop.serve("bill")
    await shop.deploy(bill=bill)
    await shop.cluster.advance("5h")
    assert (await shop.deploy()).deleted == ("shop/bill",)
    await shop.cluster.advance(absence)
    await shop.deploy(bill=bill)
    await shop.client.repair_undone("shop/", gap=True)
    await shop.cluster.advance(f"{14 - int(absence[0])}h")
    assert shop.labels("bill") == hours
    assert await shop.rows() == []


@pytest.mark.parametrize("by_name", [True, False])
async def test_a_job_starts_afresh_after_a_deletion_by_name_or_with_another_schedule(shop, by_name):
    await shop.serve("bonus")
    await shop.deploy(bonus=HOURLY | {"max_runs": 1})
    await shop.cluster.advance("1h")
    await (shop.client.delete_job("shop/bonus") if by_name else shop.deploy())
    await shop.deploy(bonus={"cron": "0 * * * *" if by_name else "0 2 * * *", "max_runs": 1})
    await shop.cluster.advance("3h")
    assert shop.labels("bonus") == [1, 2]


async def test_a_one_off_run_that_still_waits_is_kept(shop):
    await shop.deploy(bonus={"at": at(1)[0]})
    await shop.cluster.advance("1h")
    await shop.deploy()
    await shop.cluster.advance("1h")
    await shop.deploy(bonus={"at": at(1)[0]})
    await shop.serve("bonus")
    await shop.cluster.advance("1m")
    assert shop.labels("bonus") == [1]


async def test_removing_a_scheduled_job_fails_on_warning_only_once(shop):
    await shop.deploy(bill=HOURLY, refund={})
    with pytest.raises(SyncError, match="shop/bill is a scheduled job") as refusal:
        await shop.release().sync_async(shop.client, fail_on_warning=True)
    assert len(refusal.value.refusals) == 1
    assert "warning: shop/bill is a scheduled job" in str(await shop.deploy())
    await shop.release().sync_async(shop.client, fail_on_warning=True)


@pytest.mark.parametrize("step", ["validate_all", "_apply"])
async def test_equal_syncs_at_once_all_succeed(shop, monkeypatch, step):
    """Another sync does all of its work just before this one validates or stores its jobs."""
    real = getattr(sync, step)

    async def overtaken(own, other):
        def after_other(client, *arguments, **options):
            monkeypatch.setattr(sync, step, real)
            shop.release(**other).sync(client)
            return real(client, *arguments, **options)

        monkeypatch.setattr(sync, step, after_other)
        await shop.deploy(**own)

    first = {"refund": {}, "tidy": HOURLY, "bill": {"priority": 1}}
    await overtaken(first, first)
    await shop.refunds([1], delay="1h")
    second = {"bill": {"priority": 2}}
    await overtaken(second, second)
    assert (await shop.client.get_job("shop/refund")).retired
    await overtaken(first, first)
    assert not (await shop.client.get_job("shop/refund")).paused
    with pytest.raises(SyncError, match="was changed since"):
        await overtaken(first | second, first | {"bill": {"priority": 3}})


async def test_a_job_returns_although_the_cluster_deletes_it_during_the_sync(shop, monkeypatch):
    await shop.deploy(refund={}, bill={})
    for name in "refund", "bill":
        await shop.client.trigger(f"shop/{name}", delay="1h")
    await shop.deploy()
    real = sync._apply

    def after_deletion(client, plan):
        for name in "refund", "bill":
            client.delete_job(f"shop/{name}", cancel_active_runs=True)
        return real(client, plan)

    monkeypatch.setattr(sync, "_apply", after_deletion)
    await shop.deploy(refund={}, bill={"priority": 2})
    assert await asyncio.gather(shop.exists("refund"), shop.exists("bill")) == [True, True]


@pytest.mark.slow
@pytest.mark.parametrize("is_rollback", [False, True])
async def test_a_retired_job_keeps_its_backlog_beyond_the_waiting_runs(shop, is_rollback):
    minutely = {"cron": "* * * * *", "latest_only": False}
    await shop.deploy(bill=minutely)
    await shop.cluster.advance("130m")
    if is_rollback:
        await shop.pause()
    await shop.deploy()
    await shop.resume()
    await shop.await_deletions()
    assert ("skipped", False) in await shop.rows()
    if is_rollback:
        await shop.deploy(bill=minutely | {"cron": "0 0 1 6 *"})
    await shop.serve("bill")
    await shop.cluster.advance("1m")
    await shop.client.repair_undone("shop/")
    await shop.cluster.advance("1m")
    assert Counter(shop.labels("bill")) == {0: 29, 1: 60, 2: 41}


async def test_a_retired_job_keeps_the_times_of_a_pause_after_failures(shop):
    await shop.serve("bill")
    await shop.deploy(bill=EACH_HOUR | {"pause_after_failures": 1})
    shop.is_broken = True
    await shop.cluster.advance("3h")
    shop.is_broken = False
    await shop.deploy()
    await shop.cluster.advance("1h")
    await shop.deploy(bill=EACH_HOUR)
    await shop.client.repair_undone("shop/")
    await shop.cluster.advance("1m")
    assert (shop.labels("bill"), await shop.rows()) == ([1, 2, 3], [("gap", False)])


async def test_a_new_leader_completes_the_deletion_of_a_retired_job():
    async with Cluster.embedded(nodes=3, patience=60) as cluster:
        shop = Shop(cluster)
        await shop.serve("refund")
        await shop.deploy(refund={})
        await shop.refunds([1], delay="1m")
        await shop.deploy()
        await cluster.kill_leader()
        await cluster.advance("2m")
        await shop.await_deletions(of_tasks=True)
        assert (shop.labels("refund"), await shop.exists("refund")) == ([1], False)


@pytest.mark.parametrize("is_served", [False, True])
async def test_an_idle_task_accepts_the_triggers_of_old_code_for_a_day(shop, is_served):
    await shop.deploy(refund={})
    dry_run = await shop.release(repay={}).sync_async(shop.client, dry_run=True)
    report = await shop.deploy(repay={})
    assert dry_run.paused == report.paused == {"shop/refund": 0}
    assert "shop/refund: retired for a day" in str(report)
    await shop.cluster.advance("23h")
    await shop.deploy(repay={})
    await shop.refunds([7])
    if not is_served:
        await shop.cluster.advance("2h")
        assert await shop.rows() == [("removed", False)]
    await shop.serve("refund")
    await shop.cluster.advance("1h")
    assert shop.labels("refund") == [7]
    await shop.await_deletions()
    await shop.await_deletions()
    assert not await shop.exists("refund")
