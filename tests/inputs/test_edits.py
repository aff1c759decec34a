"""Changing and inspecting stored jobs, through the command line and the client."""

import json
import tempfile
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import click
import pytest

from tocsin import Cron, Every, Job
from tocsin.errors import Conflict, InvalidArgument

CREATE = (
    "job create a --cron '30 2 * * *' --tz Europe/Berlin --dst-gap skip --queue slow --jitter 1m"
    " --command old --env A=1 --env B=2 --label team=pay --max-attempts 7 --concurrency-key k"
)


def test_description(run, client):
    run(
        "job apply -f a.yaml",
        {"a.yaml": "job: tidy\ncommand: echo tidy\ndescription: Removes old exports"},
    )
    assert client.get_job("tidy").description == "Removes old exports"
    assert "description: Removes old exports" in run("job export").stdout
    run(f"job update tidy --description {'x' * 1025}", code=2)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--cron '0 3 * * *'", CREATE.replace("30 2", "0 3")),
        ("--tz Asia/Tokyo", CREATE.replace("Europe/Berlin", "Asia/Tokyo")),
        ("--command new --env A=3", CREATE.replace("old", "new").replace("A=1", "A=3")),
        (
            "--unset env.B --unset jitter",
            CREATE.replace("--env B=2", "").replace("--jitter 1m", ""),
        ),
        ("--unset concurrency-key", CREATE.replace("--concurrency-key k", "")),
        ("--unset dst-gap", CREATE.replace("--dst-gap skip", "")),
        ("--label x=y --priority 0", f"{CREATE} --label x=y --priority 0"),
        ("--retry-max 2h --kill-grace 9s", f"{CREATE} --retry-max 2h --kill-grace 9s"),
        ("--end 2090-01-01T00:00", f"{CREATE} --end 2090-01-01T00:00"),
        ("--handler h", CREATE.replace("--command old --env A=1 --env B=2", "--handler h")),
        ("--every 1h", "job create a --every 1h" + CREATE.partition("skip")[2]),
        ("--unset cron", "job create a" + CREATE.partition("skip")[2]),
    ],
)
def test_update_changes_only_what_is_named(run, options, expected):
    run(CREATE)
    assert "  + " in run(f"job update a {options} --dry-run").stdout
    assert run(f"job update a {options}").stdout.startswith("updated default/a")
    assert run(f"{expected} --update").stdout.startswith("no change")


@pytest.mark.parametrize(
    "options",
    ["", "--unset nope", "--unset command", "--method POST", "--at 2001-01-01T00:00Z --dry-run"],
)
def test_a_bad_update_changes_nothing(run, client, options):
    run(CREATE)
    before = client.get_job("a").etag
    run(f"job update a {options}", code=2)
    assert client.get_job("a").etag == before


def test_update_keeps_what_has_no_option_and_other_schedules(run, client):
    payload = Job.json(url="http://127.0.0.1/a", expected_status=[418])
    client.apply_job("a", handler="http", payload=payload, schedule=[Cron("@daily"), Every("1h")])
    run("job update a --method put --cron @weekly")
    job = client.get_job("a")
    assert job.schedules == (Cron("@weekly"), Every("1h"))
    assert json.loads(job.payload).items() >= (json.loads(payload) | {"method": "PUT"}).items()


def test_unsetting_what_is_not_set_changes_nothing(run):
    run("job create a --handler h")
    done = run("job update a --unset notify-job --unset exclude --unset label.x")
    assert done.stdout == "no change to default/a\n"


def test_create_update_lists_what_it_drops(run):
    run(CREATE)
    notes = run("job create a --cron @daily --command old --update").stderr
    assert all(lost in notes for lost in ("Europe/Berlin", "- queue: slow", "- env: "))


def test_update_job_keeps_a_concurrent_change(run, client, monkeypatch):
    run(CREATE)
    old, get_job = client.get_job("a"), client._async.get_job
    client.update_job("a", priority=1)
    stale = [old]

    async def stale_once(name, **options):
        return stale.pop() if stale else await get_job(name, **options)

    monkeypatch.setattr(client._async, "get_job", stale_once)
    applied = client.update_job("a", cron="@daily")
    assert applied.differences == {
        "schedules": (old.schedules, (replace(old.schedules[0], expr="@daily"),))
    }
    assert (applied.job.priority, applied.job.payload) == (1, old.payload)
    with pytest.raises(Conflict):
        client.update_job("a", priority=2, etag=old.etag)


def test_edit_stores_the_file_or_keeps_it(run, client, monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    run(CREATE)
    monkeypatch.setenv("VISUAL", "sed -i s/slow/fast/")
    assert run("job edit a").stdout == "updated default/a\n  - queue: slow\n  + queue: fast\n"
    monkeypatch.setenv("VISUAL", "sed -i s/fast/NOT+VALID/")
    notes = run("job edit a", code=2).stderr
    (kept,) = tmp_path.glob("tocsin-*.yaml")
    assert str(kept) in notes
    assert "NOT+VALID" in kept.read_text()
    monkeypatch.setattr(click, "edit", lambda filename: client.update_job("a", priority=1))
    run("job edit a", code=4)


@pytest.mark.parametrize("which", ["{run}", "--filter '*' --yes"])
@pytest.mark.usefixtures("runs_keep_definitions")
def test_last_result_and_retry_with_the_current_definition(run, client, which):
    run("job create pay/a --handler old")
    run("run get pay/a", code=3)
    client.trigger("pay/a", request_id="1")
    name = client.trigger("pay/a", request_id="2").name
    assert client.get_job("pay/a").last_run_state is None
    run("job update pay/a --handler new --queue other")
    for option, handler in (("", "old"), ("--current", "new")):
        client.cancel_runs([name])
        assert "CANCELLED" in run("job list").stdout
        assert run("run wait pay/a --timeout 5s -o name", code=11).stdout.strip() == name
        run(f"run retry {which.format(run=name)} {option}")
        assert client.get_run(name).handler == handler


def test_a_local_interval_keeps_its_time_across_dst(run, client):
    when = "2w --start 2027-03-01T09:00 --tz America/New_York"
    assert "--every-local" in run(f"job create b --handler h --every {when}").stderr
    assert "at 09:00 every 2 weeks" in run(f"job create a --handler h --every-local {when}").stderr
    first = datetime(2027, 3, 1, 14, tzinfo=UTC)
    for weeks in (2, 3):
        run(f"job update a --every-local {weeks}w")
        fires = client.preview("a", after=first - timedelta(days=99), count=2).fires
        assert [fire.time for fire in fires] == [first, first + timedelta(weeks=weeks, hours=-1)]
    run("job diff -f a.yaml", {"a.yaml": run("job export").stdout})


def test_commands_that_store_a_schedule_explain_it(run):
    files = {"a.yaml": "{job: b, handler: g, cron: '0 0 9 ? * 2-6'}"}
    create = "create a --handler h --cron '0 0 9 ? * 2-6'"
    for command in (create, "update a --priority 1", "validate -f a.yaml", "apply -f a.yaml"):
        notes = run(f"job {command}", files).stderr
        assert all(text in notes for text in ("Tuesday to Saturday", "Quartz"))
    notes = run("job update a --cron '0 0 9 ? * 2-6' --cron-dialect quartz").stderr
    assert notes == "default/a runs at 09:00 every Monday to Friday, UTC\n"
    assert "restart at 0" in run("crontab import tab --tz UTC", {"tab": "*/7 * * * * x\n"}).stderr


def test_a_viewers_copy_of_a_job_cannot_erase_its_payload(client):
    stored = client.apply_job(Job(name="a", handler="h", payload=b'{"a": 1}')).job
    copy = replace(stored, payload=b"", payload_hidden=True)
    with pytest.raises(InvalidArgument, match="read by a viewer"):
        client.apply_job(copy)
    for _ in range(2):  # the second batch is sent by column
        other = Job(name="b", handler="h")
        results = client.apply_jobs(
            [other, copy, replace(other, name="c", payload_hidden=True)], check=False
        )
        assert ["read by a viewer" in each.message for each in results] == [False, True, True]
    assert client.get_job("a").payload == stored.payload
    assert client.apply_job(replace(copy, payload=b"{}")).job.payload == b"{}"
