"""A move can separate the teams of one incident. Each `blocked` still gets one `unblocked`."""

import contextlib
from dataclasses import replace

import pytest

from tests.shards.test_all_namespaces import ALL, add_team, patient  # noqa: F401 - a fixture
from tests.support.api import until
from tests.support.shards import sharded
from tocsin import Notify
from tocsin_node.leader import incidents


@pytest.fixture(autouse=True)
def _prompt(monkeypatch):
    monkeypatch.setattr(incidents, "LASTS_MS", 0)
    monkeypatch.setattr(incidents, "GONE_MS", 0)
    monkeypatch.setattr(incidents, "LOOK_MS", 50)


@contextlib.asynccontextmanager
async def shared_incident(tmp_path):
    """Teams a and b wait for one paused queue. Yields an admin, and the home shard's state."""
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        for team in "ab":
            await add_team(cluster, admin, team, 0)
            await admin.trigger(f"{team}/job")
        await admin.pause_queue("work")
        notify = Notify(["BLOCKED", "UNBLOCKED"], all_namespaces=True)
        await admin.create_job(replace(ALL, notify=notify))
        home = await cluster.state(0)
        await until(lambda: sent(home))
        yield admin, home


def sent(home):
    events = [run.event for run in home.ordinary_runs(ALL.name)]
    return [(str(each.kind), each.job) for each in events if each.incident.kind != "no_worker"]


@pytest.mark.parametrize("moved", "ab")
async def test_the_separated_team_gets_its_own_incident(tmp_path, moved):
    async with shared_incident(tmp_path) as (admin, home):
        await admin.wait_for_move(await admin.move_namespaces([moved], to=1))
        await until(lambda: len(sent(home)) >= 2)
        assert sent(home) == [("blocked", "a/job"), ("blocked", "b/job")]
        await admin.delete_job("b/job", cancel_active_runs=True)
        await until(lambda: len(sent(home)) >= 3)
        await admin.delete_job("a/job", cancel_active_runs=True)
        await until(lambda: len(sent(home)) >= 4)
        assert sent(home)[2:] == [("unblocked", "b/job"), ("unblocked", "a/job")]


async def test_an_incident_ends_if_its_last_blocked_team_moves_away(tmp_path):
    async with shared_incident(tmp_path) as (admin, home):
        before = home.incidents.within("a")
        await admin.delete_job("a/job", cancel_active_runs=True)
        await until(lambda: home.incidents.within("a") != before)
        await admin.wait_for_move(await admin.move_namespaces(["b"], to=1))
        await until(lambda: len(sent(home)) >= 3)
        assert sorted(sent(home)[1:]) == [("blocked", "b/job"), ("unblocked", "a/job")]
