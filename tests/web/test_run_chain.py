"""A run's chain over HTTP and on its page."""

import json

import pytest

from tests.web.test_failures import site, text  # noqa: F401
from tocsin_node.embedded import cluster as embedded

# ruff: noqa: F811

GET_RUN = "/v1/RunService/GetRun"


async def test_the_page_and_the_api_report_a_failed_step(site):
    await site.create("fetch")
    await site.create("ingest", after=["fetch"])
    run = await site.client.trigger("fetch")
    await site.cluster.advance("5m")

    answer = json.loads(await site.post(GET_RUN, {"name": run.name, "withChain": True}))
    assert answer["run"]["state"] == "RUN_STATE_SUCCEEDED"
    assert answer["chain"]["state"] == "CHAIN_STATE_FAILED"
    shown = text(await site.page(f"/runs/{run.name}")).replace("default/ ", "")
    assert "Chain Failed Step State After fetch Succeeded ingest Failed fetch" in shown


async def test_a_run_without_other_steps_shows_no_chain(site):
    await site.create("fetch")
    run = await site.client.trigger("fetch")
    assert 'id="chain"' not in await site.page(f"/runs/{run.name}")


async def test_the_api_finds_a_run_that_has_left_memory(archive_on, site):
    await site.create("fetch", keep_runs=1)
    run = await site.client.trigger("fetch", key="k")
    await site.cluster.advance(1)
    await site.run("fetch")
    for path, body in {
        GET_RUN: {"name": run.name},
        "/v1/JobService/GetByKey": {"name": "fetch", "key": "k"},
    }.items():
        assert json.loads(await site.post(path, body))["run"]["archived"]
        await site.post(path, body | {"withArchived": False}, status=404)


@pytest.fixture
def archive_on(monkeypatch):
    parse, on = embedded.parse, "\narchive: {enabled: true}"
    monkeypatch.setattr(embedded, "parse", lambda text, **more: parse(text + on, **more))
