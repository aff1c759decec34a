"""A run that keeps its job's later work from running blocks the job (troubleshooting.md).

Time cannot jump while a run is leased, so a "minute" lasts two seconds in these tests.
Allowances keep their real length, so that this rule is tested alone.
"""

from datetime import UTC, datetime, timedelta

import pytest

from tests.features.test_blocked_events import BLOCKED, UNBLOCKED, Site
from tests.support.problems import blocked, blocking
from tocsin import Cron, Job, RetryPolicy, Snooze, Worker
from tocsin.testing import Cluster
from tocsin_node.leader import incidents
from tocsin_node.leader.blocked import progress

pytestmark = pytest.mark.slow

MINUTE = timedelta(seconds=2)
START = datetime(2027, 3, 1, tzinfo=UTC)
DAY = timedelta(days=1)
PATIENT = RetryPolicy(max_attempts=100, initial_backoff=MINUTE, max_backoff=MINUTE)


class Shop(Site):
    """The job `a` is due every five minutes. Its runs do `plan`, and then succeed."""

    async def open(self, *plan, **options):
        self.plan, self.runs = dict(enumerate(plan)), []
        await self.serve()
        usual = {"schedules": [Cron("*/10 * * * * *")], "retry_policy": PATIENT}
        await self.client.apply_job(Job(name="a", handler="work", **usual | options))

    async def serve(self):
        async def work(ctx):
            if ctx.run not in self.runs:
                self.runs.append(ctx.run)
            step = self.plan.get(self.runs.index(ctx.run), 0)
            if step == "snooze":
                raise Snooze(4 * MINUTE)
            if isinstance(step, timedelta):
                raise Snooze(step)
            if step == "fail":
                raise RuntimeError("broken")
            await self.cluster.sleep(86_000 if step == "hang" else 2 * step)

        self.serving = Worker(slots=8, host="h1")
        self.serving.add_handler("work", work)
        await self.cluster.serve(self.serving)

    async def until(self, minute):
        await self.advance(START + minute * MINUTE)

    async def stalls(self):
        return [(each.cause, each.blocked_by) for each in blocking(await self.client.get_job("a"))]

    async def expect_block(self, minute, run=0):
        await self.until(minute - 1)
        assert (await self.stalls(), self.kinds()) == ([], [])
        await self.until(minute + 1.5)
        (incident,), name = self.incidents(), self.runs[run]
        assert await self.stalls() == [("held_up", name)]
        (group,) = blocked(await self.client.list_problems())
        fix = f"tocsin job repair default/a --run {name.partition('@')[0]}"
        assert incident.fix == group.problem.advice.command == fix
        for each in (incident, group.problem):
            assert each.blocked_by == name
            assert name in each.message


@pytest.fixture
async def shop(request, monkeypatch):
    monkeypatch.setattr(progress, "FLOOR_MS", progress.FLOOR_MS // 30)
    for name in ("LOOK_MS", "LASTS_MS", "GONE_MS"):
        monkeypatch.setattr(incidents, name, getattr(incidents, name) // 30)
    async with Cluster.embedded(
        nodes=getattr(request, "param", 1), now=START + MINUTE / 2
    ) as cluster:
        shop = Shop(cluster)
        await shop.start()
        await shop.subscribe()
        yield shop
        shop.serving.abort()


@pytest.mark.parametrize(
    ("cause", "options"),
    [
        ("hang", {}),
        ("snooze", {}),
        ("fail", {}),
        ("hang", {"attempt_timeout": 10 * MINUTE}),
        ("hang", {"overlap_policy": "SKIP"}),
        ("fail", {"overlap_policy": "SKIP"}),
        ("snooze", {"overlap_policy": "QUEUE_ALL"}),
        ("snooze", {"overlap_policy": "PER_KEY"}),
        ("snooze", {"start_deadline": MINUTE}),
        ("snooze", {"parts": 2}),
        ("hang", {"parts": 2, "overlap_policy": "SKIP"}),
        ("snooze", {"each_host": True}),
        ("hang", {"each_host": True, "overlap_policy": "SKIP"}),
        ("hang", {"schedules": [], "fixed_delay": 9.5 * MINUTE}),
    ],
    ids=str,
)
async def test_the_run_is_named_after_30_minutes_and_its_fix_works(shop, cause, options):
    await shop.open(cause, **options)
    await shop.expect_block(40)
    await shop.client.cancel_runs([shop.runs[0]])
    await shop.until(43)
    assert (await shop.stalls(), shop.kinds()) == ([], [BLOCKED, UNBLOCKED])


async def test_a_daily_job_is_held_up_only_once_its_next_day_waits(shop, monkeypatch):
    monkeypatch.undo()
    await shop.open(9 * DAY, schedules=[Cron("5 0 * * *")])
    await shop.advance(DAY)
    assert await shop.stalls() == [("blocked", shop.runs[0])]
    await shop.advance(DAY / 2)
    assert await shop.stalls() == [("held_up", shop.runs[0])]
    (event,) = shop.events["default/ops"]
    assert f"{event.time:%d %H:%M}" == "01 00:36"


@pytest.mark.parametrize("delay", [None, MINUTE / 2])
async def test_a_key_is_held_up_although_its_input_keeps_changing(shop, delay):
    await shop.open("hang", schedules=[], overlap_policy="PER_KEY")
    await shop.client.trigger("a", key="k")
    await shop.until(1)
    await shop.client.trigger("a", key="other")
    for minute in (10, 20, 30, 38):
        await shop.until(minute)
        await shop.client.trigger("a", key="k", delay=delay)
    await shop.expect_block(40)


async def test_the_threshold_is_three_times_the_longest_success_with_its_snoozes(shop):
    await shop.open(16 * MINUTE, 0, "snooze")
    await shop.until(6)
    shop.plan[0] = 0
    await shop.expect_block(30 + 3 * 16, run=2)


async def test_a_run_within_finish_within_raises_nothing(shop):
    await shop.open("snooze", finish_within=50 * MINUTE)
    await shop.expect_block(55)


async def test_a_manual_retry_starts_the_count_again(shop):
    await shop.open("snooze", overlap_policy="SKIP")
    await shop.until(26)
    await shop.client.cancel_runs(shop.runs)
    await shop.until(29.9)
    await shop.client.retry_runs(shop.runs)
    await shop.expect_block(60)


@pytest.mark.parametrize(
    ("plan", "options"),
    [
        ([20] * 9, {"overlap_policy": "QUEUE_ALL"}),
        ([20, 55], {"overlap_policy": "SKIP"}),
        ([20] * 9, {"overlap_policy": "ALLOW", "max_concurrent_runs": 1}),
        ([10] * 9, {"parts": 8, "max_parallel": 1}),
        (["snooze"], {"overlap_policy": "ALLOW"}),
        (["snooze"], {"max_runs": 1}),
        (["snooze"], {"schedules": [], "fixed_delay": MINUTE, "max_runs": 1}),
    ],
    ids=str,
)
async def test_slow_or_limited_jobs_and_runs_that_delay_nothing_are_fine(shop, plan, options):
    await shop.open(*plan, **options)
    await shop.client.trigger("a", delay=DAY)
    await shop.until(80)
    assert (await shop.stalls(), shop.kinds()) == ([], [])


async def test_a_pause_raises_nothing_and_is_not_counted(shop):
    await shop.open("snooze")
    await shop.until(12)
    await shop.client.pause_job("a", hold=False)
    await shop.until(60)
    await shop.client.resume_job("a")
    await shop.expect_block(90)


async def test_a_run_is_not_blamed_for_its_missing_worker(shop):
    await shop.open("snooze")
    await shop.until(12)
    await shop.stop(shop.serving)
    await shop.until(60)
    shop.plan[0] = 5
    await shop.serve()
    await shop.until(70)
    assert [each.kind for each in shop.incidents()] == ["no_worker"]


@pytest.mark.parametrize("shop", [3], indirect=True)
@pytest.mark.parametrize("cause", ["hang", "snooze"])
async def test_a_failover_or_a_new_worker_repeats_no_event(shop, cause):
    await shop.open(cause)
    await shop.expect_block(40)
    await shop.change_leader()
    await shop.until(44.9)
    await shop.stop(shop.serving)
    await shop.serve()
    await shop.until(80)
    assert shop.kinds() == [BLOCKED]


async def test_a_job_without_an_old_run_costs_no_search(shop, monkeypatch):
    searched = []
    monkeypatch.setattr(progress, "_start_ms", searched.append)
    await shop.open(*[7] * 9)
    await shop.until(40)
    assert (await shop.stalls(), searched) == ([], [])
