"""`tocsin job backfill`."""

import json
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import Result

from tests.support.cli import NOON, FakeClient, make_job
from tocsin import Backfill
from tocsin.diagnostics import Problem
from tocsin.errors import Overloaded

Tocsin = Callable[..., Result]

COUNTED = Backfill(
    id=0,
    job="default/hello",
    from_time=NOON,
    to_time=NOON + timedelta(hours=1),
    max_concurrent_runs=10,
    total_count=60,
    done_count=0,
    unfinished_count=0,
)
OVER = replace(COUNTED, id=7, done_count=60, begin_time=NOON, end_time=NOON)


@pytest.fixture
def asked(client: FakeClient, monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """The backfills that were asked for; the first is over at once."""
    found: list[dict[str, Any]] = []

    def backfill(name: str, *times: datetime | None, **options: Any) -> Backfill:
        found.append({"name": name, "times": times, **options})
        return COUNTED if options.get("validate_only") else OVER

    monkeypatch.setattr(client, "backfill", backfill, raising=False)
    monkeypatch.setattr(client, "get_backfill", lambda name: OVER, raising=False)
    return found


def test_a_dry_run_counts_and_changes_nothing(tocsin: Tocsin, asked: list[dict[str, Any]]) -> None:
    result = tocsin("job", "backfill", "hello", "--from", "2026-11-29T00:00:00Z", "--dry-run")
    assert result.exit_code == 0
    assert result.stdout == "would run 60 occurrences\n"
    (only,) = asked
    assert only["validate_only"]
    assert only["times"] == (datetime(2026, 11, 29, tzinfo=UTC), None)


def test_where_nothing_was_missed_it_says_what_runs_all(
    tocsin: Tocsin, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    none = replace(COUNTED, total_count=0)
    monkeypatch.setattr(client, "backfill", lambda *_, **__: none, raising=False)
    result = tocsin("job", "backfill", "hello", "--from", "2026-11-29T00:00:00Z", "--wait")
    assert result.exit_code == 0
    assert result.stdout.startswith("nothing to run: ")
    assert "--again" in result.stdout


def test_it_says_how_far_it_is(tocsin: Tocsin, asked: list[dict[str, Any]]) -> None:
    result = tocsin(
        "job", "backfill", "hello", "--from", "2026-11-29T00:00:00Z", "--max-concurrent", "2"
    )
    assert result.exit_code == 0
    assert "60 of 60 occurrences have runs" in result.stdout
    assert [each["max_concurrent_runs"] for each in asked] == [2, 2]


def test_many_are_asked_about(
    tocsin: Tocsin, asked: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tocsin.cli.job.backfill.ASK_ABOVE", 59)
    refused = tocsin("job", "backfill", "hello", "--from", "2026-11-29T00:00:00Z")
    assert refused.exit_code == 2
    assert "--yes" in refused.stderr
    assert len(asked) == 1
    assert tocsin("job", "backfill", "hello", "--from", "2026-11-29", "--yes").exit_code == 0
    assert len(asked) == 3
    assert asked[-1]["times"] == asked[0]["times"] == (datetime(2026, 11, 29, tzinfo=UTC), None)


@pytest.mark.parametrize("options", [["--status"], ["--status", "--wait"]])
def test_a_backfill_that_waits_says_why_once(tocsin, client, monkeypatch, options):
    problem = Problem(
        kind="blocked", cause="no_worker", subject="q", message="no worker serves queue q"
    )
    client.get_job = lambda name: make_job(problems=(problem,))
    states = iter([COUNTED, COUNTED, OVER])
    client.get_backfill = lambda name: next(states)
    monkeypatch.setattr("tocsin.cli.job.backfill.WATCH_EVERY_S", 0)
    result = tocsin("job", "backfill", "hello", *options)
    assert result.exit_code == 0
    assert result.stderr.count("blocked: no worker serves queue q\n") == 1


def test_a_failure_to_read_the_job_does_not_fail_the_backfill(tocsin, client):
    def get_job(name):
        raise Overloaded("too many calls")

    client.get_job = get_job
    client.get_backfill = lambda name: COUNTED
    result = tocsin("job", "backfill", "hello", "--status")
    assert (result.exit_code, result.stderr) == (0, "")


def test_the_status_as_json(tocsin: Tocsin, asked: list[dict[str, Any]]) -> None:
    result = tocsin("job", "backfill", "hello", "--status", "-o", "json")
    assert json.loads(result.stdout)["doneCount"] == "60"
    assert not asked


@pytest.mark.parametrize("options", [(), ("--status", "--cancel")])
def test_one_thing_at_a_time(tocsin: Tocsin, options: tuple[str, ...]) -> None:
    assert tocsin("job", "backfill", "hello", *options).exit_code == 2


def test_it_names_the_failed_and_cancelled_times_that_it_leaves_alone(
    tocsin, client, asked, monkeypatch
):
    audit = SimpleNamespace(failed_count=1, cancelled_count=2)
    monkeypatch.setattr(client, "audit_jobs", lambda *_: [audit])
    command = "job", "backfill", "hello", "--from", "2026-11-29T00:00:00Z"
    result = tocsin(*command)
    assert result.exit_code == 0
    assert "leaves out 3 occurrences that failed or were cancelled" in result.stderr
    assert "leaves out" not in tocsin(*command, "--again").stderr
