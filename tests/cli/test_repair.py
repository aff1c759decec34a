"""`tocsin job repair`, and the messages of other commands that lead to it."""

import asyncio
import json
import shlex
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tocsin import Cron, Job, RetryPolicy, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.cli.job import _repair_undone
from tocsin.cli.run import _lateness
from tocsin.testing import Cluster

PERIOD = "--from 2027-03-01 --through 2027-03-03"


class Site:
    """The command line on an in-process cluster. The handler fails on the days in its payload."""

    def __init__(self, cluster, client):
        self.cluster, self.client = cluster, client

    def __call__(self, line):
        settings = Settings(open_client=lambda _: nullcontext(self.client))
        return CliRunner().invoke(cli, shlex.split(line), obj=settings, catch_exceptions=False)

    def advance(self, to):
        asyncio.run(self.cluster.advance(to))

    def job(self, name, *broken, **options):
        options |= {"retry_policy": RetryPolicy(max_attempts=1), "payload": Job.json(broken=broken)}
        job = Job(name=name, handler="step", schedules=[Cron("0 1 * * *")], **options)
        return self.client.apply_job(job).job


@pytest.fixture
def tocsin(monkeypatch):
    def step(ctx, broken):
        assert ctx.nominal_time.day not in broken

    worker = Worker()
    worker.add_handler("step", step)
    with Cluster.embedded(now="2027-03-01T00:30:00Z") as cluster, cluster.sync_client() as client:
        asyncio.run(cluster.serve(worker))
        site = Site(cluster, client)
        monkeypatch.setattr(_repair_undone, "time", SimpleNamespace(sleep=site.advance))
        yield site


def test_it_prints_its_plan_and_reports_until_nothing_more_can_run(tocsin):
    tocsin.job("a", 1, 2)
    tocsin.job("b", needs=["a"])
    tocsin.advance("2027-03-03T00:30:00Z")
    tocsin.job("a", 2)
    done = tocsin(f"job repair b {PERIOD} --dry-run")
    assert "default/a at 2027-03-02T01:00:00Z failed" in done.stdout
    done = tocsin(f"job repair default/ {PERIOD} --dry-run")
    assert done.stderr.splitlines() == [
        "period: from 2027-03-01 00:00:00 through 2027-03-03 23:59:59 in UTC",
        "plan: retry default/a 2027-03-01 01:00:00Z",
        "plan: retry default/a 2027-03-02 01:00:00Z",
        "plan: retry default/b 2027-03-01 01:00:00Z",
        "plan: start 3 runs with their usual keys, then default/b",
    ]
    assert (done.exit_code, done.stdout) == (0, "default/: would start 3 runs\n")

    done = tocsin(f"job repair default/ {PERIOD}")
    assert (done.exit_code, done.stdout.splitlines()[0]) == (10, "default/: incomplete")
    assert "default/a 2027-03-02 01:00:00Z: still undone: assert 2 not in [2]" in done.stdout

    tocsin.job("a")
    tocsin.client.pause_queue("default")
    assert "default/: started 1 run" in tocsin(f"job repair default/ {PERIOD} --no-wait").stdout
    tocsin.client.resume_queue("default")
    tocsin.advance(5)
    done = tocsin(f"job repair b {PERIOD} -o json")
    assert (done.exit_code, json.loads(done.stdout)["complete"]) == (0, True)
    assert tocsin(f"job repair default/ {PERIOD}").stdout == "default/: nothing to repair\n"
    assert {run.state.name for run in tocsin.client.list_runs("default")} == {"SUCCEEDED"}
    assert tocsin("job repair b --to 2027-03-02").exit_code == 2


def test_an_edit_reaches_the_waiting_runs_of_a_backfill(tocsin):
    tocsin.job("a", 25, 26, 27)
    tocsin.client.pause_queue("default")
    tocsin("job backfill a --again --from 2027-02-25 --through 2027-02-27")
    tocsin.advance(1)
    assert tocsin.job("a", 25, 26, 27, description="runs as before").warnings == ()
    assert tocsin.job("a").warnings == ()
    tocsin.client.resume_queue("default")
    tocsin.advance(5)
    assert [run.state.name for run in tocsin.client.list_runs("default/a")] == ["SUCCEEDED"] * 3


def test_a_retry_warns_if_it_uses_an_old_definition(tocsin):
    tocsin.job("a", 1)
    tocsin.advance("2h")
    tocsin.client.pause_job("a", hold=False)
    for selection in ("a/20270301T010000Z", "--filter state=FAILED"):
        for broken, warns in (((1,), False), ((9,), True)):
            tocsin.job("a", *broken)
            done = tocsin(f"run retry {selection}")
            assert (done.exit_code, "--current" in done.stderr) == (0, warns)
            tocsin.advance(5)
    assert tocsin("run retry a/20270301T010000Z --current").stderr == ""


def test_the_hint_of_a_blocked_job_runs_the_current_definition(tocsin):
    tocsin.job("a", 1)
    tocsin.job("b", needs=["a"])
    tocsin.advance("2h")
    tocsin.job("a")
    (problem,) = tocsin.client.get_job("b").problems
    assert tocsin(str(problem.advice).removeprefix("tocsin ")).exit_code == 0
    tocsin.advance(5)
    assert tocsin.client.get_run("b/20270301T010000Z").state.name == "SUCCEEDED"


@pytest.mark.parametrize("again", ["", "--again"])
def test_a_backfill_says_that_a_pause_cut_its_range(tocsin, again):
    tocsin.job("a")
    tocsin.advance("2h")
    tocsin.client.pause_job("a", hold=False)
    tocsin.advance("3d")
    done = tocsin(f"job backfill a --from 2027-03-02 {again}")
    assert "no occurrences" not in done.stdout
    assert "no missed" not in done.stdout
    advice = "because the job is paused; run tocsin job resume default/a"
    assert advice in done.stdout
    assert advice in tocsin(f"job backfill a {PERIOD} --dry-run {again}").stderr
    assert (
        "paused" not in tocsin(f"job backfill a --from 2027-02-01 --to 2027-03-02 {again}").stderr
    )


def test_a_job_that_was_created_paused_says_what_holds_up_its_backfill(tocsin):
    tocsin.job("a", start_paused=True)
    tocsin.advance("2d")
    done = tocsin("job backfill a --from 2027-02-27 --again")
    assert (done.exit_code, "because the job is paused" in done.stderr) == (0, True)
    tocsin("job resume a")
    tocsin.advance(5)
    assert [run.state.name for run in tocsin.client.list_runs("default/a")] == ["SUCCEEDED"] * 3


def test_a_backfill_says_that_times_predate_the_job(tocsin):
    tocsin.job("a")
    done = tocsin("job backfill a --from 2027-02-01 --through 2027-02-07")
    assert done.exit_code == 0
    assert "before the job was created" in done.stdout
    assert "--again" in done.stdout
    tocsin.advance("2d")
    assert "before the job was created" in tocsin("job backfill a --from 2027-02-01").stderr
    assert "created" not in tocsin("job backfill a --from 2027-03-01").output


@pytest.fixture
def fixed(tocsin):
    """A pipeline whose first day failed, and whose definition has been corrected."""
    tocsin.job("a", 1)
    tocsin.job("b", needs=["a"])
    tocsin.advance("2h")
    tocsin.job("a")
    return tocsin


def test_an_interrupted_repair_says_that_it_continues(fixed, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    monkeypatch.setattr(_repair_undone, "time", SimpleNamespace(sleep=interrupt))
    fixed.client.pause_queue("default")
    done = fixed(f"job repair a {PERIOD}")
    assert done.exit_code == 130
    assert "the repair continues" in done.stderr


def test_a_pause_is_reported_once(fixed):
    fixed.client.pause_job("a", hold=False)
    fixed.advance("1d")
    assert fixed(f"job repair a {PERIOD}").output.count("the job is paused") == 1


def test_a_repaired_run_is_not_early(fixed):
    assert "finished 1 run" in fixed(f"job repair a {PERIOD}").stdout
    assert _lateness(fixed.client.get_run("a/20270301T010000Z")).total_seconds() >= 0


@pytest.mark.parametrize("command", ["repair", "backfill"])
@pytest.mark.parametrize(("to", "noted"), [("2027-03-01", True), ("2027-03-01T00:00:00Z", False)])
def test_only_an_end_without_a_time_of_day_points_to_through(fixed, command, to, noted):
    done = fixed(f"job {command} a --from 2027-02-27 --to {to} --dry-run")
    assert ("--through 2027-03-01 includes" in done.stderr) == noted


@pytest.mark.parametrize(
    ("period", "words"),
    [
        ("--from 2027-03-01 --through 2027-02-01", "--from is after the end of the range"),
        ("--from 2027-04-01", "got '2027-04-01T00:00:00Z', allowed: a time that is not in the"),
    ],
)
def test_a_wrong_range_is_explained(fixed, period, words):
    done = fixed(f"job repair b {period}")
    assert (done.exit_code, words in done.stderr) == (2, True)


def test_the_outcome_names_the_jobs_that_follow(tocsin):
    tocsin.job("a", 1, 2)
    tocsin.client.apply_job(Job(name="b", handler="step", after=["a"], payload=Job.json(broken=[])))
    tocsin.advance("2027-03-03T00:30:00Z")
    tocsin.job("a")
    done = tocsin(f"job repair a {PERIOD}")
    assert done.stdout == "default/a: finished 2 runs; next: default/b\n"


def test_an_error_about_the_period_names_the_option(tocsin):
    tocsin.job("a")
    done = tocsin("job repair a --from 2030-01-01")
    assert done.exit_code == 2
    assert "--from: " in done.stderr
    assert "from_time" not in done.stderr


def test_the_plan_of_a_gap_promises_no_usual_keys(tocsin):
    tocsin.job("a", latest_only=False)
    tocsin.client.delete_job("a")
    tocsin.advance("2027-03-03T00:30:00Z")
    tocsin.job("a", latest_only=False)
    assert "plan: start 2 runs" in tocsin("job repair a --gap --dry-run").stderr.splitlines()
