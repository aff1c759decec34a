"""Validation and previews without a cluster."""

import shlex

import pytest
from click.testing import CliRunner

from tocsin._specs.cron_dialects import Dialect, translate
from tocsin.cli import cli


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda command, stdin=None: CliRunner().invoke(cli, shlex.split(command), input=stdin)


def test_validate(run):
    assert run("job validate -f -", "job: a\nhandler: h\ncron: 0 0 LW * *").exit_code == 0
    done = run("job validate -f -", "job: a\nhandler: h\ncron: 0 0 30 2 *")
    assert done.exit_code == 2
    assert "line 3, cron" in done.stderr


def test_preview(run):
    done = run("job preview --cron '0 9 LW * *' --after 2027-01-01 -n 2 -o name")
    assert done.stdout.split() == ["2027-01-29T09:00:00Z", "2027-02-26T09:00:00Z"]


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--cron '0 10 * * ? *'", "no year field"),
        ("--cron 'H/15 * * * *'", "--jitter"),
        ("--cron '0 0 L-29 2 *'", "never happens"),
        ("--cron '@every 5m'", "--every"),
        ("--cron '0 10 * * ? 2030' --cron-dialect eventbridge", "--start"),
        ("--cron '0 0 9 ? * 0' --cron-dialect quartz", "1-7"),
        ("--cron '0 0 9 1 * 2' --cron-dialect quartz", "must be ?"),
        ("--every-local 36h --start 09:00 --tz UTC", "whole days"),
        ("--every-local 2d --start 09:00", "needs --tz"),
    ],
)
def test_refusals_give_advice(run, options, advice):
    done = run(f"job preview {options}")
    assert done.exit_code == 2
    assert advice in done.stderr


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ("2-6", "MON-FRI"),
        ("1,7", "SUN,SAT"),
        ("fri-mon", "FRI,SAT,SUN,MON"),
        ("2/2", "MON,WED,FRI"),
        ("*/3", "SUN,WED,SAT"),
        ("L", "SAT"),
        ("6L", "5L"),
        ("6#3", "FRI#3"),
    ],
)
def test_dialects_renumber_weekdays(theirs, ours):
    assert translate(f"5 0 9 ? * {theirs}", Dialect.QUARTZ) == f"5 0 9 * * {ours}"
    assert translate(f"cron(0 9 ? * {theirs} *)", Dialect.EVENTBRIDGE) == f"0 9 * * {ours}"


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ("0 0 22-2 * * ?", "0 22,23,0,1,2 * * *"),
        ("0 0 0 28-3 * ?", "0 0 28,29,30,31,1,2,3 * *"),
        ("0 0 0 1 NOV-FEB ?", "0 0 1 11,12,1,2 *"),
        ("0 /15 * * * ?", "*/15 * * * *"),
        ("50-10/7 5,58-1 9-17 /10 * ?", "50,57,4 5,58,59,0,1 9-17 */10 * *"),
    ],
)
def test_dialects_expand_wrapping_ranges(theirs, ours):
    assert translate(theirs, Dialect.QUARTZ) == ours
