"""A field that an HTTP request omits means what the command line would send."""

import base64
import json

import pytest

from tests.support.async_waiting import until
from tests.support.web_cluster import web_cluster, working
from tocsin import Trigger
from tocsin.workers.shell import create_shell_worker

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


async def test_a_resume_starts_the_times_of_a_replaced_schedule_only_on_request(site):
    await site.client.pause_queue("default", kind="NAMESPACE")
    await site.client.apply_job("bill", handler="work", every="1s")

    async def has_fired():
        return (await site.client.get_job("bill")).active_run_count

    await until(has_fired, "a run of the wrong schedule")
    await site.client.apply_job("bill", handler="work", cron="@yearly")
    body = {"name": "default", "kind": "QUEUE_KIND_NAMESPACE"}
    refused = await site.http("/v1/QueueService/ResumeQueue", body)
    assert b"NOT_RECONCILED" in refused.content
    forced = await site.http("/v1/QueueService/ResumeQueue", body | {"requireReconciled": False})
    assert forced.status == 200, forced.content


async def test_a_triggers_own_command_stops_at_a_failed_pipe(site):
    client, payload = site.client, b'{"command": "false | cat"}'
    await client.apply_job("strict", command="true", max_attempts=1)
    await client.apply_job("plain", command="true", shell="/bin/sh", max_attempts=1)

    async def over_http(job, **fields):
        encoded = base64.b64encode(payload).decode()
        answer = await post(site, "TriggerJob", name=job, payloadOverride=encoded, **fields)
        return answer["run"]["name"]

    (batched,) = await client.trigger_many([Trigger("strict", payload)])
    expected = {
        await over_http("strict"): "FAILED",
        (await client.trigger("strict", payload=payload, request_id="one")).name: "FAILED",
        batched.name: "FAILED",
        await over_http("strict", defaultShell=False): "SUCCEEDED",
        await over_http("plain"): "SUCCEEDED",
    }
    assert (await client.trigger("strict", payload=payload, request_id="one")).repeated
    async with working(create_shell_worker(site.config.path)):
        assert {name: (await client.wait_run(name, 60)).state for name in expected} == expected
