"""A team can see which worker has gone, even if it held no lease."""

import json

import pytest

from tests.features.test_blocked_events import MINUTELY, site  # noqa: F401
from tests.support.access import teams  # noqa: F401
from tests.support.api import until
from tests.support.spanning import pages
from tests.support.team import Team
from tocsin import Worker
from tocsin_node.leader.dispatch import departures

# ruff: noqa: F811

pytestmark = pytest.mark.slow


async def start(site, name, queue="default"):
    worker = Worker(worker_id=name, queues=[queue])
    worker.add_handler("work", lambda ctx: None)
    await site.cluster.serve(worker)
    return worker


async def gone(site):
    return [each.worker_id for each in await site.client.list_workers(gone=True)]


async def test_an_idle_worker_that_stops_is_listed_and_named_in_the_alert(site):
    await site.stop(await start(site, "web3"))
    await site.stop(await start(site, "unrelated", "other"))
    await site.job("a", schedules=MINUTELY)
    await site.advance("5m")
    (incident,) = site.incidents()
    assert "worker 'web3' has gone after a drain, last seen 2027-03-01T00:00:" in incident.message
    assert "unrelated" not in incident.message

    tocsin = Team(site.cluster).tocsin
    assert "web3" not in tocsin("worker list").stdout
    (row,) = json.loads(tocsin("worker list --state gone --queue default -o json").stdout)
    assert (row["workerId"], row["gone"], row["handlers"]) == ("web3", True, ["work"])
    await start(site, "web3")
    assert await gone(site) == ["unrelated"]


async def test_one_queues_restarts_do_not_displace_anothers_worker(site, monkeypatch):
    monkeypatch.setattr(departures, "PER_QUEUE_MAX", 2)
    await site.stop(await start(site, "a", "other"))
    for name in "bcd":
        await site.stop(await start(site, name))
    assert await gone(site) == ["a", "c", "d"]


async def test_no_worker_has_gone_because_of_a_failover(site):
    await start(site, "web3")
    await site.change_leader()
    await site.advance(30)
    assert await gone(site) == []


async def test_a_team_sees_only_the_workers_of_its_queues(teams):
    for name, queue in ("r1", "red"), ("b1", "blue"), ("r2", "red"):
        (await teams.root.work(queue, worker_id=name, instance_id=name)).stream.cancel()
    await until(lambda: not teams.server.group.dispatcher.sessions)
    user = await teams.user("viewer:red")
    found = await pages(user, "ListWorkers", "workers", state="gone", page_size=1)
    assert [(each.worker_id, each.draining) for (each,) in found] == [("r1", False), ("r2", False)]
    assert not (await user.call("ListWorkers", state="gone", queue="blue")).workers
