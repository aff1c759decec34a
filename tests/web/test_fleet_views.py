"""What the views fetch of a fleet, and what they show while it returns to a new leader."""

from types import SimpleNamespace

import pytest

from tests.support.dashboard import Pages, dashboard
from tocsin import Worker
from tocsin.cli.doctor._work import survey_work
from tocsin.v1 import worker_pb2
from tocsin_node.leader.dispatch import paces
from tocsin_node.service.workers import _listing
from tocsin_node.shards.spanning import totals
from tocsin_node.web.pages import cluster as page


@pytest.fixture
async def site(monkeypatch):
    async with dashboard(monkeypatch, "2025-03-01T00:59:00Z") as (cluster, url):
        site = Pages(cluster, url)
        await site.create("a", queue="q4")
        yield site


async def serve(site):
    for n in range(5):
        worker = Worker(worker_id=f"w{n}", queues=[f"q{n}"])
        worker.add_handler("work", site.work)
        await site.cluster.serve(worker)


async def test_a_refresh_fetches_one_page_of_workers(site, monkeypatch):
    await serve(site)
    sent, convert = [], _listing.worker_proto
    monkeypatch.setattr(page, "PAGE_SIZE", 1)
    monkeypatch.setattr(_listing, "worker_proto", lambda *a: sent.append(a) or convert(*a))
    for path, expected in ("/", "Nothing needs attention"), ("/queues", "All (5)"):
        sent.clear()
        assert expected in await site.page(path)
        assert len(sent) == 2  # The second shows that another page follows.
    assert "at most 256" in await site.page("/queues?q=" + "x" * 257, 400)


async def test_workers_are_counted_if_their_queues_do_not_fit_in_a_response(site, monkeypatch):
    monkeypatch.setattr("tocsin_node.service.workers._listing.QUEUES_COUNTED_MAX", 0)
    await serve(site)
    assert "Nothing needs attention" in await site.page("/")
    text = await site.page("/queues?q=W4")
    assert ("All (1)" in text, ">w4<" in text, ">w3<" in text) == (True, True, False)


async def test_no_worker_is_reported_missing_while_a_fleet_returns(site, monkeypatch):
    async def views():
        doctor = str(list(survey_work(SimpleNamespace(client=site.cluster.sync_client))))
        return (
            doctor,
            site.tocsin("worker list").stderr,
            await site.page("/"),
            await site.page("/queues"),
        )

    monkeypatch.setattr(paces, "UNPACED_MAX", 0)
    await site.cluster.kill_leader()
    for text in await views():
        assert "may still be returning" in text
        assert ">No worker<" not in text
        assert "tocsin worker shell" not in text
        assert "no worker takes its runs" not in text
    monkeypatch.setattr(paces, "CONNECT_MS", 0)  # The next leader waits for nobody.
    await site.cluster.kill_leader()
    doctor, *others = await views()
    assert "returning" not in doctor
    assert "no worker takes its runs" in doctor
    for text in others:
        assert "returning" not in text
        assert ">No worker<" in text or "tocsin worker shell" in text


def test_a_worker_on_several_shards_counts_once():
    response = worker_pb2.ListWorkersResponse
    home = response(counts={"states": {"all": 3}, "queues": {"a": 3}})
    other = response(counts={"states": {"all": 2, "busy": 1}, "queues": {"a": 2}}, returning=True)
    list(totals.set_fleet(merged := response(), [home, other]))
    counts = {"states": {"all": 3, "busy": 1}, "queues": {"a": 3}, "lower_bounds": True}
    assert merged == response(counts=counts, returning=True)
    list(totals.set_fleet(merged := response(), [home, response()]))
    assert not merged.HasField("counts")
