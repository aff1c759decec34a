"""Command lines that do not mean what their author thinks."""

import sys
from contextlib import nullcontext
from datetime import UTC, datetime, time, timedelta
from zoneinfo import ZoneInfo

import click
import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner

from tests.cli.test_input_mistakes import HOLIDAYS
from tests.support.cli import NOON, FakeClient, make_job, make_run
from tocsin.calendar import Calendar
from tocsin.cli import _arguments, _output, cli
from tocsin.cli._options import Settings
from tocsin.errors import NotAllowed
from tocsin.schedule import Cron
from tocsin.testing import Cluster
from tocsin.types import After, Notify, RunState


def commands(command, path=()):
    yield path, command
    if isinstance(command, click.Group):
        ctx = click.Context(command)
        for name in command.list_commands(ctx):
            yield from commands(command.get_command(ctx, name), (*path, name))


def test_every_single_valued_option_of_every_command_warns_when_repeated(capsys):
    checked = 0
    for path, command in commands(cli):
        for option in command.params:
            if isinstance(option, click.Option) and not (option.is_flag or option.multiple):
                first, last = option.opts[0], max(option.opts, key=len)
                _arguments.check(click.Context(cli), [*path, first, "a", f"{last}=b"])
                assert f"warning: {last} is given 2 times" in capsys.readouterr().err, path
                checked += 1
    assert checked > 400


def test_a_repeated_option_still_uses_its_last_value(tocsin, client):
    client.jobs["a/b"] = make_job("a/b")
    done = tocsin("-o", "json", "job", "list", "-oname")
    assert (done.exit_code, done.stdout) == (0, "a/b\n")
    assert done.stderr == "warning: --output is given 2 times; only the last value is used\n"


@pytest.mark.parametrize(
    "line",
    [
        "job apply -f a -f b --label a=1 --label b=1",
        "job create a --command --cron --cron x",
        "job get -- --timeout --timeout",
        "--timeout 1s run wait a --timeout 5m",
    ],
)
def test_other_lines_give_no_warning(line, capsys):
    _arguments.check(click.Context(cli), line.split())
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    "line",
    [
        "job apply -f - --prune --yes --namespace a --namespace b",
        "job apply -f - --label team=a --label team=b --prune --yes",
        "crontab import - --prune --prefix a --prefix b",
        "access apply -f a.yaml -f b.yaml --prune",
    ],
)
def test_prune_refuses_a_repeated_option(tocsin, client, line):
    done = tocsin(*line.split(), stdin="{job: a/keep, command: date}")
    assert done.exit_code == 2
    assert "is given 2 times" in done.stderr
    assert not client.calls


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("job logs a", "`tocsin logs`"),
        ("run logs a", "`tocsin logs`"),
        ("job run a", "`tocsin job trigger`"),
        ("queue ls", "`tocsin queue list`"),
        ("doctor --team pay", "tocsin doctor --team --search pay/"),
        ("doctor pay", "tocsin doctor --team --search pay/"),
        ("job create a --retries 3", "--max-attempts"),
        ("job create a --depends-on b", "--after"),
    ],
)
def test_a_guessed_command_or_option_points_to_the_real_one(tocsin, line, meant):
    done = tocsin(*line.split())
    assert done.exit_code == 2
    assert meant in done.stderr


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("ops/bakcup", "hint: did you mean ops/backup?\n"),
        ("opps/ping", "hint: did you mean ops/ping?\n"),
        ("backup", "hint: did you mean ops/backup or data/backup?\n"),
        ("ops/other", ""),
    ],
)
@pytest.mark.parametrize("command", ["job get", "run list"])
def test_a_misspelt_job_gets_a_suggestion(tocsin, client, command, name, hint):
    client.jobs = {name: make_job(name) for name in ("ops/backup", "ops/ping", "data/backup")}
    client.list_jobs = lambda parent="", **_: [
        job for job in client.jobs.values() if job.name.startswith(parent)
    ]
    done = tocsin(*command.split(), name)
    assert done.exit_code == 3
    assert done.stderr.partition("\n")[2] == hint


def test_a_team_member_who_leaves_out_the_namespace_gets_a_suggestion(tocsin, client):
    def deny(name, **options):
        raise NotAllowed("denied", reason="PERMISSION_DENIED", metadata={"role": "viewer:default"})

    client.jobs, client.get_job = {"ops/ping": make_job("ops/ping")}, deny
    done = tocsin("job", "get", "ping")
    assert done.exit_code == 6
    assert "did you mean ops/ping?" in done.stderr


def test_job_list_says_what_starts_a_job_without_a_schedule(tocsin, client):
    starts = [{"after": (After("data/load"),)}, {"notify": Notify()}, {}]
    client.jobs = {n: make_job(f"a/{n}", schedules=(), **each) for n, each in enumerate(starts)}
    rows = tocsin("job", "list").stdout.splitlines()[1:]
    assert [row.split("  ")[1] for row in rows] == ["after data/load", "on events", "manual"]


@pytest.mark.parametrize(
    ("day", "end"),
    [
        ("2026-12-24", "2026-12-24T23:59:59.999Z"),
        ("2026-10-25 Europe/Rome", "2026-10-25T22:59:59.999Z"),
    ],
)
def test_through_includes_the_whole_day(tocsin, client, day, end):
    assert tocsin("job", "occurrences", "a", "--through", day).exit_code == 0
    assert client.asked("list_occurrences")[0][1]["to_time"] == datetime.fromisoformat(end)


@pytest.mark.parametrize(
    "options", [["--through=2026-12-24T10:00"], ["--through=2026-12-24", "--to=2026-12-24"]]
)
def test_through_takes_only_a_date_and_replaces_to(tocsin, client, options):
    assert tocsin("job", "backfill", "a", "--from=2026-12-01", *options).exit_code == 2
    assert not client.calls


def test_explain_takes_the_most_recent_time_of_day_in_the_jobs_zone(tocsin, client):
    client.jobs["a/b"] = make_job("a/b", schedules=(Cron("30 18 * * *", time_zone="Asia/Tokyo"),))
    before = datetime.now(UTC)
    assert tocsin("job", "explain", "a/b", "18:30").exit_code == 0
    asked = client.asked("explain")[0][0][1]
    asked = asked if asked.tzinfo else asked.replace(tzinfo=ZoneInfo("Asia/Tokyo"))
    assert asked.astimezone(ZoneInfo("Asia/Tokyo")).time() == time(18, 30)
    assert before - timedelta(days=1) <= asked <= datetime.now(UTC)


def test_explain_takes_now(tocsin, client):
    client.jobs["a/b"] = make_job("a/b")
    assert tocsin("job", "explain", "a/b", "now").exit_code == 0
    assert client.asked("explain")


def test_retry_takes_the_newest_run_of_a_job(tocsin, client):
    client.runs = [make_run(state=RunState.FAILED), make_run("default/hello/manual-older")]
    tocsin("run", "retry", "hello")
    assert list(client.asked("retry_runs")[0][0][0]) == [client.runs[0].name]


@pytest.mark.parametrize("command", ["logs", "run get", "run retry"])
def test_job_names_complete_where_a_job_or_a_run_is_allowed(client, command):
    client.jobs = {"ops/ping": make_job("ops/ping")}
    client.runs = [make_run("ops/ping/manual-1")]
    complete = ShellComplete(cli, {"obj": Settings(open_client=lambda _: client)}, "tocsin", "X")
    offered = complete.get_completions(command.split(), "ops/p")
    assert [each.value for each in offered] == ["ops/ping", "ops/ping/manual-1"]


@pytest.fixture
def real():
    """The command line on an in-process cluster, and a client of it."""
    with Cluster.embedded() as cluster, cluster.sync_client() as client:

        def tocsin(line):
            settings = Settings(open_client=lambda _: nullcontext(client))
            return CliRunner().invoke(cli, line.split(), obj=settings)

        yield tocsin, client


def test_a_job_is_offered_only_calendars_that_it_can_use(real):
    tocsin, client = real
    client.apply_calendar(Calendar(name="hr/holidays", crons=["* 12 * * *"]))
    create = "--cron @daily --handler h --exclude"
    assert "did you mean hr/holidays?" in tocsin(f"job create hr/pay {create} holiday").stderr
    assert "did you mean hr/holidays?" in tocsin("calendar get holidays").stderr
    done = tocsin(f"job create ops/daily {create} holidays")
    assert "no calendar ops/holidays" in done.stderr
    assert "hr/holidays" not in done.stderr


def test_commands_on_a_cluster(real, tmp_path):
    tocsin, client = real
    client.apply_job("ops/daily", handler="h", schedule=Cron("0 2 * * *"))
    backfill = "job backfill ops/daily --again --dry-run --from 2020-12-18"
    done = tocsin(f"{backfill} --to 2020-12-24")
    assert done.stdout == "would run 6 occurrences\n"
    assert "included is 2020-12-23 02:00:00Z" in done.stderr
    assert "--through 2020-12-24" in done.stderr
    done = tocsin(f"{backfill} --through 2020-12-24")
    assert done.stdout == "would run 7 occurrences\n"
    assert done.stderr.splitlines() == [
        "period: from 2020-12-18 00:00:00 through 2020-12-24 23:59:59 in UTC",
        "the last occurrence included is 2020-12-24 02:00:00Z",
        "warning: these runs get new idempotency keys, so they repeat any finished work",
    ]

    client.apply_job("ops/idle", handler="h")
    client.cancel_runs([client.trigger("ops/daily").name])
    assert tocsin("job list --filter result=CANCELLED -o name").stdout == "ops/daily\n"
    assert tocsin("job list --filter result=FAILED -o name").stdout == ""
    assert "result=FAILED" in tocsin("job list --filter result=bad").stderr
    assert "requeued" in tocsin("run retry ops/daily").stdout

    for line in ("job trigger daily", "logs ops/dialy", "job pause daily", "job explain daily now"):
        assert "did you mean ops/daily?" in tocsin(line).stderr, line
    assert "did you mean ops/?" in tocsin("job list opss").stderr

    (tmp_path / "days.ics").write_text(HOLIDAYS.format(line="RRULE:"))
    done = tocsin(f"calendar preview -f {tmp_path}/days.ics --after 2097-01-01")
    assert done.stdout.splitlines()[1].endswith("  Founders day")


@pytest.mark.parametrize(("width", "omitted"), [(80, "LAST RUN, ACTIVE"), (100, "ACTIVE, HANDLER")])
def test_job_list_omits_columns_to_fit_a_terminal(width, omitted, capsys, monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", str(width))
    job = make_job(
        "billing/send-invoices",
        schedules=(Cron("30 2 * * *", time_zone="Europe/Berlin"),),
        last_run_state=RunState.SUCCEEDED,
        last_run_time=NOON,
    )
    fake = FakeClient(jobs={job.name: job})
    cli.invoke(
        cli.make_context("tocsin", ["job", "list"], obj=Settings(open_client=lambda _: fake))
    )
    out, err = capsys.readouterr()
    assert max(map(len, click.unstyle(out).splitlines())) <= width
    assert all(whole in out for whole in (job.name, "SUCCEEDED", "2026-11-29 12:00:00Z"))
    assert err.startswith(f"-o wide also shows {omitted}")


def test_a_time_is_folded_before_a_line_gets_too_long(capsys, monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "30")
    _output.table(["JOB", "NEXT"], [["billing/report", "2026-11-29 12:00:00Z"]])
    lines = click.unstyle(capsys.readouterr().out).splitlines()
    assert lines[1:] == ["billing/report  2026-11-29", " " * 16 + "12:00:00Z"]
