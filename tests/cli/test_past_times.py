"""schedules.md: a person is asked before a one-off job runs for a time that is long past."""

import pytest

from tocsin.cli import _plan

PAST = "2020-01-01T09:00Z"
APPLICATION = f"""
from tocsin import Worker

worker = Worker(app="shop")

@worker.job(at="{PAST}")
def once(): ...
"""


@pytest.fixture(params=["create", "apply", "sync"])
def command(request, tmp_path, monkeypatch):
    (tmp_path / "once.yaml").write_text(f"{{job: once, handler: work, at: '{PAST}'}}")
    (tmp_path / "past_app.py").write_text(APPLICATION)
    monkeypatch.syspath_prepend(tmp_path)
    return {
        "create": f"job create once --handler work --at {PAST} --update",
        "apply": f"job apply -f {tmp_path / 'once.yaml'}",
        "sync": "job sync past_app:worker",
    }[request.param]


async def test_a_person_is_asked_only_before_the_job_is_created(team, command, monkeypatch):
    monkeypatch.setattr(_plan, "on_terminal", lambda: True)
    assert "once will run now" in team.tocsin(command, "n\n", exit_code=130).stderr
    assert [job async for job in team.client.list_jobs()] == []
    team.tocsin(command, "y\n")
    assert len(await team.cluster.runs("once")) == 1
    assert "will run now" not in team.tocsin(command).stderr


@pytest.mark.parametrize("is_person", [False, True], ids=["program", "yes"])
async def test_nobody_else_is_asked(team, command, monkeypatch, is_person):
    monkeypatch.setattr(_plan, "on_terminal", lambda: is_person)
    team.tocsin(command + " --yes" * is_person)
    assert len(await team.cluster.runs("once")) == 1
