"""At a terminal, a repair or dismissal does only what its plan showed."""

import click
import pytest

from tests.support.team import team  # noqa: F401
from tocsin import RetryPolicy
from tocsin.cli import _plan

# ruff: noqa: F811


@pytest.fixture
async def answers(team, monkeypatch):
    """One run has failed. A second one fails while the first question is open."""
    await team.create("refund", retry_policy=RetryPolicy(max_attempts=1))
    team.failing.add("refund")
    await team.run("refund")
    left = []

    def confirm(question, **_):
        if team.failing:
            team.cluster.sync_client().trigger("refund").wait()
            team.failing.clear()
        if not left.pop(0):
            raise click.Abort

    monkeypatch.setattr(_plan, "on_terminal", lambda: True)
    monkeypatch.setattr(click, "confirm", confirm)
    return left


@pytest.mark.parametrize("command", ["job repair refund --no-wait", "job dismiss refund"])
async def test_a_failure_during_the_question_is_neither_run_nor_written_off(team, answers, command):
    answers += [True, False]
    assert "the plan has changed" in team.tocsin(command, exit_code=130).output
    await team.cluster.advance("1m")
    assert (len(team.started), len(await team.client.list_undone("refund"))) == (2, 2)


@pytest.mark.parametrize(
    ("command", "call_count"), [("job repair refund --no-wait", 4), ("job dismiss refund", 2)]
)
async def test_the_new_plan_can_be_confirmed(team, answers, command, call_count):
    answers += [True, True]
    team.tocsin(command)
    await team.cluster.advance("1m")
    assert (answers, len(team.started)) == ([], call_count)
    assert await team.client.list_undone("refund") == []
