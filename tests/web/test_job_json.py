"""The keys and values of a job file, as JSON over HTTP."""

import base64
import json

import pytest

from tests.support.web_cluster import web_cluster

URL = "https://example.com/"
UNRUNNABLE = [{"uri": URL}, {"url": URL, "method": "POST", "body": {}}, {"url": URL, "body": "x"}]


@pytest.fixture
async def site(tmp_path):
    async with web_cluster(tmp_path, secured=True) as site:
        yield site


async def call(site, method, body, status=200, **options):
    response = await site.http(f"/v1/JobService/{method}", body, **options)
    assert response.status == status, response.content
    return json.loads(response.content)


@pytest.mark.parametrize("secured", [True, False])
async def test_jobs_are_stored_and_triggered_in_the_words_of_a_file(tmp_path, secured):
    keys = {"job": "a", "every": "5m", "url": URL, "body": "{}", "overlap": "allow"}
    keys["params"] = {"user": 1}
    async with web_cluster(tmp_path, secured=secured) as site:
        await call(site, "CreateJob", keys | {"validateOnly": True})
        job = (await call(site, "CreateJob", keys | {"jitter": None}))["job"]
        assert job["schedules"][0]["every"] == "300s"
        assert [each.partition(":")[0] for each in job["warnings"]] == ["jitter"]
        assert not (await site.client.apply_job(**keys)).changed
        assert not (await call(site, "UpdateJob", {"job": keys}))["changed"]
        await call(site, "UpdateJob", {"job": "b", "handler": "h", "allowMissing": True})
        message = {"name": "d", "handler": "h", "jitter": "5m", "overlapPolicy": "allow"}
        await call(site, "ApplyJobs", {"jobs": [keys | {"job": "c"}, message]})
        *_, c, d = [job async for job in site.client.list_jobs()]
        assert (c.name, d.jitter.seconds, d.overlap_policy) == ("default/c", 300, "ALLOW")

        run = (await call(site, "TriggerJob", {"name": "a", "params": {"user": 7}}))["run"]
        assert (await site.client.get_run(run["name"])).params == {"user": "7"}
        later = {"name": "b", "delay": "2h", "args": {"n": 1}}
        run = await site.client.get_run((await call(site, "TriggerJobLater", later))["run"]["name"])
        assert (json.loads(run.payload), (run.due_time - run.create_time).seconds) == (
            {"n": 1},
            7200,
        )


async def test_mistakes_are_named_and_store_nothing(site, tmp_path):
    (file := tmp_path / "payload").write_text("{}")
    good = {"job": "a", "handler": "h"}
    for body, field in (
        ({"name": "a", "url": URL}, "name"),
        ({"job": "a", "uri": URL}, "job.uri"),
        ({"job": "a", "url": URL, "body": {}}, "job.body"),
        *(({"job": "a", "http": request}, "job.http") for request in UNRUNNABLE),
        (good | {"payload": f"@{file}"}, "job"),
        ({"job": "a", "command": "date", "args": {"n": 1}}, "job.args"),
        (good | {"jitter": "99999999d"}, "job"),
        (good | {"args": {"n": float("nan")}}, "job.args"),
        (good | {"args": json.loads("[" * 200 + "]" * 200)}, "job"),
        ({"job": {"name": "a", "command": "date"}}, "job.command"),
        ({"job": {"name": "a", "overlapPolicy": "often"}}, "job.overlapPolicy"),
    ):
        assert (await call(site, "CreateJob", body, 400))["error"]["field"] == field
    batch = {"jobs": [good, good | {"every": 5, "priority": 10}]}
    violations = (await call(site, "ApplyJobs", batch, 400))["error"]["violations"]
    assert [each["field"] for each in violations] == ["jobs[1].every", "jobs[1].priority"]
    await call(site, "ApplyJobs", {"jobs": [good] * 1001}, 400)
    await call(site, "ApplyJobs", batch, 401, token="")
    assert [job async for job in site.client.list_jobs()] == []


async def test_a_message_that_the_built_in_worker_cannot_run_gets_a_warning(site):
    for request in (*UNRUNNABLE, {"url": URL}):
        payload = base64.b64encode(json.dumps(request).encode()).decode()
        body = {"job": {"name": "a", "handler": "http", "payload": payload}, "allowMissing": True}
        warnings = (await call(site, "UpdateJob", body))["job"]["warnings"]
        assert ("cannot run this payload" in str(warnings)) is (request in UNRUNNABLE)


async def test_openapi_lists_the_keys(site):
    schemas = json.loads((await site.http("/openapi.json")).content)["components"]["schemas"]
    assert schemas["JobFile"]["properties"]["body"] == {"description": "Request body for url."}


async def test_the_later_settings_of_an_http_job_are_stored(site):
    oauth2 = {"token_url": URL, "client_id": "a", "secret_name": "b", "form.tenant": "c"}
    keys = {"url": URL + "{{secret.key}}", "poll_until": "a is present", "oauth2": oauth2}
    keys |= {"poll_url": "/{{response.id}}", "trusted_origins": ["https://*.example.com"]}
    job = (await call(site, "CreateJob", {"job": "a", **keys}))["job"]
    assert json.loads(base64.b64decode(job["payload"])).items() >= keys.items()


async def test_a_rate_and_a_triggers_priority(site):
    for job in {"job": "a", "handler": "h"}, {"job": {"name": "b", "handler": "h"}}:
        keys = job if isinstance(job["job"], str) else job["job"]
        keys["rate"] = "5 a second"
        assert "RUNS/INTERVAL" in str(await call(site, "CreateJob", job, 400))
        keys["rate"] = "5/1s"
        assert (await call(site, "CreateJob", job))["job"]["rate"] == "5/1s"
    assert (await call(site, "TriggerJob", {"name": "a", "priority": 0}))["run"]["priority"] == 0
    await call(site, "TriggerJob", {"name": "a", "priority": 10}, 400)
