"""Neither `backfill --again` nor a trigger runs a part that was dismissed for its day or time."""

import re

import pytest

from tests.support.bounds import lowered
from tests.support.nights import CUSTOMERS, Nights
from tocsin import Context, Trigger
from tocsin.testing import Cluster
from tocsin_node.core.rules.undone_work import written_off

BILL = "pay/bill"
DAY = {"day": {"type": "date", "default": "today"}}
AGAIN = "job backfill pay/bill --again --from 2027-01-01T00:00Z --to 2027-01-02T02:00Z"
OTHERS = ["acme", "initech"]


class DatedNights(Nights):
    async def work(self, ctx: Context, **params):
        self.last_params = params
        await super().work(ctx)


@pytest.fixture
async def nights():
    async with Cluster.embedded(now="2027-01-01T00:30:00Z") as cluster:
        team = DatedNights(cluster)
        await team.serve()
        yield team


async def with_globex_dismissed(nights, *, listed=False, **keys):
    """Two nights have run. In the first, globex has failed, and was dismissed."""
    parts = {} if listed else {"parts": CUSTOMERS}
    await nights.job("bill", listed=listed, **{"params": DAY} | parts | keys)
    nights.broken.add("bill 01T01 globex")
    await nights.to("01T03:00")
    nights.tocsin("job dismiss pay/bill --part globex --note 'paid by hand' --yes")
    nights.broken.clear()
    await nights.to("02T03:00")
    nights.done.clear()


async def parts_run_by(nights, line):
    nights.done.clear()
    printed = nights.tocsin(line)
    await nights.cluster.advance(60)
    return sorted(work.split()[-1] for work in nights.done), printed


@pytest.mark.parametrize("listed", [False, True])
@pytest.mark.parametrize("keep_runs", [1, 100])
async def test_again_leaves_out_the_part_of_that_night_alone(nights, listed, keep_runs):
    await with_globex_dismissed(nights, listed=listed, keep_runs=keep_runs)
    await nights.job("report", after=[BILL])
    plan = nights.tocsin(f"{AGAIN} --dry-run")
    assert "new idempotency keys" in plan
    assert "leaves out globex of pay/bill at 2027-01-01" in plan
    assert "(paid by hand)" in plan
    nights.tocsin(AGAIN)
    await nights.cluster.advance(60)
    assert sorted(nights.done) == [
        *(f"bill 01T01 {name}" for name in OTHERS),
        *(f"bill 02T01 {name}" for name in CUSTOMERS),
        "report 01T01",
        "report 02T01",
    ]
    assert await nights.listed() == []


@pytest.mark.parametrize(("default", "day"), [("today", "2027-01-01"), ("yesterday", "2026-12-31")])
@pytest.mark.parametrize("keep_runs", [1, 100])
async def test_the_advice_runs_the_part_for_its_own_day(nights, keep_runs, default, day):
    params = {"day": {"type": "date", "default": default}}
    await with_globex_dismissed(nights, keep_runs=keep_runs, params=params)
    advice = re.search(r"tocsin (job trigger .*)", nights.tocsin(f"{AGAIN} --dry-run"))
    assert (await parts_run_by(nights, advice[1]))[0] == ["globex"]
    assert nights.last_params == {"day": day}


@pytest.mark.parametrize("keep_runs", [1, 100])
async def test_a_trigger_leaves_it_out_on_that_day_unless_it_is_named(nights, keep_runs):
    await with_globex_dismissed(nights, keep_runs=keep_runs)
    parts, printed = await parts_run_by(nights, "job trigger pay/bill --param day=2027-01-01")
    assert parts == OTHERS
    assert "leaves out globex" in printed
    parts, printed = await parts_run_by(nights, "job trigger pay/bill")
    assert parts == CUSTOMERS
    assert "leaves out" not in printed
    line = "job trigger pay/bill --param day=2027-01-01 --only globex"
    assert (await parts_run_by(nights, line))[0] == ["globex"]
    (run,) = await nights.client.trigger_many([Trigger(BILL, params={"day": "2027-01-01"})])
    assert run.left_out_parts == ("globex",)
    assert await nights.listed() == []


async def test_a_dismissal_in_a_trigger_covers_its_day_and_input_only(nights):
    params = DAY | {"order": {"type": "integer", "default": 0}}
    await nights.job("bill", cron=None, parts=CUSTOMERS, params=params)
    nights.broken.add("bill - globex")
    await parts_run_by(nights, "job trigger pay/bill --param order=1")
    nights.tocsin("job dismiss pay/bill --part globex --yes")
    nights.broken.clear()
    for options, expected in (
        ("--param order=1", OTHERS),
        ("--param order=2", CUSTOMERS),
        ("--param order=1 --param day=2027-01-05", CUSTOMERS),
    ):
        assert (await parts_run_by(nights, f"job trigger pay/bill {options}"))[0] == expected


async def test_a_dismissal_keeps_no_scheduled_time_from_its_part(nights):
    await nights.job("bill", cron="0 1,2 * * *", parts=CUSTOMERS, params=DAY, latest_only=False)
    nights.broken.update(["bill - globex", "bill 01T01 globex"])
    await parts_run_by(nights, "job trigger pay/bill")
    nights.tocsin("job dismiss pay/bill --part globex --yes")
    await nights.to("01T01:30")
    assert await nights.listed() == ["bill 01T01 globex: failed"]
    nights.tocsin("job dismiss pay/bill --part globex --yes")
    await nights.to("01T03:00")
    assert "bill 01T02 globex" in nights.done


@pytest.mark.parametrize("keep_runs", [1, 100])
async def test_the_follower_of_a_repeated_night_leaves_out_its_own_part(nights, keep_runs):
    await nights.job("fetch")
    await with_globex_dismissed(nights, after=["pay/fetch"], keep_runs=keep_runs)
    line = "job backfill pay/fetch --again --from 2027-01-01T00:00Z --to 2027-01-01T02:00Z"
    assert "leaves out globex of pay/bill" in nights.tocsin(line)
    await nights.cluster.advance(60)
    assert sorted(nights.done) == ["bill 01T01 acme", "bill 01T01 initech", "fetch 01T01"]


async def test_a_run_whose_parts_were_all_dismissed_succeeds_without_a_call(nights):
    with lowered({"rules.undone_work.written_off.RECORDS_MAX": 1}):
        await nights.job("bill", parts=CUSTOMERS, params=DAY)
        nights.broken.update(f"bill 01T01 {name}" for name in CUSTOMERS)
        await nights.to("01T03:00")
        for name in CUSTOMERS:
            nights.tocsin(f"job dismiss pay/bill --part {name} --yes")
    nights.broken.clear()
    run = await nights.client.trigger(BILL)
    await nights.cluster.advance(60)
    assert nights.done == []
    assert (await nights.client.get_run(run.name)).state == "SUCCEEDED"


async def test_beyond_the_bound_only_the_oldest_dismissal_is_forgotten(nights, monkeypatch):
    monkeypatch.setattr(written_off, "RECORDS_MAX", 1)
    monkeypatch.setattr(written_off, "OLDER_PARTS_MAX", 1)
    await nights.job("bill", parts=CUSTOMERS, params=DAY)
    nights.broken.update(f"bill 01T01 {name}" for name in CUSTOMERS)
    await nights.to("01T03:00")
    for name in CUSTOMERS:
        nights.tocsin(f"job dismiss pay/bill --part {name} --yes")
    nights.broken.clear()
    assert (await parts_run_by(nights, "job trigger pay/bill"))[0] == CUSTOMERS[:1]
