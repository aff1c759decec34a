"""A rollback is not refused, and nothing starts under the definition that it replaced."""

from datetime import datetime

import pytest

from tests.apps.test_removed_jobs import at, shop  # noqa: F401
from tocsin import Snooze, Worker
from tocsin.errors import SyncError

# ruff: noqa: F811

ONCE, LATER = {"at": at(1)[0]}, {"at": at(20)[0]}


async def go_back(shop, good):
    await shop.pause()
    report = await shop.deploy(bonus=good)
    await shop.resume()
    await shop.cluster.advance("1d")
    return report


@pytest.mark.parametrize("bad", [LATER, {"cron": "0 20 * * *"}, {}], ids=["at", "cron", "manual"])
async def test_a_time_that_ran_before_the_bad_deploy_is_not_repeated(shop, bad):
    await shop.serve("bonus")
    await shop.deploy(bonus=ONCE)
    await shop.cluster.advance("1h")
    await shop.deploy(bonus=bad)
    await shop.cluster.advance("1h")
    report = await go_back(shop, ONCE)
    assert "has passed" not in str(report)
    assert (shop.labels("bonus"), await shop.rows()) == ([1], [])


@pytest.mark.parametrize("bad", [{"bonus": LATER}, {}], ids=["edited", "removed"])
async def test_a_time_that_passed_during_the_bad_deploy_is_named_with_its_command(shop, bad):
    good, time = ONCE | {"start_deadline": "10m"}, "2027-01-01T01:00:00Z"
    await shop.serve("bonus")
    await shop.deploy(bonus=good)
    await shop.deploy(**bad)
    await shop.cluster.advance("2h")
    report = await go_back(shop, good)
    assert f"tocsin job backfill shop/bonus --from {time} --to {time} --again" in str(report)
    assert shop.done == []
    await shop.client.backfill("shop/bonus", *[datetime.fromisoformat(time)] * 2, again=True)
    await shop.cluster.advance("1m")
    assert (shop.labels("bonus"), await shop.rows()) == ([1], [])


async def test_a_contradiction_that_an_earlier_release_accepted_is_only_a_warning(shop):
    good = {"cron": "0 * * * *", "latest_only": False, "overlap": "queue_one"}
    await shop.deploy(bonus=LATER)
    with pytest.raises(SyncError, match="each time its own run"):
        await shop.deploy(bonus=good)
    report = await go_back(shop, good)
    assert report.updated == ("shop/bonus",)
    assert any("each time its own run" in each for each in report.warnings)


async def test_without_a_pause_an_edit_cannot_add_a_past_time(shop):
    await shop.deploy(bonus=LATER)
    await shop.cluster.advance("2h")
    with pytest.raises(SyncError, match="a time in the future"):
        await shop.deploy(bonus=ONCE)


async def test_a_later_edit_does_not_release_a_run_that_the_rollback_has_held(shop):
    await shop.deploy(bonus={"parts": 2})
    await shop.client.trigger("shop/bonus")
    await shop.cluster.advance("1m")
    await go_back(shop, {})
    await shop.deploy(bonus={"max_attempts": 5})
    await shop.serve("bonus")
    await shop.cluster.advance("1m")
    assert (shop.done, await shop.rows()) == ([], [("held", False)])
    await shop.deploy(bonus={"parts": 2})
    await shop.cluster.advance("1m")
    assert (shop.labels("bonus"), await shop.rows()) == ([0, 0], [])


async def test_the_checkpoint_of_a_held_part_does_not_bring_the_bad_definition_back(shop):
    async def poll(ctx, order: int = 0):
        if order == 1 and not ctx.checkpoint:
            await ctx.save_checkpoint_async(b"sent")
            raise Snooze(3_600)
        await shop.work(ctx, order)

    worker = Worker()
    worker.add_handler("bonus", poll)
    await shop.cluster.serve(worker)
    await shop.deploy(bonus={"parts": 2, "args": {"order": 1}})
    await shop.client.trigger("shop/bonus")
    await shop.cluster.advance("1m")
    await go_back(shop, {})
    await shop.deploy(bonus={"parts": 2, "args": {"order": 2}})
    await shop.cluster.advance("1m")
    assert shop.labels("bonus") == [2, 2]


async def test_no_part_starts_beside_one_that_began_while_runs_could_overlap(shop):
    running, seen = [], []

    async def work(ctx, order: int = 0):
        running.append(order)
        seen.append(set(running))
        await shop.cluster.sleep(600)
        running.remove(order)

    async def serve(slots):
        worker = Worker(slots=slots)
        worker.add_handler("bonus", work)
        await shop.cluster.serve(worker)
        await shop.cluster.advance("1m")

    await shop.deploy(bonus={"parts": 2, "overlap": "allow"})
    await shop.client.trigger("shop/bonus", args={"order": 1})
    await serve(1)
    await shop.client.trigger("shop/bonus", args={"order": 2})
    await shop.cluster.advance("1m")
    await shop.deploy(bonus={"parts": 2, "overlap": "queue_all"})
    await serve(4)
    await shop.cluster.advance("35m")
    assert (seen, running) == ([{1}, {2}, {2}, {1}], [])
