"""An edit of a paused job keeps its times. A new schedule skips them, and says so."""

import re

import pytest

from tocsin import Calendar, CalendarDates, Worker

DAILY = "job: a\nhandler: work\ncron: 0 7 * * *\nmisfire: all\noverlap: queue_all\n"
FIXED = DAILY + "payload: '{}'\n"
MOVED = DAILY.replace("0 7", "0 5")
EDITS = [
    "job apply -f -",
    "job update a --payload {}",
    "job create a --update --handler work --cron '0 7 * * *' --misfire all --overlap queue_all "
    "--payload {}",
]


async def paused_for_two_days(team, definition=DAILY):
    team.tocsin("job apply -f -", definition)
    team.tocsin("job pause --schedule-only a")
    await team.cluster.advance("2d")


def repair_in(text):
    (command,) = re.findall(r"tocsin (job repair .*)", text)
    return command


async def days_run(team):
    await team.cluster.advance(30)
    assert not any(audit.faults for audit in await team.client.audit_jobs())
    runs = await team.cluster.runs("a")
    return sorted(run.nominal_time.day for run in runs if run.state == "SUCCEEDED")


@pytest.mark.parametrize("edit", ["job apply -f -", "job update a --cron '0 5 * * *'"])
async def test_a_new_schedule_names_a_repair_that_runs_the_skipped_times(team, edit):
    await paused_for_two_days(team)
    announced = repair_in(team.tocsin("job diff -f -", MOVED, 9).stderr)
    assert repair_in(team.tocsin(edit, MOVED).stderr) == announced
    assert await days_run(team) == []
    team.tocsin(f"{announced} --yes")
    assert await days_run(team) == [1, 2]


async def test_a_resume_names_the_times_that_an_edit_skipped_and_runs_the_others(team):
    await team.client.apply_calendar(Calendar(name="off", dates=[CalendarDates("2027-01-02")]))
    await paused_for_two_days(team, DAILY + "exclude: 'off'\n")
    team.tocsin("job update a --cron '1 7 * * *'")
    await team.cluster.advance("1d")
    await team.client.apply_calendar(Calendar(name="off", dates=[CalendarDates("2027-06-01")]))
    await team.cluster.advance("1d")
    command = repair_in(team.tocsin("job resume a").stderr)
    assert await days_run(team) == [3, 4]
    team.tocsin(f"{command} --yes")
    assert await days_run(team) == [1, 3, 4]
    assert await team.client.list_undone("default") == []
    team.tocsin("job pause --schedule-only a")
    assert "repair" not in team.tocsin("job update a --priority 9").stderr
    assert "repair" not in team.tocsin("job resume a").stderr


@pytest.mark.parametrize("edit", EDITS)
async def test_an_edit_keeps_the_times_for_the_new_definition(team, edit):
    await paused_for_two_days(
        team, DAILY + "---\njob: b\nhandler: work\ncron: 0 8 * * *\nneeds: a\nneeds_timeout: 7d\n"
    )
    assert "repair" not in team.tocsin("job apply -f -", DAILY).stderr
    assert "repair" not in team.tocsin("job diff -f -", FIXED, 9).stderr
    assert "repair" not in team.tocsin(edit, FIXED).stderr
    version = (await team.client.get_job("a")).etag
    assert "repair" not in team.tocsin("job resume a").stderr
    assert await days_run(team) == [1, 2]
    assert {run.job_version for run in await team.cluster.runs("a")} == {version}
    assert team.started.count("b") == 2


async def test_a_sync_keeps_the_times(team):
    def a() -> None: ...

    old, new, client = Worker(app="shop"), Worker(app="shop"), team.cluster.sync_client()
    for priority, worker in enumerate((old, new)):
        worker.job(cron="0 7 * * *", misfire="all", overlap="queue_all", priority=priority)(a)
    await team.cluster.serve(new)
    old.sync(client)
    client.pause_job("a", hold=False)
    await team.cluster.advance("2d")
    assert "job repair" not in str(new.sync(client))
    assert not client.resume_job("a").warnings
    assert await days_run(team) == [1, 2]


async def test_an_edit_that_skips_only_excluded_times_leaves_nothing_undone(team):
    dates = [CalendarDates("2027-01-01"), CalendarDates("2027-01-02")]
    await team.client.apply_calendar(Calendar(name="off", dates=dates))
    await paused_for_two_days(team, DAILY + "exclude: 'off'\n")
    team.tocsin("job update a --cron '0 5 * * *'")
    assert await team.client.list_undone("default") == []
