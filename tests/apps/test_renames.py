"""The advice for a renamed function, followed in each environment and judged by handler calls."""

import re

import pytest

from tocsin import Snooze, SyncError, Worker
from tocsin.testing import Cluster
from tocsin.worker._declaring import _application

STAGES = "staging", "production"


@pytest.fixture
async def cluster():
    async with Cluster.embedded(now="2027-01-01T00:30:00Z", patience=60) as cluster:
        yield cluster


class Release:
    """One version of an application in one environment, as in the guide to staging."""

    def __init__(self, stage, calls, **functions):
        """`functions` has the options of each function, by its name."""
        self.worker = Worker(app=f"shop-{stage}", namespace=stage, queue=stage)
        for name, options in functions.items():
            self.worker.job(**options)(recording(name, calls))


def recording(name, calls):
    async def function(ctx, customer: str = ""):
        calls.append((ctx.job, name, customer, ctx.checkpoint))
        if customer == "slow" and not ctx.checkpoint:
            await ctx.save_checkpoint_async(b"half")
            raise Snooze(3 * 3_600)

    function.__name__ = function.__qualname__ = name
    return function


async def remind(cluster, stage, customer, delay):
    await cluster.client.trigger(f"{stage}/remind", args={"customer": customer}, delay=delay)


async def advised_options(cluster, release):
    with pytest.raises(SyncError, match="After a rename") as refusal:
        await release.worker.sync_async(cluster.client)
    return dict(re.findall(r'(\w+)="([^"]*)"', str(refusal.value)))


@pytest.mark.parametrize("first", ["sync", "workers"])
async def test_the_advice_from_staging_keeps_every_timer_in_both_environments(cluster, first):
    calls, old = [], {}
    for stage in STAGES:
        old[stage] = Release(stage, calls, remind={}).worker
        await old[stage].sync_async(cluster.client)
        await cluster.serve(old[stage])
        for customer, delay in ("slow", 0), ("during", "1h"), ("after", "2h"):
            await remind(cluster, stage, customer, delay)
    await cluster.advance("1m")
    calls.clear()
    options = await advised_options(cluster, Release("staging", calls, send_reminder={}))
    assert options == {"name": "remind"}

    new = {stage: Release(stage, calls, send_reminder=options).worker for stage in STAGES}

    async def sync():
        for stage in STAGES:
            report = await new[stage].sync_async(cluster.client, fail_on_warning=True)
            assert report.unchanged == (f"{stage}/remind",)

    async def workers():
        for stage in STAGES:
            old[stage].drain()
            await cluster.serve(new[stage])

    steps = (sync, workers) if first == "sync" else (workers, sync)
    await steps[0]()
    await cluster.advance("1h")
    await steps[1]()
    await cluster.advance("3h")
    for stage in STAGES:
        job = f"{stage}/remind"
        assert [call[1:] for call in calls if call[0] == job] == [
            ("remind" if first == "sync" else "send_reminder", "during", b""),
            ("send_reminder", "after", b""),
            ("send_reminder", "slow", b"half"),
        ]
        assert (await cluster.client.get_job(job)).handler == f"shop-{stage}.remind"


async def test_a_job_that_always_had_a_name_keeps_the_handler_of_its_function(cluster):
    for expected in "created", "unchanged":
        release = Release("staging", [], send_reminder={"name": "remind"})
        assert getattr(await release.worker.sync_async(cluster.client), expected)
        job = await cluster.client.get_job("staging/remind")
        assert job.handler == "shop-staging.send_reminder"


async def test_the_advice_also_keeps_the_timers_of_a_job_whose_function_had_another_name(cluster):
    calls = []
    await Release("staging", calls, mail={"name": "remind"}).worker.sync_async(cluster.client)
    await remind(cluster, "staging", "ann", "1h")
    options = await advised_options(cluster, Release("staging", calls, nudge={}))
    worker = Release("staging", calls, nudge=options).worker
    await worker.sync_async(cluster.client)
    await cluster.serve(worker)
    await cluster.advance("2h")
    assert calls == [("staging/remind", "nudge", "ann", b"")]


async def test_a_name_outside_the_applications_namespace_is_advised_in_full(cluster):
    await Release("staging", [], a={"name": "ops/a"}).worker.sync_async(cluster.client)
    await cluster.client.trigger("ops/a", delay="1h")
    options = await advised_options(cluster, Release("staging", [], b={"name": "ops/b"}))
    assert options == {"name": "ops/a"}


@pytest.mark.parametrize("order", [1, -1])
async def test_a_function_keeps_its_own_name_although_another_job_has_it(cluster, order):
    calls = []
    functions = [("send", {"name": "remind"}), ("remind", {"name": "nudge"})][::order]
    worker = Release("staging", calls, **dict(functions)).worker
    for _ in range(2):
        await worker.sync_async(cluster.client)
    await cluster.serve(worker)
    for job in "remind", "nudge":
        await cluster.client.trigger(f"staging/{job}")
        await cluster.advance(1)
    assert [call[:2] for call in calls] == [("staging/remind", "send"), ("staging/nudge", "remind")]


async def test_a_new_function_cannot_take_a_name_that_old_workers_give_to_another(cluster):
    functions = {"send": {"name": "remind"}}
    await Release("staging", [], **functions).worker.sync_async(cluster.client)
    clashing = Release("staging", [], **functions, remind={"name": "nudge"})
    with pytest.raises(SyncError, match="with the function of staging/remind"):
        await clashing.worker.sync_async(cluster.client, force=True)
    fixed = Release("staging", [], **functions, remind={"name": "nudge", "handler": "nudge"})
    assert (await fixed.worker.sync_async(cluster.client)).created == ("staging/nudge",)


async def test_a_new_job_cannot_take_the_work_of_another_by_its_name(cluster):
    await Release("staging", [], bill={"name": "old"}).worker.sync_async(cluster.client)
    await cluster.client.trigger("staging/old", delay="1h")
    with pytest.raises(SyncError, match="under which staging/old has work left"):
        await Release("staging", [], charge={"name": "bill"}).worker.sync_async(
            cluster.client, force=True
        )
    calls = []
    fixed = Release("staging", calls, charge={"name": "bill", "handler": "charge"}).worker
    await fixed.sync_async(cluster.client, force=True)
    await cluster.serve(fixed)
    await cluster.advance("2h")
    assert calls == []


async def test_a_worker_without_room_for_aliases_still_runs_every_timer(cluster, monkeypatch):
    monkeypatch.setattr(_application, "HANDLERS_MAX", 1)
    calls = []
    await Release("staging", calls, remind={}).worker.sync_async(cluster.client)
    await remind(cluster, "staging", "ann", "1h")
    worker = Release("staging", calls, send={"name": "remind"}).worker
    await worker.sync_async(cluster.client)
    await cluster.serve(worker)
    await cluster.advance("2h")
    assert calls == [("staging/remind", "send", "ann", b"")]
    (serving,) = await cluster.client.list_workers()
    assert list(serving.handlers) == ["shop-staging.send"]
