"""Every kind of deploy gives the same warnings, and `--fail-on-warning` fails on each."""

import json

import pytest

from tests.support import team as teams
from tocsin import Calendar, Worker
from tocsin.errors import SyncError

team = teams.team

DAY_S = 24 * 3600
BY_DAY = {"cron": "*/5 6-23 * * *", "must_succeed_within": "20m"}
WINDOW = "raises an alert although no run fails"


def deploy(team, verb="apply", code=0, **keys):
    keys = {"job": "a", **({} if "command" in keys else {"handler": "work"}), **keys}
    return team.tocsin(f"job {verb} -f -", json.dumps(keys), code)


@pytest.mark.parametrize(
    ("keys", "window", "wait"),
    [
        ({"cron": "*/5 6-23 * * *"}, "20m", "6h5m"),
        ({"cron": "*/5 6-23 * * *"}, "6h", "6h5m"),
        ({"cron": "*/5 6-23 * * *"}, "6h10m", None),
        ({"cron": "*/5 * * * *"}, "20m", None),
        ({"cron": "0-40 * * * *"}, "5m", "20m"),
        ({"cron": "*/5 * * * MON-FRI"}, "20m", "2d5m"),
        ({"cron": "* * 1-28 * *"}, "20m", "3d1m"),
        ({"cron": "* * * 1-7,9-12 *"}, "20m", "31d1m"),
        ({"cron": "0 6,19 * * *"}, "12h", "13h"),
        ({"cron": "0 4 1 * *"}, "30d12h", "31d"),
        ({"cron": "0 4 * * *", "jitter": "3h"}, "24h30m", None),
        ({"cron": "0 4 * * *", "tz": "Europe/Berlin"}, "24h30m", "1d1h"),
        ({"cron": "0 4 * * *", "tz": "Europe/Berlin"}, "26h", None),
        ({"cron": ["0 0-11 * * *", "0 12-23 * * *"]}, "2h", None),
        ({"cron": "0 9 * * *", "exclude": "weekend"}, "26h", "3d"),
        ({"cron": "0 9 * * *", "exclude": "weekend", "on_excluded": "next"}, "26h", "2d15h"),
        ({"cron": "0 9 * * *", "exclude": "weekend"}, "3d2h", None),
        ({"every": "1h"}, "1h", "1h"),
        ({"every": "1h"}, "90m", None),
        ({"fixed_delay": "1h"}, "30m", "1h"),
        ({"cron": "0 * * * *", "end": "2027-01-02T00:00Z"}, "2h", None),
        ({"cron": "0 4 * * *", "after": ["up"]}, "2h", None),
        ({}, "1m", None),
    ],
)
async def test_a_success_window_is_compared_with_the_longest_wait(team, keys, window, wait):
    await team.client.create_calendar(Calendar(name="weekend", crons=["* * * * * SAT,SUN"]))
    await team.create("up")
    printed = deploy(team, "apply", must_succeed_within=window, **keys).stderr
    assert (WINDOW in printed) == bool(wait)
    assert not wait or f"waits up to {wait} " in printed


@pytest.mark.slow
@pytest.mark.parametrize(("window", "alerts"), [("6h", 2), ("7h10m", 0)])
async def test_the_warning_about_a_window_predicts_the_alerts(team, window, alerts):
    deploy(team, job="pager", notify_on=["alert_raised"])
    printed = deploy(team, cron="0 6-23 * * *", must_succeed_within=window).stderr
    await team.cluster.advance(2 * DAY_S)
    assert (len(team.events), WINDOW in printed) == (alerts, bool(alerts))


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        ("--cron '*/5 6-23 * * *' --must-succeed-within 20m", WINDOW),
        ("""--parts-command 'psql -At -c "SET ROLE app; SELECT 1"'""", "add -q"),
    ],
)
async def test_create_and_update_warn(team, options, warning):
    command = "" if options.startswith("--command") else "--command true"
    assert warning in team.tocsin(f"job create a {command} {options}").stderr
    team.tocsin("job create b --command true")
    assert warning in team.tocsin(f"job update b {options}").stderr


@pytest.mark.parametrize(
    ("options", "keys", "warning"),
    [
        ("", BY_DAY, WINDOW),
        ("", {"command": "psql -f close.sql", "labels": {"crontab": "ann"}}, "ON_ERROR_STOP"),
        ("--namespace shop --prune", {}, "outside the namespace shop"),
        ("", {"cron": "0 6 1 * MON"}, "either"),
        ("--var UNUSED=1", {}, "no job uses --var UNUSED"),
    ],
)
async def test_only_the_stricter_level_fails_on_these(team, options, keys, warning):
    await team.create("other")
    for command in "apply --yes", "apply --dry-run", "diff":
        failed = deploy(team, f"{command} {options} --fail-on-warning", 1, **keys).stderr
        assert failed.count(warning) == 1
        assert "nothing was stored, because of --fail-on-warning" in failed
    assert team.tocsin("job list -o name").stdout.split() == ["default/other"]
    assert warning in deploy(team, f"apply --yes {options}", **keys).stderr


async def test_the_stricter_level_passes_a_clean_deploy_and_fails_on_a_pause(team):
    deploy(team, "diff --fail-on-warning", 9, every="1h", queue="unserved")
    assert "no worker" in deploy(team, "apply --fail-on-warning", every="1h", queue="q").stderr
    deploy(team, "diff --fail-on-warning", every="1h", queue="q")
    team.tocsin("job pause --schedule-only a")
    assert "will not run" in deploy(team, "apply --fail-on-warning", 1, every="2h").stderr


async def test_a_new_queue_passes_the_stricter_level_and_takes_the_waiting_runs(team):
    deploy(team, queue="old")
    await team.run("a")
    assert "warning" not in deploy(team, "apply --fail-on-warning").stderr
    await team.cluster.advance(5)
    assert team.started == ["a"]


def application(name, **keys):
    def function() -> None: ...

    function.__name__ = name
    worker = Worker(app="shop")
    worker.job(**keys)(function)
    return worker


async def test_a_renamed_timer_function_fails_the_stricter_level_of_a_sync(team):
    client = team.cluster.sync_client()
    application("remind").sync(client, fail_on_warning=True)
    await team.client.trigger("remind", delay="24h", key="booking-1")
    renamed = application("send_reminder")
    with pytest.raises(SyncError, match="cannot take 1 waiting run") as refused:
        renamed.sync(client, force=True, fail_on_warning=True)
    assert not refused.value.partial
    assert [(job.name, job.paused) for job in client.list_jobs()] == [("default/remind", False)]
    assert renamed.sync(client, force=True).paused == {"default/remind": 1}


@pytest.mark.parametrize(
    ("keys", "warning"),
    [(BY_DAY, WINDOW), ({"cron": "0 4 * * *", "end": "2020-01-01T00:00Z"}, "will not run")],
)
async def test_the_stricter_level_of_a_sync_reports_each_warning_once(team, keys, warning):
    worker = application("poll", **keys)
    with pytest.raises(SyncError) as refused:
        await worker.sync_async(team.client, fail_on_warning=True)
    assert str(refused.value).count(warning) == 1
    assert team.tocsin("job list -o name").stdout == ""


async def test_a_sync_only_warns_about_a_window(team):
    assert WINDOW in str(application("poll", **BY_DAY).sync(team.cluster.sync_client()))


async def test_a_sync_that_moves_its_runs_passes_the_stricter_level(team):
    client = team.cluster.sync_client()
    application("remind", handler="old").sync(client)
    await team.run("remind")
    renamed = application("remind", handler="work")
    assert renamed.sync(client, fail_on_warning=True).warnings == ()
