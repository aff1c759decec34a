"""Folders, warnings, limits and pruning, through the command line."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tocsin.cli import _progress


def jobs(*names, extra=""):
    return "".join(f"---\njob: {name}\nhandler: h\n{extra}\n" for name in names)


def names(client):
    return [job.name for job in client.list_jobs()]


@pytest.mark.parametrize(
    ("noun", "keys"), [("job", {"handler": "h"}), ("calendar", {"dates": "2040-01-01"})]
)
def test_a_folder_names_what_it_skips(run, noun, keys):
    files = {
        name: json.dumps({"name": f"a/{Path(name).stem}", **keys})
        for name in ("d/top.yaml", "d/extra.json", "d/team/inner.yaml")
    }
    done = run(f"{noun} apply -f d -o name", files)
    assert done.stdout.split() == ["a/top"]
    assert "d/extra.json, d/team; pass --recursive" in done.stderr
    Path("d/team/loop").symlink_to("..")
    assert run(f"{noun} apply -Rf d -o name").stdout.split() == ["a/extra", "a/inner", "a/top"]


@pytest.mark.parametrize(
    ("noun", "text", "code", "message"),
    [
        ("job", "handler: h\ncron:", 0, "cron: has no value"),
        ("job", "handler: h\nschedules: [{every: }]", 0, "schedules[0].every: has no value"),
        ("job", "command: ! true", 1, "drops the leading !"),
        ("job", "handler: h\nat: +2h", 2, "applied again"),
        ("job", "job: b", 2, "means the same as name"),
        ("job", "handler: h\ncron: 0 2 * * *\ntimezone: Mars/Base", 1, "line 4, timezone: "),
        (
            "job",
            "handler: h\nevery: 1h\nschedules:\n- cron: 61 * * * *",
            1,
            "line 5, schedules[0].cron: ",
        ),
        ("job", "handler: h\nlease: 1ms", 1, "line 3, lease: "),
        ("calendar", "dates: 2040-01-01\ntz:", 0, "tz: has no value"),
        ("calendar", "weekly:\n- {days: MON, from: 25:00}", 2, "f: line 3, weekly[0].from: "),
        ("calendar", "dates:\n- 01/02/2040", 2, "f: line 3, dates[0]: "),
    ],
)
def test_messages_use_the_keys_of_the_file(run, noun, text, code, message):
    assert message in run(f"{noun} apply -f f", {"f": f"name: a\n{text}\n"}, code).stderr


@pytest.mark.slow
def test_input_over_a_limit_is_refused(run):
    payload = "job create z --handler h --payload @"
    for command in (
        "job apply -f ",
        "calendar apply -f ",
        "access apply -f ",
        "crontab import ",
        payload,
    ):
        assert "the limit is" in run(f"{command}/dev/zero", code=2).stderr
    for command, text, message in (
        (payload, "[" * 50_000 + "]" * 50_000, "nested too deeply"),
        ("job apply -f ", "args:\n a:\n" + " - 1\n" * 1_500_000, "250,000 values"),
        ("job apply -f ", "- 1\n" * 1_500_000, "100 errors"),
        ("crontab import ", "2040-01-01 09:00:00 a line of a log\n" * 5_000, "not a crontab"),
    ):
        assert message in run(f"{command}f", {"f": text}, 2).stderr


def test_apply_shows_progress(run, monkeypatch):
    monkeypatch.setattr(_progress, "INTERVAL_S", 0)
    lines = run("job apply -f f", {"f": jobs("a", "b")}).stderr.splitlines()
    assert {"read 2 jobs", "validated 1 of 2 jobs", "stored 2 of 2 jobs"} <= set(lines)


def test_at_accepts_a_delay(run, client):
    before = datetime.now(UTC).replace(microsecond=0)
    run("job create a --handler h --at +2h")
    assert before <= client.get_job("a").schedules[0].time - timedelta(hours=2) <= datetime.now(UTC)


def test_prune_needs_a_scope_and_consent(run, client):
    old = jobs("a/old", "b/other", extra="cron: '@yearly'")
    run("job apply -f f", {"f": old + jobs("b/mine", extra="labels: {t: x}\ncron: '@monthly'")})
    prune = "job apply -f f --prune"
    run(f"{prune} --yes --namespace ''", {"f": jobs("a/new")}, 2)
    assert "would delete" in run(f"{prune} --namespace a --dry-run").stdout
    assert "plan: delete a/old" in run(f"{prune} --namespace a", code=2).stderr
    assert names(client) == ["a/old", "b/mine", "b/other"]
    rows = json.loads(run(f"{prune} --namespace a --yes -o json").stdout)
    assert {row["name"]: row["deleted"] for row in rows} == {"a/new": False, "a/old": True}
    run(f"{prune} --label t=x --yes", code=2)
    run(f"{prune} --label t=x --yes --allow-empty")
    assert names(client) == ["a/new", "b/other"]


def test_prune_keeps_jobs_when_in_doubt(run, client):
    run("job apply -f f", {"f": jobs("a/old")})
    prune = "job apply --prune --namespace a --yes -f"
    run(f"{prune} f", {"f": ""}, 2)
    run(f"{prune} f", {"f": jobs("a/new", extra="cron: bad")}, 1)
    run(f"{prune} f", {"f": jobs("a/new", extra="after: a/old")}, 2)
    run(f"{prune} d", {"d/a.yaml": jobs("a/new"), "d/sub/b.yaml": jobs("a/old")}, 2)
    assert names(client) == ["a/old"]
    client.trigger("a/old")
    run(f"{prune} d/a.yaml", code=2)
    assert "retired" in run(f"{prune} d/a.yaml --force").stdout
    assert client.get_job("a/old").active_run_count == 1
    assert names(client) == ["a/new", "a/old"]


def test_a_crontab_folder_keeps_each_user_and_prunes_removed_files(run, client):
    files = {
        "d/a": "@daily root true\n",
        "d/b": "@daily www-data true && id\n",
        "d/b.dpkg-old": "@daily root old\n",
        "d/c": "# disabled\n",
    }
    done = run("crontab import d --tz utc --lease 10m", files)
    assert "b.dpkg-old: skipped" in done.stderr
    assert "--allow-user root --allow-user www-data" in done.stderr
    stored = list(client.list_jobs())
    assert [json.loads(job.payload)["user"] for job in stored] == ["root", "www-data"]
    assert stored[0].lease_duration == timedelta(minutes=10)
    advice = run("crontab import d/b --tz utc --system --user root --dry-run", code=4).stderr
    assert "--all-users" in advice
    assert "sudo" not in advice
    Path("d/b").unlink()
    run("crontab import d --tz utc --prune")
    assert names(client) == [stored[0].name]


@pytest.mark.parametrize(
    ("content", "commands", "fix"),
    [
        (b"# t\xe4glich\n@daily a\n", ["a"], ""),
        ("@daily a\n".encode("utf-16"), ["a"], ""),
        (b"@daily \xe4\n@daily a\n", ["a"], "UTF-8"),
        ("@daily www-data a\n", ["www-data a"], "--system"),
        ("@daily svc_pay /bin/a\n", ["svc_pay /bin/a"], "--system"),
        ("@daily cd /srv\n", ["cd /srv"], ""),
        ("@daily echo $(date +%F)\n", ["echo $(date +"], "\\%"),
        ("@daily echo '5%'\n", ["echo '5"], "\\%"),
        ("@daily cat '('%in\n", ["cat '('"], ""),
        ("@daily -n echo hi\n", ["echo hi"], ""),
        ("0 2 * * Sunday a\n", [], "write sun"),
        ("0 2 * June-July * a\n", [], "write jun-jul"),
        ("CRON_TZ=Asia/Tokyo\n@daily a\n", ["a"], "Debian"),
        ("CRON_TZ=Etc/UTC\n@daily a\n", ["a"], ""),
    ],
)
def test_crontab_lines(run, content, commands, fix):
    done = run("crontab import f --tz UTC --dry-run --partial -o json", {"f": content})
    plan = json.loads(done.stdout)
    assert [job["command"] for job in plan["jobs"]] == commands
    assert [fix in problem["fix"] for problem in plan["problems"]] == ([True] if fix else [])
