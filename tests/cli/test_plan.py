"""Destructive commands print a plan, ask on a terminal, and continue without one."""

from dataclasses import replace

import pytest
from click.testing import CliRunner

from tests.support.cli import FakeClient, make_status
from tocsin.cli import _plan, cli
from tocsin.cli._options import Settings


class Members(FakeClient):
    def __init__(self):
        super().__init__()
        n1, n2, n3 = make_status("n1", "n1").members
        self.members = [n1, n2, replace(n3, reachable=False)]

    def list_members(self):
        return self.members

    def remove_member(self, node_id, **options):
        self.members = [each for each in self.members if each.id != node_id]


def remove(client, *arguments, answer=None):
    settings = Settings(open_client=lambda _: client)
    command = ["cluster", "member", "remove", *arguments]
    return CliRunner().invoke(cli, command, obj=settings, input=answer)


@pytest.mark.parametrize(
    ("terminal", "options", "answer", "removed"),
    [
        (True, [], "n\n", False),
        (True, [], "\n", False),
        (True, [], "y\n", True),
        (True, ["--yes"], None, True),
        (False, [], None, True),
    ],
)
def test_removing_a_member_asks_only_on_a_terminal(monkeypatch, terminal, options, answer, removed):
    monkeypatch.setattr(_plan, "on_terminal", lambda: terminal)
    client = Members()
    result = remove(client, "n3", *options, answer=answer)
    assert (result.exit_code == 0, len(client.members)) == (removed, 3 - removed)
    assert "plan: remove n3 (down, 127.0.0.1:7131)" in result.stderr
    assert "voters afterwards: n1, n2; further failures tolerated: 0" in result.stderr
    assert (_plan.QUESTION in result.stderr) == (answer is not None)


@pytest.mark.parametrize(("options", "unused"), [([], 0), (["--no-wait"], 4)])
def test_a_removal_waits_for_the_handover_of_run_logs(monkeypatch, options, unused):
    client, answers = Members(), [False, True, True, True]
    client.members[1] = replace(client.members[1], web_url="https://b.example:7104")
    monkeypatch.setattr("tocsin.cli.member._serves_logs", lambda *_: answers.pop())
    monkeypatch.setattr("tocsin.cli.member.POLL_S", 0)
    result = remove(client, "n2", *options)
    assert (result.exit_code, len(answers)) == (0, unused)
    assert "plan: copy the run logs of n2 to the other members" in result.stderr
    assert ("let n2 run until it exits" in result.stderr) == bool(options)


def test_a_repeated_removal_does_not_ask_again(monkeypatch):
    monkeypatch.setattr(_plan, "on_terminal", lambda: True)
    client = Members()
    assert remove(client, "n3", answer="y\n").exit_code == 0
    again = remove(client, "n3")
    assert again.exit_code == 0
    assert "plan:" not in again.stderr
