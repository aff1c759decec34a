"""When the ticker raises, retries and clears the alert of a job that it cannot plan."""

import asyncio

import pytest

from tests.support.leader import JOB, T0_MS, Node, virtual
from tocsin_node.core import command as c
from tocsin_node.core.model import Schedule, ScheduleKind
from tocsin_node.leader.ticker import REPLAN_MS, Ticker
from tocsin_node.planning import planner


@pytest.fixture
def attempts(monkeypatch, expects_errors):
    """Makes planning fail, and lists the times at which it was tried."""
    times = []

    def due(job, now_ms, calendars, restored_ms):
        times.append(now_ms)
        raise ValueError("bad rules")

    monkeypatch.setattr(planner, "known", lambda job, now_ms: None)
    monkeypatch.setattr(planner, "due", due)
    return times


@virtual
async def test_planning_is_retried_quietly_and_no_occurrence_is_lost(attempts, monkeypatch, caplog):
    async with Node() as node:
        await node.create(every_s=1)
        await asyncio.sleep(2.5 * REPLAN_MS / 1_000)
        assert len(attempts) == 3
        assert node.state.alerts.unplannable[JOB].time_ms == attempts[0]
        assert caplog.text.count("cannot plan job") == 1
        monkeypatch.undo()
        await asyncio.sleep(REPLAN_MS / 1_000)
        assert not node.state.alerts.has(JOB)
        decided = sum(each.count for each in node.state.ledger[JOB].ranges)
        assert decided == (node.state.jobs[JOB].mark_time_ms - T0_MS) // 1_000 >= 100


@virtual
async def test_deleting_the_job_clears_its_alert(attempts):
    async with Node() as node:
        await node.create(every_s=1)
        await asyncio.sleep(2)
        assert node.state.alerts.has(JOB)
        await node.replica.execute(c.DeleteJob(c.RequestKey("delete", b""), JOB, 0, True))
        assert not node.state.alerts.has(JOB)


@virtual
async def test_the_alert_ends_with_the_term_and_the_next_leader_raises_it_again(attempts):
    async with Node() as node:
        await node.create(every_s=1)
        await asyncio.sleep(2)
        await node.ticker.stop()
        assert not node.state.alerts.has(JOB)
        node.ticker.start(2)
        await asyncio.sleep(0.1)
        assert node.state.alerts.has(JOB)


@virtual
async def test_a_job_with_both_kinds_of_alert_counts_once(attempts):
    async with Node() as node:
        job = await node.create(every_s=1, must_succeed_within_ms=2_000)
        await asyncio.sleep(3)
        await node.replica.execute_many([c.RaiseAlert(JOB, job.uid)])
        alerts = node.state.alerts
        assert (list(alerts.raised), list(alerts.unplannable), alerts.count()) == ([JOB], [JOB], 1)


@virtual
async def test_old_time_zone_data_raises_the_alert():
    node = Node()
    node.ticker = Ticker(node.replica, may_plan_zones=lambda: False)
    async with node:
        zoned = Schedule(ScheduleKind.CRON, cron="* * * * *", time_zone="Europe/Paris")
        await node.create(schedules=(zoned,))
        await asyncio.sleep(61)
        assert "tzdata is older" in node.state.alerts.unplannable[JOB].message
