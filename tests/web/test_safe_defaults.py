"""A field that an HTTP request omits means what the command line would send."""

import json

import pytest

from tests.support.web_cluster import web_cluster

pytestmark = pytest.mark.slow


@pytest.fixture
async def site(tmp_path):
    async with web_cluster(tmp_path) as site:
        yield site


async def post(site, method, **body):
    response = await site.http(f"/v1/JobService/{method}", body)
    assert response.status == 200, response.content
    return json.loads(response.content)


async def test_a_pause_holds_everything_unless_the_request_asks_for_less(site):
    for name, fields, holds_timer, holds_trigger in (
        ("absent", {}, True, True),
        ("null", {"hold": None}, True, True),
        ("hold", {"hold": True}, True, True),
        ("timers", {"hold_triggers": False}, True, False),
        ("schedule", {"hold": False}, False, False),
    ):
        await site.client.apply_job(name, handler="work")
        await post(site, "PauseJob", name=name, **fields)
        timer = await post(site, "TriggerJobLater", name=name, delay="1h")
        trigger = await post(site, "TriggerJob", name=name)
        assert (timer["run"]["held"], trigger["run"]["held"]) == (holds_timer, holds_trigger), name
        assert not (await post(site, "TriggerJob", name=name, ignorePause=True))["run"]["held"]


async def test_a_deletion_erases_history_only_on_request(site):
    removed = site.cluster.servers["n1"].group.replica.state.removed
    for name, fields, is_kept in (("a", {}, True), ("b", {"keepArchivedRuns": False}, False)):
        await site.client.apply_job(name, handler="work")
        await post(site, "DeleteJob", name=name, **fields)
        assert bool(removed.of(f"default/{name}")) == is_kept
