"""The answer to a deploy agrees with the handler calls that follow."""

import json
from datetime import datetime

import pytest

from tests.docs.pages import block, blocks
from tests.support import team as teams
from tocsin import Calendar, Worker
from tocsin.errors import SyncError

team = teams.team

HOURLY = {"cron": "30 * * * *"}  # The clock starts at 06:00.
HOUR_S = 3600


def deploy(team, command="apply", code=0, **keys):
    document = json.dumps({"job": "a", "handler": "work", **keys})
    return team.tocsin(f"job {command} -f -", document, code)


@pytest.mark.parametrize(
    ("before", "command", "after", "why"),
    [
        ({**HOURLY, "paused": True}, "", HOURLY, "applies only to a new job"),
        (
            HOURLY,
            "job pause --schedule-only a --note broken",
            {"every": "10m"},
            "it is paused (broken)",
        ),
        (
            HOURLY,
            "job pause --schedule-only a --until 2027-01-02T00:00Z",
            HOURLY,
            "paused until 2027-01-02",
        ),
        (HOURLY, "queue pause default", HOURLY, "queue default is paused"),
        (None, "namespace pause default", HOURLY, "namespace default is paused"),
        (HOURLY, "", {**HOURLY, "max_runs": 1}, "has reached max_runs"),
        ({"fixed_delay": "50m"}, "", {"fixed_delay": "1m", "max_runs": 1}, "has reached max_runs"),
        (None, "", {**HOURLY, "end": "2027-01-01T07:10Z"}, "no further time"),
        (None, "", {**HOURLY, "end": "2027-01-02T00:00Z", "exclude": "off"}, "exclude all"),
        (
            None,
            "job pause --schedule-only up",
            {**HOURLY, "needs": ["up"]},
            "needs default/up, which is paused",
        ),
        (
            None,
            "job pause --schedule-only up",
            {"after": ["up"]},
            "after default/up, which is paused",
        ),
        ({"after": ["up"]}, "job delete up --yes", {"after": ["up"]}, "which was deleted"),
    ],
)
@pytest.mark.slow
async def test_a_job_that_will_not_run(team, before, command, after, why):
    await team.client.create_calendar(Calendar(name="off", crons=["30 * * * *"]))
    deploy(team, job="up", args={"step": "up"}, **HOURLY)
    if before:
        deploy(team, **before)
    await team.cluster.advance(HOUR_S)
    if command:
        team.tocsin(command)
    after = {**after, "description": "edited"}
    stored = team.tocsin("job export").stdout
    for verb in ("apply", "apply --dry-run", "diff"):
        assert why in deploy(team, f"{verb} --fail-on-warning", 1, **after).stderr
    assert team.tocsin("job export").stdout == stored
    assert why in deploy(team, "diff", 9, **after).stderr

    applied = deploy(team, "apply -o json", **after)
    assert why in applied.stderr
    assert "default/a: it will not run" in applied.stderr
    assert "a runs " not in applied.stderr
    (result,) = json.loads(applied.stdout)
    assert (result["willRun"], result["nextRunTime"]) == (False, None)
    team.started.clear()
    await team.cluster.advance(2 * HOUR_S)
    assert "a" not in team.started


@pytest.mark.parametrize(
    ("before", "command", "after"),
    [
        (None, "", {**HOURLY, "jitter": "20m"}),
        (None, "", {"every": "7m"}),
        ({"every": "50m"}, "", {"every": "45m"}),
        ({"fixed_delay": "50m"}, "", {"fixed_delay": "30m"}),
        ({**HOURLY, "max_runs": 1}, "", {**HOURLY, "max_runs": 2}),
        (HOURLY, "job pause --schedule-only a --until 2027-01-01T07:10Z", {"cron": "20 * * * *"}),
    ],
)
async def test_a_job_runs_at_the_reported_time(team, before, command, after):
    if before:
        deploy(team, **before)
    await team.cluster.advance(HOUR_S)
    if command:
        team.tocsin(command)
    answers = (
        deploy(team, "diff -o json", 9, **after),
        deploy(team, "apply --fail-on-warning -o json", **after),
    )
    planned, stored = (
        datetime.fromisoformat(json.loads(each.stdout)[0]["nextRunTime"]) for each in answers
    )
    assert abs(stored - planned).total_seconds() <= 1
    assert f"default/a is next due at {stored:%F %T}" in answers[1].stderr
    team.started.clear()
    now = (await team.client.cluster_status()).cluster_time
    await team.cluster.advance((stored - now).total_seconds() - 2)
    assert team.started == []
    await team.cluster.advance(4)
    assert team.started == ["a"]


@pytest.mark.parametrize(
    ("before", "change"),
    [
        (HOURLY, {"max_concurrent": 4}),
        (HOURLY, {"catchup_limit": 4}),
        ({}, {"misfire": "skip"}),
        ({}, {"max_runs": 1}),
    ],
)
async def test_a_change_without_effect(team, before, change):
    deploy(team, **before)
    (key,) = change
    assert (
        f"{key} has no effect"
        in deploy(team, "apply --fail-on-warning", 1, **before, **change).stderr
    )
    assert f"{key} has no effect" in deploy(team, **before, **change).stderr


@pytest.mark.parametrize("keys", [{**HOURLY, "paused": True}, {"at": "2027-01-01T05:00Z"}])
async def test_a_job_that_is_meant_to_be_idle_passes(team, keys):
    deploy(team, "apply --fail-on-warning", **keys)
    await team.cluster.advance(60)
    assert (
        "note: default/a: it will not run" in deploy(team, "apply --fail-on-warning", **keys).stderr
    )


async def test_a_pause_that_the_deploy_ends_passes(team):
    deploy(team, **HOURLY)
    await team.client.trigger("a", delay="24h")
    deploy(team, "apply --prune --namespace default --yes --force", job="b")
    deploy(team, "apply --fail-on-warning", **HOURLY)
    await team.cluster.advance(HOUR_S)
    assert team.started == ["a"]


@pytest.mark.parametrize(("keys", "count"), [({}, 5), ({"paused": True}, 0), ({"max_runs": 2}, 2)])
async def test_a_diff_lists_only_times_that_will_run(team, keys, count):
    assert deploy(team, "diff", 9, **HOURLY, **keys).stdout.count("+ fires") == count


@pytest.mark.parametrize("value", ["", " "])
@pytest.mark.parametrize(
    ("keys", "is_refused"),
    [
        ({"command": "rm -r {{var.X}}/cache {{var.X}}/old"}, True),
        ({"handler": "work", "args": {"env": "{{var.X|text}}"}}, True),
        ({"command": "true", "env": {"X": "{{var.X}}"}}, False),
    ],
)
async def test_an_empty_variable(team, keys, is_refused, value):
    command = f"job apply -f - --var 'X={value}'"
    document = json.dumps({"job": "a", **keys})
    printed = team.tocsin(command, document, int(is_refused)).stderr
    assert bool(team.tocsin("job list -o name").stdout) != is_refused
    assert printed.count("the variable X is empty") == is_refused


async def test_an_empty_cron_is_not_called_ignored(team):
    refused = deploy(team, "apply --var X=", 1, cron="{{var.X}}").stderr
    assert "the variable X is empty" in refused
    assert "ignored" not in refused


async def test_a_sync_gives_the_same_answers(team):
    def sync(strict=False, **keys):
        worker = Worker(app="shop")
        worker.job("a", handler="work", **keys)(lambda: None)
        return worker.sync(team.cluster.sync_client(), fail_on_warning=strict)

    assert "note: default/a: it will not run" in str(sync(strict=True, paused=True, **HOURLY))
    with pytest.raises(SyncError, match="applies only to a new job"):
        sync(strict=True, **HOURLY)
    assert (await team.client.get_job("a")).start_paused
    report = sync(cron="20 * * * *")
    assert "warning: default/a: it will not run" in str(report)
    assert "fires" not in str(report)
    assert report.next_runs == {}
    team.tocsin("job resume a")
    assert f"{sync(strict=True, **HOURLY).next_runs['default/a']:%R}" == "06:30"


def test_a_cluster_without_outlooks_fails_on_warnings(tocsin, client):
    done = tocsin("job", "apply", "-f", "-", "--fail-on-warning", stdin="{job: a, handler: work}")
    assert (done.exit_code, client.jobs) == (1, {})
    assert "cannot say whether it will run" in done.stderr


async def test_the_guide_shows_how_to_state_an_intent(team):
    for region in "eu", "us":
        await team.create(f"shop/import-{region}")
    job = block("reference/deploys.md", "tocsin.intended: after-each")
    team.tocsin("job apply -f -", job.partition("labels:")[0], 1)
    team.tocsin("job apply -f - --fail-on-warning", job)


async def test_the_guide_shows_what_a_refused_deploy_prints(team, tmp_path, monkeypatch):
    command, output, *_ = (each.text for each in blocks("docs/reference/deploys.md"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "jobs").mkdir()
    (tmp_path / "jobs/tidy.yaml").write_text(
        'job: shop/tidy\ncron: "0 4 * * *"\ncwd: "{{var.EXPORT_DIR}}"\ncommand: rm -f old.csv\n'
    )
    team.tocsin("job apply -f jobs/ --var EXPORT_DIR=/exports")
    assert team.tocsin(command.removeprefix("tocsin "), exit_code=1).stderr == output
