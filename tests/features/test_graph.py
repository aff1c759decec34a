"""A job's graph: which jobs and times it shows."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.support.pipeline import day
from tocsin import Job, Need
from tocsin.errors import InvalidArgument, NotFound
from tocsin_node.planning import graph
from tocsin_node.service.overview import _graph


async def shown(p, name, time=None):
    found = await p.client.job_graph(name, time)
    return {
        node.job.removeprefix("default/"): (node.state, node.succeeded_count, node.count)
        for node in found.nodes
    }


async def test_a_diamond_is_shown_from_each_end_before_and_after_its_repair(p):
    await p.job("ingest", "0 * * * *", keep_runs=2)
    await p.job("orders", "0 0 * * *", "ingest")
    await p.job("visits", "0 0 * * *", Need("ingest", only="last"))
    await p.job("report", "0 0 * * *", "orders", "visits")
    await p.client.apply_job(Job(name="mail", handler="step", after=["report"]))
    p.broken.add("ingest 02 14:00")
    await p.to("03 00:01")
    rest = {
        "orders": ("waiting", 0, 1),
        "visits": ("succeeded", 1, 1),
        "report": ("waiting", 0, 1),
        "mail": ("no_run", 0, 0),
    }
    for name in ("report", "mail"):
        assert await shown(p, name) == {"ingest": ("failed", 23, 24), **rest}
    assert await shown(p, "ingest", day(2, 14)) == {"ingest": ("failed", 0, 1), **rest}
    assert list(await shown(p, "visits")) == ["ingest", "visits", "report", "mail"]
    found = await p.client.job_graph("report", "2027-03-03T09:00")
    assert (found.previous_time, found.time, found.next_time) == (day(2), day(3), day(4))
    ingest, orders, _, report, mail = found.nodes
    assert [node.level for node in found.nodes] == [0, 1, 1, 2, 3]
    assert (ingest.from_time, ingest.to_time) == (day(2, 1), day(3))
    assert (report.needs, mail.after) == (("default/orders", "default/visits"), ("default/report",))
    assert "; run: tocsin job repair default/ingest --run default/ingest/20270302T" in orders.reason
    assert {state for state, *_ in (await shown(p, "mail", day(2))).values()} == {"succeeded"}
    assert (await shown(p, "report", day(4)))["ingest"] == ("not_due", 0, 24)
    assert (await shown(p, "report", day(1)))["ingest"] == ("no_run", 0, 0)

    p.broken.clear()
    await p.client.retry_runs([ingest.run])
    await p.to("03 00:02")
    assert {state for state, *_ in (await shown(p, "report")).values()} == {"succeeded"}


async def test_times_follow_offsets_edits_pauses_and_backfills(p, monkeypatch):
    await p.job("rates", "0 1 * * *")
    await p.job("price", "0 */6 * * *", Need("rates", offset=timedelta(hours=1)))
    await p.to("02 02:00")
    await p.job("rates", "0 3 * * *")
    price = (await p.client.job_graph("rates", day(1, 23))).nodes[1]
    assert (price.from_time, price.to_time, price.count) == (day(1, 6), day(1, 18), 3)
    assert (await p.client.job_graph("price", day(2))).nodes[0].to_time == day(2, 1)
    await p.client.pause_job("rates", hold=False)
    await p.to("02 06:01")
    assert await shown(p, "price") == {"rates": ("paused", 0, 1), "price": ("waiting", 0, 1)}
    past = datetime(2027, 2, 10, 3, tzinfo=UTC)
    await p.client.resume_job("rates")
    await p.client.backfill("rates", past, past, again=True, downstream=True)
    await p.to("02 06:05")
    both = {"rates": ("succeeded", 1, 1), "price": ("succeeded", 4, 4)}
    assert await shown(p, "rates", past) == both
    monkeypatch.setattr(_graph, "TIMES_MAX", 2)
    price = (await p.client.job_graph("rates", day(1, 23))).nodes[1]
    assert (price.state, price.count, price.truncated) == ("unknown", 2, True)


async def test_a_large_graph_is_cut_and_bad_input_is_refused(p, monkeypatch):
    monkeypatch.setattr(graph, "NAMES_PER_STEP", 4)
    await p.job("up", "0 0 * * *")
    for number in reversed(range(10)):
        await p.job(f"down{number}", "0 0 * * *", "up")
    found = await p.client.job_graph("up", max_jobs=3)
    cut = [("default/up", 8), ("default/down0", 0), ("default/down1", 0)]
    assert [(node.job, node.omitted_count) for node in found.nodes] == cut
    for year in (1971, 9998):
        assert len((await p.client.job_graph("up", f"{year}-01-01T00:00")).nodes) == 11
    for options in ({"max_jobs": 501}, {"time": "soon"}, {"time": "0001-01-01T00:00"}):
        with pytest.raises(InvalidArgument):
            await p.client.job_graph("up", **options)
    await p.client.delete_job("up")
    assert list(await shown(p, "down0")) == ["down0"]
    with pytest.raises(NotFound):
        await p.client.job_graph("up")
