"""The clocks of blocked jobs with real workers and leaders. A "minute" lasts two seconds."""

from datetime import timedelta

import pytest

from tests.features.test_blocked_events import BLOCKED, UNBLOCKED, Site
from tests.support.recovery_site import running
from tocsin import Every, Worker
from tocsin.testing import Cluster
from tocsin_node.core import allowances
from tocsin_node.leader import incidents
from tocsin_node.planning import advice

pytestmark = pytest.mark.slow

MINUTE = timedelta(seconds=2)


async def test_hung_runs_that_fill_the_slots_are_one_incident_across_a_failover(monkeypatch):
    monkeypatch.setattr(allowances, "FLOOR_MS", allowances.FLOOR_MS // 30)
    for name in ("LOOK_MS", "LASTS_MS", "GONE_MS"):
        monkeypatch.setattr(incidents, name, getattr(incidents, name) // 30)
    async with Cluster.embedded(nodes=3) as cluster:
        site, worker = Site(cluster), Worker(slots=2)

        @worker.handler
        async def work(ctx):
            if ctx.job == "default/hangs":
                await cluster.sleep(86_000)

        await site.start()
        await site.subscribe()
        await cluster.serve(worker)
        await site.job("hangs", overlap_policy="ALLOW")
        await site.job("starves", schedules=[Every(5 * MINUTE)])
        await site.advance(19 * MINUTE)
        runs = [(await site.client.trigger("hangs")).name for _ in range(2)]
        await site.advance(30 * MINUTE)
        assert (site.kinds(), list(await site.client.list_problems())) == ([], [])
        await site.advance(3 * MINUTE)
        (incident,), (group,) = site.incidents(), await site.client.list_problems()
        for each, fix in (incident, incident.fix), (group.problem, str(group.problem.advice)):
            assert all(run in each.message for run in runs)
            assert fix == str(advice.for_slow(each.blocked_by)), "a first run may take 4 hours"

        await site.change_leader()
        assert (await site.client.get_job("starves")).problems
        await site.advance(10 * MINUTE)
        assert site.kinds() == [BLOCKED]
        await site.client.cancel_runs(runs)
        await site.advance(3 * MINUTE)
        assert site.kinds() == [BLOCKED, UNBLOCKED]


async def test_no_advice_stops_a_handler_while_its_progress_rises(monkeypatch):
    monkeypatch.setattr(allowances, "FLOOR_MS", allowances.FLOOR_MS // 30)
    async with Cluster.embedded() as cluster:
        worker, steps = Worker(), [0]

        @worker.handler
        async def work(ctx):
            for step in range(steps[0]):
                ctx.progress(step / 100)
                await cluster.sleep(2)
            await cluster.sleep(86_000 if steps[0] else 0)

        await cluster.serve(worker)
        await cluster.client.apply_job("copy", handler="work", lease="9s")
        await cluster.client.trigger("copy")
        await cluster.advance(MINUTE)
        steps[0] = 50
        run = await cluster.client.trigger("copy")
        await cluster.advance(40 * MINUTE)
        (problem,) = (await cluster.client.get_job("copy")).problems
        assert (problem.blocked_by, "tocsin" in str(problem.advice)) == ("", False)
        await cluster.advance(25 * MINUTE)
        (problem,) = (await cluster.client.get_job("copy")).problems
        assert problem.blocked_by == run.name


def test_job_get_shows_the_allowance():
    with running() as site:
        site.job("a")
        first = "4h for due work, 4h for one run, 30m while no attempt runs"
        assert first in site("job get a").stdout
        site.client.trigger("a")
        site.advance("20m")
        site.serve()
        site.advance(1)
        assert "1h for due work, 30m for one run\n" in site("job get a").stdout
        assert site.json("job get a")["runAllowance"] == "1800s"
