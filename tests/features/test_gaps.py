"""The times at which a job was deleted are named until they have run, and never run unasked."""

import re

import pytest

from tests.support.deploys import HOURLY, shop  # noqa: F401
from tests.support.losses import site  # noqa: F401

# ruff: noqa: F811

pytestmark = pytest.mark.slow
BACKUP = {"cron": HOURLY, "keep_runs": 1, "latest_only": False}
REPAIR = "job repair shop/backup --from 2027-01-01"
VIEWS = (f"{REPAIR} --dry-run", "job audit shop/", "job grid shop/ --by hour")


async def lose_three_hours(shop, backup=BACKUP, other=None, *, prunes=True):
    """The job runs at 01:00 and 05:00, and is deleted between. Returns the rollback's output."""
    other = other or {}
    assert "never ran" not in shop.deploy("good", other=other, backup=backup)
    await shop.cluster.advance("1h")
    if prunes:
        shop.deploy("good", other=other)
    else:
        shop.tocsin("job delete shop/backup")
    await shop.cluster.advance("3h")
    output = shop.deploy("good", other=other, backup=backup)
    await shop.cluster.advance("1h")
    return output


@pytest.mark.parametrize("prunes", [True, False], ids=["pruned", "deleted"])
@pytest.mark.parametrize("view", [None, *VIEWS])
async def test_each_view_names_the_gap_and_the_repair_that_fills_it(shop, view, prunes):
    output = await lose_three_hours(shop, prunes=prunes)
    output = shop.tocsin(view) if view else output
    if view == VIEWS[0]:
        assert "2027-01-01 02:00:00Z to 2027-01-01 04:00:00Z, 3 times: not repaired" in output
    else:
        assert "3 times from 2027-01-01T02:00:00Z to 2027-01-01T04:00:00Z never ran" in output
    await shop.cluster.advance(5)
    assert shop.hours("backup") == [1, 5]
    shop.follow(output)
    await shop.cluster.advance(5)
    assert shop.hours("backup") == [1, 2, 3, 4, 5]
    assert not any(re.search("deleted|--gap", shop.tocsin(each)) for each in VIEWS)


@pytest.mark.parametrize("waits", [False, True])
async def test_pasting_the_advice_twice_runs_each_time_once(shop, waits):
    output = await lose_three_hours(shop)
    if waits:
        shop.tocsin("queue pause default")
    for _ in range(2):
        shop.follow(output)
        await shop.cluster.advance(5)
    if waits:
        shop.tocsin("queue resume default")
        await shop.cluster.advance(5)
    assert shop.hours("backup") == [1, 2, 3, 4, 5]


async def test_a_repair_runs_no_gap_unless_it_is_asked_to(shop):
    await lose_three_hours(shop)
    assert "--gap" in shop.tocsin("job repair shop/ --yes", code=10)
    await shop.cluster.advance(5)
    assert shop.hours("backup") == [1, 5]


async def test_a_gap_whose_count_is_a_lower_bound_is_filled(shop):
    shop.deploy("good", other={}, backup=BACKUP | {"cron": "* * * * *", "overlap": "allow"})
    shop.deploy("good", other={})
    await shop.cluster.advance("210m")
    output = shop.deploy(
        "good", other={}, backup=BACKUP | {"cron": "* * * * *", "overlap": "allow"}
    )
    assert "at least" in output
    shop.follow(output)
    await shop.cluster.advance(30)
    assert len({call.context.nominal_time for call in shop.calls}) == len(shop.calls) == 210
    assert await shop.client.list_undone("shop/") == []


@pytest.mark.parametrize("latest_only", [False, True])
async def test_no_command_is_printed_for_the_gap_of_a_renamed_job(shop, latest_only):
    job = {"cron": HOURLY, "latest_only": latest_only}
    shop.deploy("good", charge=job)
    await shop.cluster.advance("1h")
    shop.deploy("good", cards=job)
    await shop.cluster.advance("2h")
    texts = [shop.deploy("good", charge=job), shop.tocsin("job audit shop/charge")]
    texts += [work.fix for work in await shop.client.list_undone("shop/charge")]
    for text in texts:
        (note,) = (
            line
            for line in text.splitlines()
            if "shop/cards has" in line or "created shop/cards" in line
        )
        assert "tocsin " not in note
    shop.tocsin("job repair shop/ --yes", code=0 if latest_only else 10)
    await shop.cluster.advance(5)
    assert (shop.hours("charge"), shop.hours("cards")) == ([1], [2, 3])


async def test_no_gap_gets_a_command_while_another_may_have_been_done(shop):
    job = {"cron": HOURLY, "latest_only": False}
    texts = []
    for others in {"cards": job}, {}:
        shop.deploy("good", other={}, charge=job)
        await shop.cluster.advance("1h")
        shop.deploy("good", other={}, **others)
        await shop.cluster.advance("1h")
        texts.append(shop.deploy("good", other={}, charge=job))
    fixes = [work.fix for work in await shop.client.list_undone("shop/charge")]
    assert len(fixes) == 2
    for text in (*texts, *fixes, shop.tocsin("job audit shop/charge")):
        assert "shop/cards" in text
        assert "tocsin job repair" not in text


async def test_a_gap_counts_only_in_the_period_that_was_asked_for(shop):
    await lose_three_hours(shop)
    assert "3 times: not repaired" in shop.tocsin(REPAIR, code=10)
    assert "backup 2027-01-01 04:00:00Z: not repaired" in shop.tocsin(f"{REPAIR}T04:00Z", code=10)
    assert "nothing to repair" in shop.tocsin(f"{REPAIR}T04:01Z")
    assert "deleted" not in shop.tocsin("job audit shop/ --from 2027-01-01T04:00Z")
    (row,) = (await shop.client.job_grid("shop/backup", period="hour")).rows
    assert [cell.state for cell in row.cells[-5:]] == ["", *["deleted"] * 3, "succeeded"]
    day = (await shop.client.job_grid("shop/backup")).rows[0].cells[-1]
    assert (day.state, day.count, day.succeeded_count) == ("deleted", 4, 1)


async def test_the_advice_repeats_no_time_that_was_filled_or_is_waiting(shop):
    await lose_three_hours(shop)
    shop.tocsin("queue pause default")
    shop.tocsin("job backfill shop/backup --again --from 2027-01-01T03:00Z --to 2027-01-01T03:00Z")
    await shop.cluster.advance(1)
    for line in shop.tocsin("job audit shop/backup").splitlines()[-2:]:
        shop.follow(line)
        await shop.cluster.advance(1)
    shop.tocsin("queue resume default")
    await shop.cluster.advance(5)
    assert shop.hours("backup") == [1, 2, 3, 4, 5]


async def test_the_gap_begins_when_a_prune_paused_the_job(shop):
    shop.deploy("good", other={}, backup=BACKUP)
    await shop.client.trigger("shop/backup", delay=5)
    shop.deploy("good", other={})
    await shop.cluster.advance("2h")
    shop.deploy("good", other={})
    await shop.cluster.advance("1h")
    shop.calls.clear()
    shop.follow(shop.deploy("good", other={}, backup=BACKUP))
    await shop.cluster.advance(5)
    assert shop.hours("backup") == [1, 2, 3]


async def test_an_after_job_lacks_the_times_of_its_upstream_job(shop):
    output = await lose_three_hours(shop, {"after": ["shop/other"]}, {"cron": HOURLY})
    assert all("3 times" in shop.tocsin(each) for each in VIEWS)
    shop.follow(output)
    await shop.cluster.advance(5)
    assert shop.hours("backup") == shop.hours("other") == [1, 2, 3, 4, 5]
    assert not any(re.search("deleted|--gap", shop.tocsin(each)) for each in VIEWS)


async def test_a_followers_gap_is_left_to_a_person_once_the_upstream_results_are_deleted(shop):
    follower, other = {"after": ["shop/other"]}, {"cron": HOURLY}
    await lose_three_hours(shop, follower, other)
    shop.deploy("good", third={})
    shop.deploy("good", other=other, backup=follower)
    output = shop.tocsin("job repair shop/backup --gap --yes", code=10)
    assert "no longer known" in output
    assert "repair that job first" not in output


async def test_filling_a_followers_gap_runs_neither_its_upstream_job_nor_a_sibling(shop):
    jobs = {"bill": {"cron": HOURLY}, "mail": {"after": ["shop/bill"]}}
    report = {"after": ["shop/bill"]}
    shop.deploy("good", **jobs, report=report)
    await shop.cluster.advance("1h")
    shop.deploy("good", **jobs)
    await shop.cluster.advance("2h")
    shop.deploy("good", **jobs, report=report)
    shop.follow(shop.tocsin("job audit shop/"))
    await shop.cluster.advance(5)
    assert [shop.hours(job) for job in ("bill", "mail", "report")] == [[1, 2, 3]] * 3
    assert await shop.client.list_undone("shop/") == []


@pytest.mark.parametrize("who", ["", "fails"])
async def test_times_that_an_after_run_covered_are_no_gap_once_its_own_runs_again(shop, who):
    other, backup = {"cron": HOURLY}, {"after": ["shop/other"], "max_attempts": 1}
    shop.deploy("good", other=other, backup=backup)
    shop.deploy("good", other=other)
    shop.tocsin("queue pause default")
    await shop.cluster.advance("3h")
    shop.deploy("good", other=other, backup=backup)
    shop.tocsin("queue resume default")
    await shop.cluster.advance(60)
    assert shop.hours("backup") == [1]  # It covers the next two times.
    shop.deploy("good", other=other, backup=backup | {"args": {"version": "bad", "who": who}})
    for count in 2, 3:
        shop.tocsin(
            "job backfill shop/other --from 2027-01-01T01:00Z --to 2027-01-01T01:30Z --again"
        )
        await shop.cluster.advance(5)
        assert len(shop.hours("backup")) == count
        assert "never ran" not in shop.tocsin("job audit shop/")


async def test_an_interval_without_a_start_gets_the_times_of_the_deleted_job(shop):
    output = await lose_three_hours(shop, {"every": "50m", "latest_only": False})
    assert "3 times from 2027-01-01T02:10:00Z to 2027-01-01T03:50:00Z never ran" in output
    shop.calls.clear()
    shop.follow(output)
    await shop.cluster.advance(1)
    times = sorted(f"{call.context.nominal_time:%H:%M}" for call in shop.calls)
    assert times == ["02:10", "03:00", "03:50"]


@pytest.mark.parametrize(
    ("command", "job"),
    [
        ("job delete red/idle --yes", "red/idle"),
        ("job delete --filter namespace=red --yes", "red/idle"),
        ("notification delete red/ops", "red/ops"),
    ],
)
@pytest.mark.parametrize("option", ["", "--keep-history"])
async def test_a_deletion_keeps_the_history(site, command, job, option):
    archived = (await site.census())[2]
    assert "keeping 5 archived runs" in site.tocsin(f"{command} {option}").stderr
    assert job.removeprefix("red/") not in await site.names()
    assert (await site.census())[2] == archived
    assert len(site.json(f"run list {job}")) == 5


async def test_without_an_archive_keeping_the_history_deletes_nothing(shop):
    shop.deploy("good", backup={})
    assert "needs the archive" in shop.tocsin("job delete shop/backup --keep-history", code=1)
    shop.tocsin("job get shop/backup")


async def test_the_row_of_a_run_that_needs_a_dismissed_time_advises_no_repair(shop):
    def deploy(version, name):
        report = {"cron": HOURLY, "needs": f"shop/{name}", "max_attempts": 1}
        report["args"] = {"version": version, "who": "fails"}
        return shop.deploy("good", report=report, **{name: BACKUP})

    run = "shop/report/20270101T020000Z"
    deploy("good", "backup")
    await shop.cluster.advance("1h")
    deploy("bad", "copy")
    await shop.cluster.advance("1h")
    shop.stop()
    deploy("good", "backup")
    await shop.resume()
    shop.tocsin("job dismiss shop/backup --from 2027-01-01T02:00Z --to 2027-01-01T02:00Z")
    await shop.client.repair_undone("shop/")
    await shop.cluster.advance(60)
    (row,) = await shop.client.list_undone("shop/")
    assert (row.run, row.advice.command) == (run, "")
    assert "--ignore-needs" in row.advice.check
    for view in "job list shop/ --undone", "job get shop/report", f"run get {run}":
        assert "tocsin job repair" not in shop.tocsin(view)
    shop.tocsin(f"run retry {run} --ignore-needs")
    await shop.cluster.advance(60)
    assert shop.seen() == [("report", "good", "fails")]
