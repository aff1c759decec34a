"""After a rollback, each time of the good schedule runs once, and no other does."""

import pytest

from tests.support.deploys import HOURLY, shop  # noqa: F401
from tocsin.errors import FailedPrecondition
from tocsin_node.core.rules.undone_work import undone

# ruff: noqa: F811

pytestmark = pytest.mark.slow
MINUTELY = "* * * * *"


def every_time(cron):
    return {"latest_only": False, "cron": cron}


async def roll_back(shop, good, bad, *, running="1s", paused="1s"):
    """Returns the calls from before the pause."""
    shop.deploy("good", bill=every_time(good))
    await shop.cluster.advance(1)
    shop.deploy("bad", bill=every_time(bad))
    await shop.cluster.advance(running)
    before = list(shop.calls)
    shop.stop()
    await shop.cluster.advance(paused)
    shop.deploy("good", bill=every_time(good))
    return before


def clock_times(calls):
    return sorted(f"{call.context.nominal_time:%H:%M:%S}" for call in calls)


@pytest.mark.parametrize(("choice", "call_count"), [("job reconcile", 1), ("namespace resume", 60)])
async def test_a_resume_that_would_start_bad_times_is_refused(shop, choice, call_count):
    await roll_back(shop, "0 1 * * *", "* 1 * * *", paused="2h")
    refusal = shop.tocsin("namespace resume shop --team", code=4)
    assert "would start 59 runs" in refusal
    await shop.cluster.advance(60)
    assert shop.calls == []
    if choice == "job reconcile":
        assert "run: tocsin job reconcile shop/" in refusal
        shop.tocsin("job reconcile shop/")
        await shop.resume()
    else:
        assert "run: tocsin namespace resume shop --force" in refusal
        shop.tocsin("namespace resume shop --force --team")
        await shop.cluster.advance(60)
    assert len(shop.calls) == call_count


async def test_a_resume_that_would_lose_good_times_is_refused(shop):
    await roll_back(shop, HOURLY, "0 9 * * *", running="2h")
    with pytest.raises(FailedPrecondition, match="would lose 2 times") as refusal:
        await shop.client.resume_queue("shop", kind="NAMESPACE", team=True)
    assert refusal.value.reason == "NOT_RECONCILED"


async def test_more_missing_times_than_a_list_has_rows_all_run(shop, monkeypatch):
    """Every other time is missing, so no two of them are neighbours."""
    monkeypatch.setattr(undone, "ENTRIES_MAX", 5)
    before = await roll_back(shop, MINUTELY, "*/2 * * * *", running="60m")
    assert "listed 30 times" in shop.tocsin("job reconcile shop/")
    assert "listed" not in shop.tocsin("job reconcile shop/")
    await shop.resume()
    shop.calls.clear()
    shop.tocsin("job repair shop/ --yes --no-wait")
    await shop.cluster.advance(30)
    minutes = [call.context.nominal_time.minute for call in (*before, *shop.calls)]
    assert sorted(minutes) == list(range(60))
    assert list(await shop.client.list_undone("shop/")) == []


async def test_missing_times_beyond_the_first_thousand_are_listed(shop):
    await roll_back(shop, MINUTELY, "0 9 1 6 *", running="2d")
    shop.tocsin("job reconcile shop/")
    assert sum(row.count for row in await shop.client.list_undone("shop/")) == 2 * 1_440


async def test_a_cancelled_bad_time_does_not_count_for_a_missing_one(shop):
    await roll_back(shop, "*/10 * * * *", "5-55/10 * * * *", paused="40m")
    shop.tocsin("job reconcile shop/")
    await shop.resume()
    assert sum(row.count for row in await shop.client.list_undone("shop/")) == 4
    shop.tocsin("job repair shop/ --yes --no-wait")
    await shop.cluster.advance(60)
    assert clock_times(shop.calls) == ["00:40:00", "00:50:00", "01:00:00", "01:10:00"]
    assert list(await shop.client.list_undone("shop/")) == []


async def test_times_for_which_the_list_has_no_room_become_one_count(shop, monkeypatch):
    monkeypatch.setattr(undone, "ENTRIES_MAX", 2)
    await roll_back(shop, "*/10 * * * *", "5-55/10 * * * *", paused="40m")
    for _ in range(2):
        shop.tocsin("job reconcile shop/")
    await shop.resume()
    rows = await shop.client.list_undone("shop/")
    assert sorted((row.kind, row.count) for row in rows) == [("older", 2), *[("skipped", 1)] * 2]


@pytest.mark.parametrize("returns_with", [HOURLY, "0 0-23 * * *"], ids=["same", "edited"])
async def test_only_gap_repairs_the_times_of_a_retirement(shop, returns_with):
    """The job is latest-only, so its gap has no row. `charge` has done those times."""
    shop.deploy("good", bill={"cron": HOURLY})
    await shop.client.trigger("shop/bill", delay="30d")
    shop.deploy("bad", charge={"cron": HOURLY})
    await shop.cluster.advance("2h")
    shop.deploy("good", bill={"cron": returns_with})
    repair = "job repair shop/bill --from 2027-01-01T00:45:00Z --yes --no-wait"
    assert "--gap" in shop.tocsin(repair, code=10)
    await shop.cluster.advance(60)
    assert (shop.hours("bill"), shop.hours("charge")) == ([], [1, 2])
    shop.tocsin(f"{repair} --gap")
    await shop.cluster.advance(60)
    assert shop.hours("bill") == [1, 2]
