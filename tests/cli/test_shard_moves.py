"""What `tocsin shard move`, `balance` and `abort` print."""

from dataclasses import replace

import pytest

from tests.support.cli import make_run
from tocsin.errors import Unavailable
from tocsin.shards import Move, MoveState

PLANNED = Move(
    id=0,
    namespaces=("billing", "data"),
    source=0,
    target=1,
    state=MoveState.PLANNED,
    detail="",
    ties={},
    job_count=2,
    start_time=None,
    end_time=None,
)
DONE = replace(PLANNED, id=7, state=MoveState.DONE)


@pytest.fixture
def planned(client):
    client.locate_namespaces = lambda names: dict.fromkeys(names, 0)
    client.plan_balance = lambda **_: [PLANNED]
    client.move_namespaces = lambda names, **_: PLANNED
    client.wait_for_move = lambda move, **_: DONE


@pytest.mark.usefixtures("planned")
@pytest.mark.parametrize("dry_run", [[], ["--dry-run"]])
@pytest.mark.parametrize("command", ["move billing --to 1", "balance"])
def test_a_forced_move_names_the_runs_that_it_would_fail(tocsin, client, command, dry_run):
    last = make_run("data/a/last", attempt_count=1, max_attempts=1)
    client.runs = [
        last,
        replace(last, name="data/a/spare", max_attempts=2),
        replace(last, name="data/a/uncounted", uncounted_drains_left=1),
        replace(last, name="web/a/elsewhere"),
    ]
    result = tocsin("shard", *command.split(), *dry_run, "--force")
    assert result.exit_code == 0
    assert [line for line in result.stderr.splitlines() if "last attempt" in line] == [
        "warning: data/a/last is on its last attempt (1 of 1), and fails if --force stops it"
    ]
    assert "last attempt" not in tocsin("shard", *command.split(), *dry_run).stderr


@pytest.mark.usefixtures("planned")
def test_a_forced_move_continues_if_the_runs_cannot_be_listed(tocsin, client):
    def refuse(*args, **options):
        raise Unavailable("no leader")

    client.list_runs = refuse
    result = tocsin("shard", "move", "billing", "--to", "1", "--force")
    assert result.exit_code == 0
    assert "cannot list the runs that are on their last attempt: no leader" in result.stderr


@pytest.mark.parametrize("state", [MoveState.RUNNING, MoveState.DONE])
def test_a_late_abort_reports_that_the_move_is_done(tocsin, client, state):
    client.list_moves = lambda: [replace(DONE, state=state)]
    client.abort_move = client.wait_for_move = lambda move: DONE
    result = tocsin("shard", "abort")
    assert result.exit_code == 0
    assert "move 7 is done, so billing, data moved to shard 1" in result.stderr
    assert "tocsin shard move billing data --to 0" in result.stderr


def test_an_abort_in_time_offers_no_move_back(tocsin, client):
    client.list_moves = lambda: [replace(DONE, id=8, state=MoveState.RUNNING), DONE]
    client.abort_move = client.wait_for_move = lambda _: replace(DONE, state=MoveState.ABORTED)
    assert tocsin("shard", "abort").stderr == ""


def test_a_balance_explains_an_empty_plan(tocsin, client):
    client.plan_balance = lambda **_: []
    assert "no namespace that can move would" in tocsin("shard", "balance").stderr
    assert tocsin("shard", "balance", "--empty", "1").stderr == "nothing to move\n"
