"""Each upstream run that a deploy keeps a job from following is listed, and only --gap runs it."""

import pytest

from tests.apps.test_removed_jobs import EACH_HOUR, shop  # noqa: F401
from tocsin_node.core.rules.undone_work import undone

# ruff: noqa: F811

FOLLOWER = {"after": ["shop/bill"]}


@pytest.fixture
async def billing(shop):
    """`bill` waits for a worker until the test serves it."""
    await shop.serve("report", "charge")
    await shop.deploy(bill=EACH_HOUR, report=FOLLOWER)
    return shop


async def gap_count(shop):
    rows = await shop.client.list_undone("shop/report")
    assert {row.kind for row in rows} <= {"gap"}
    return sum(row.count for row in rows)


async def repair(shop, *, gap):
    await shop.client.repair_undone("shop/report", gap=gap)
    await shop.cluster.advance(5)
    return shop.labels("report")


@pytest.mark.parametrize("is_retired", [False, True], ids=["deleted", "retired"])
async def test_a_returning_follower_gets_a_time_from_before_its_removal(billing, is_retired):
    if is_retired:
        await billing.client.trigger("shop/report", delay="30d")
    await billing.cluster.advance("40m")
    await billing.deploy(bill=EACH_HOUR)
    await billing.serve("bill")
    await billing.cluster.advance("2h")
    await billing.deploy(bill=EACH_HOUR, report=FOLLOWER)
    assert await gap_count(billing) == 3
    assert await repair(billing, gap=False) == []
    assert await repair(billing, gap=True) == [1, 2, 3]
    assert await billing.rows() == []


async def test_a_returning_follower_gets_the_runs_of_each_upstream_job(billing):
    upstream = {"bill": EACH_HOUR, "charge": {"cron": "0 2 * * *"}}
    both = {"after": ["shop/bill", "shop/charge"], "labels": {"tocsin.intended": "after-each"}}
    await billing.deploy(**upstream, report=both)
    await billing.deploy(**upstream)
    await billing.cluster.advance("2h")
    await billing.deploy(**upstream, report=both)
    assert await repair(billing, gap=True) == [2]


@pytest.mark.parametrize("is_deleted", [False, True], ids=["retired", "deleted"])
async def test_a_returning_pipeline_follows_what_its_retired_top_has_finished(billing, is_deleted):
    await billing.cluster.advance("40m")
    await billing.deploy()
    await billing.serve("bill")
    await billing.cluster.advance("1m")
    if is_deleted:
        await billing.await_deletions()
    assert await billing.exists("bill") != is_deleted
    await billing.deploy(bill=EACH_HOUR, report=FOLLOWER)
    assert await repair(billing, gap=True) == [1]
    assert await billing.rows() == []


async def test_a_returning_pipeline_follows_the_evicted_runs_of_its_deleted_top(billing):
    top = EACH_HOUR | {"keep_runs": 1}
    await billing.deploy(bill=top, report=FOLLOWER)
    await billing.cluster.advance("2h40m")
    await billing.deploy()
    await billing.serve("bill")
    await billing.cluster.advance("1m")
    await billing.await_deletions()
    assert not await billing.exists("bill")
    await billing.deploy(bill=top, report=FOLLOWER)
    assert await repair(billing, gap=True) == [1, 2, 3]


async def test_a_sync_brings_back_a_follower_before_its_upstream_job(billing):
    await billing.client.trigger("shop/report", delay="30d")
    await billing.cluster.advance("40m")
    await billing.deploy()
    await billing.cluster.advance("1h")
    report = await billing.deploy(bill=EACH_HOUR | {"cron": "0 0-23 * * *"}, report=FOLLOWER)
    assert report.resumed == ("shop/report", "shop/bill")
    assert await gap_count(billing) == 0
    await billing.serve("bill")
    await billing.client.repair_undone("shop/bill", gap=True)
    await billing.cluster.advance(5)
    assert billing.labels("report") == [1, 2]


@pytest.mark.parametrize("has_failed", [False, True], ids=["waiting", "failed"])
async def test_a_detached_run_is_followed_only_after_its_success(billing, has_failed):
    billing.is_broken = True
    if has_failed:
        await billing.serve("bill")
    await billing.cluster.advance("40m")
    await billing.client.trigger("shop/bill", delay="30d")
    billing.is_broken = False
    report = await billing.deploy(bill=EACH_HOUR, report={})
    assert "from following 1 run" in str(report)
    assert await repair(billing, gap=True) == []
    await billing.serve("bill")
    await billing.client.repair_undone("shop/bill")
    await billing.cluster.advance(5)
    assert await repair(billing, gap=False) == []
    assert await repair(billing, gap=True) == [1]
    assert await billing.rows() == []


async def test_a_detached_run_that_was_dismissed_is_not_followed(billing):
    upstream = EACH_HOUR | {"keep_runs": 1}
    await billing.deploy(bill=upstream, report=FOLLOWER)
    billing.is_broken = True
    await billing.serve("bill")
    await billing.client.trigger("shop/bill")
    await billing.cluster.advance("40m")
    billing.is_broken = False
    await billing.deploy(bill=upstream, report={})
    await billing.client.dismiss("shop/bill")
    await billing.cluster.advance("2h")
    assert await gap_count(billing) == 2
    assert await repair(billing, gap=True) == []


@pytest.mark.parametrize("ends_meanwhile", [False, True])
async def test_undoing_an_edit_of_after_follows_each_run_once(billing, ends_meanwhile):
    await billing.cluster.advance("40m")
    await billing.client.trigger("shop/bill")
    await billing.deploy(bill=EACH_HOUR, report={})
    assert await gap_count(billing) == 2
    if ends_meanwhile:
        await billing.serve("bill")
    await billing.cluster.advance("1h")
    await billing.deploy(bill=EACH_HOUR, report=FOLLOWER)
    assert await gap_count(billing) == 3 * ends_meanwhile
    await billing.serve("bill")
    await billing.cluster.advance(5)
    assert await repair(billing, gap=True) == [0, 1, 2]
    assert await billing.rows() == []


async def test_rows_beyond_the_bound_become_a_count_with_their_times(billing, monkeypatch):
    monkeypatch.setattr(undone, "ENTRIES_MAX", 2)
    await billing.cluster.advance("4h")
    await billing.deploy(bill=EACH_HOUR, report={})
    rows = await billing.client.list_undone("shop/report")
    found = sorted((row.kind, row.from_time.hour, row.to_time.hour) for row in rows)
    assert found == [("gap", 1, 1), ("gap", 2, 2), ("older", 3, 4)]


async def test_a_job_owes_nothing_to_an_upstream_job_that_it_never_had(billing):
    await billing.deploy(bill=EACH_HOUR, charge=EACH_HOUR | {"priority": 1}, report=FOLLOWER)
    await billing.serve("bill")
    await billing.cluster.advance("2h")
    await billing.deploy(bill=EACH_HOUR, charge=EACH_HOUR, report={"after": ["shop/charge"]})
    assert await billing.rows() == []
