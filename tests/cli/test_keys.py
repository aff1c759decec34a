"""Keys on the command line."""

import json

from tests.cli.test_repair import tocsin  # noqa: F401
from tocsin import Job

# ruff: noqa: F811

KEY = 'cus_"Nf3X"/é\x1b[2J'


def test_a_timer_is_set_found_and_cancelled_by_its_key(tocsin):
    tocsin.client.create_job(Job(name="remind", handler="h"))
    tocsin("job trigger remind --delay 1h --key other")
    line = f"job trigger remind --key {KEY} --delay"
    assert "replaced" not in tocsin(f"{line} 1h").stderr
    assert "replaced" in tocsin(f"{line} 2h").stderr
    assert json.loads(tocsin(f"{line} 3h --keep-existing -o json").stdout)["kept"]
    run = json.loads(tocsin(f"run get remind --key {KEY} -o json").stdout)
    assert (run["key"], run["dueTime"][:16]) == (KEY, "2027-03-01T02:30")
    for command in "list", "list remind", "get remind":
        assert tocsin(f"run {command} --key {KEY} -o name").stdout.split() == [run["name"]]
        assert 'cus_"Nf3X"/é\\x1b[2J' in tocsin(f"run {command} --key {KEY}").stdout
    for count in "1 run", "0 runs":
        assert tocsin(f"run cancel remind --key {KEY}").stdout == f"cancel requested for {count}\n"

    tocsin(f"{line} 1h")
    tocsin("run cancel remind --key other")
    done = tocsin("run retry --filter * --yes -o json")
    assert (done.exit_code, json.loads(done.stdout)) == (
        0,
        {"matchedCount": "1", "changedCount": "1", "supersededCount": "1"},
    )


def test_mistakes_are_refused(tocsin):
    tocsin.client.create_job(Job(name="remind", handler="h"))
    for line, code in {
        "job trigger remind --key=": 2,
        "job trigger remind --key " + "k" * 257: 2,
        "job trigger remind --keep-existing": 2,
        "run cancel --key k": 2,
        "run cancel remind --key k --dry-run": 2,
        "run cancel typo --key k": 3,
        "run get remind --key k": 3,
    }.items():
        assert tocsin(line).exit_code == code, line
    assert not list(tocsin.client.list_runs())
