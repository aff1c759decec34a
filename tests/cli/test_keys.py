"""Keys on the command line."""

import json

from tests.cli.test_repair import tocsin  # noqa: F401
from tocsin import Job

# ruff: noqa: F811

KEY = 'cus_"Nf3X"/é\x1b[2J'


def test_a_timer_is_set_found_and_cancelled_by_its_key(tocsin):
    tocsin.client.create_job(Job(name="remind", handler="h"))
    tocsin("job trigger remind --delay 1h --key other")
    line = f"job trigger remind --key '{KEY}' --delay"
    assert "replaced" not in tocsin(f"{line} 1h").stderr
    assert "replaced" in tocsin(f"{line} 2h").stderr
    assert json.loads(tocsin(f"{line} 3h --keep-existing -o json").stdout)["kept"]
    run = json.loads(tocsin(f"run get remind --key '{KEY}' -o json").stdout)
    assert (run["key"], run["dueTime"][:16]) == (KEY, "2027-03-01T02:30")
    for command in "list", "list remind", "get remind":
        assert tocsin(f"run {command} --key '{KEY}' -o name").stdout.split() == [run["name"]]
        assert 'cus_"Nf3X"/é\\x1b[2J' in tocsin(f"run {command} --key '{KEY}'").stdout
    for count in "1 run, including 1 future timer", "0 runs":
        assert (
            tocsin(f"run cancel remind --key '{KEY}'").stdout == f"cancel requested for {count}\n"
        )

    tocsin(f"{line} 1h")
    tocsin("run cancel remind --key other")
    done = tocsin("run retry --filter * --yes -o json")
    counts = {"matchedCount": "0", "changedCount": "0", "supersededCount": "1"}
    assert (done.exit_code, json.loads(done.stdout)) == (0, counts | {"cancelledKeyCount": "1"})
    done = tocsin("run retry --filter * --include-cancelled-keys --yes -o json")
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
        "job trigger remind --keep-unfinished": 2,
        "job trigger remind --key k --keep-existing --keep-unfinished": 2,
        "run cancel --key k": 2,
        "run cancel remind --key k --dry-run": 2,
        "run cancel typo --key k": 3,
        "run get remind --key k": 3,
    }.items():
        assert tocsin(line).exit_code == code, line
    assert not list(tocsin.client.list_runs())


def test_a_timer_that_is_moved_by_its_key_keeps_its_input(tocsin):
    tocsin.client.create_job(Job(name="remind", handler="h"))
    tocsin("job trigger remind --delay 1h --key k --arg booking=7")
    tocsin("job trigger remind --delay 1h --key newer")
    assert tocsin("run reschedule remind --key k --delay 3h").exit_code == 0
    run = tocsin.client.get_by_key("remind", "k")
    assert (run.due_time.hour, json.loads(run.payload)) == (3, {"booking": 7})
    again = "job trigger remind --delay 1h --key k"
    assert "reschedule" not in tocsin(f"{again} --arg booking=8").stderr
    assert "tocsin run reschedule" in tocsin(again).stderr


def test_a_failing_timer_is_read_and_retried_by_its_key(tocsin):
    tocsin("job create remind --handler step --max-attempts 2")
    name = tocsin.client.trigger("remind", key="k").name  # It lacks an argument, so it fails.
    tocsin("job trigger remind --delay 1h --key newer")
    tocsin.advance(1)
    for selection, code in (name, 4), ("--filter state=RETRY_WAIT", 0):
        done = tocsin(f"run retry {selection}")
        assert done.exit_code == code
        assert "tocsin run reschedule RUN --now" in done.stderr
    assert name in tocsin("run reschedule remind --key k --now").stdout
    tocsin.advance(1)
    assert tocsin("run wait remind --key k --timeout 1s").exit_code == 10
    for command in "run output", "logs":
        assert "broken" in tocsin(f"{command} remind --key k").stdout
        assert tocsin(f"{command} remind --key typo").exit_code == 3
    for wrong in "", "remind other", "--filter *", "remind --dry-run":
        assert tocsin(f"run retry {wrong} --key k").exit_code == 2
    done = tocsin("run retry remind --key k -o name")
    assert (done.exit_code, done.stdout.split()) == (0, [name])


def test_a_key_in_place_of_a_run_points_to_the_option(tocsin):
    assert "JOB --key booking-7" in tocsin("run cancel booking-7").stderr


def test_keep_unfinished_returns_a_run_that_waits_for_a_retry(tocsin):
    tocsin("job create remind --handler step --max-attempts 2 --retry-initial 1h")
    line = "job trigger remind --key k --keep-unfinished"
    first = tocsin(line)  # It lacks an argument, so it fails.
    tocsin.advance(1)
    again = tocsin(line)
    assert again.stdout == first.stdout
    assert again.stderr == "kept the unfinished run of this key, which is RETRY_WAIT\n"


def test_a_key_that_matches_nothing_points_to_the_parameter_of_the_concurrency_key(tocsin):
    key = "account-{{param.account}}"
    tocsin.client.apply_job("post", handler="h", params={"account": {}}, concurrency_key=key)
    run = tocsin.client.trigger("post", params={"account": "b 1"}, delay="1h")
    advice = "tocsin run list default/post --param 'account=b 1'"
    for command in "list", "cancel":
        assert advice in tocsin(f"run {command} post --key 'b 1'").stderr
    assert tocsin(advice.removeprefix("tocsin ") + " -o name").stdout.split() == [run.name]
