"""The HTTP API and its OpenAPI document."""

import contextlib
import json
import os
import shutil

import pytest

from tests.docs.pages import block
from tests.support.api import until
from tests.support.web_cluster import events_of, web_cluster, working
from tocsin.workers.shell import create_shell_worker
from tocsin_node.service.methods import METHODS

CREATE, WATCH = "/v1/JobService/CreateJob", "/v1/RunService/WatchRuns"


@pytest.fixture
async def site(tmp_path):
    async with web_cluster(tmp_path, secured=True) as site:
        yield site


@pytest.mark.skipif(
    os.environ.get("CI") != "true" and not all(map(shutil.which, ("curl", "jq"))),
    reason="needs curl and jq",
)
async def test_the_http_api_page(site):
    parts = ("api()", "CreateJob", "GetRun", "WatchRuns")
    script = "\n".join(block("reference/http-api.md", part) for part in parts)
    async with working(create_shell_worker(credentials=site.cluster.admin_file)):
        url = site.config.node("n1").web_url
        code, output, errors = await site.shell(script, URL=url, TOKEN=site.token)
    assert code == 0, errors
    *lines, event = output.decode().splitlines()
    assert lines == ["default/hello", "RUN_STATE_SUCCEEDED", "hi"]
    assert json.loads(event.removeprefix("data: "))["runs"][0]["state"] == "RUN_STATE_SUCCEEDED"


async def test_every_method_is_documented_and_needs_a_token(site):
    document = json.loads((await site.http("/openapi.json", token="")).content)
    paths = {f"/v1/{method.name}" for method in METHODS.values()}
    left_out = {path.split("/")[-1] for path in paths - document["paths"].keys()}
    assert left_out == {"Session", "Standby", "Park", "StreamTriggers", "StreamSnapshot"}
    for path in paths & document["paths"].keys():
        is_public = document["paths"][path]["post"].get("security") == []
        assert is_public == path.endswith("/SignIn")
        assert (await site.http(path, {}, token="")).status == (400 if is_public else 401), path
    assert document["paths"][CREATE]["post"]["description"]
    job = document["components"]["schemas"]["Job"]["properties"]
    assert (job["schedules"]["type"], job["labels"]["type"]) == ("array", "object")
    assert all(job[name]["description"] for name in ("name", "schedules"))


async def test_roles_and_request_ids_apply(site):
    body = {"job": {"name": "red/a", "handler": "h", "queue": "red"}}
    red, blue = await site.teams.user("editor:red"), await site.teams.user("editor:blue")
    assert (await site.http(CREATE, body, token=blue.secret)).status == 403
    created = await site.http(CREATE, body, token=red.secret)
    repeat = body | {"requestId": dict(created.headers)[b"tocsin-request-id"].decode()}
    assert (await site.http(CREATE, repeat, token=red.secret)).content == created.content
    assert (await site.http(CREATE, body, token=red.secret)).status == 409
    listed = await site.http("/v1/JobService/ListJobs", {}, token=blue.secret)
    assert json.loads(listed.content)["jobs"] == []


async def test_a_trigger_for_later(site):
    later = "/v1/JobService/TriggerJobLater"
    await site.http(CREATE, {"job": {"name": "a", "handler": "h"}})
    for path, body in (
        (later, {}),
        (later, {"delay": "1s", "dueTime": "2020-01-01T00:00:00Z"}),
        ("/v1/JobService/TriggerJob", {"delay": "7200s"}),
    ):
        assert (await site.http(path, {"name": "a", **body})).status == 400, body
    assert (await site.http(later, {"name": "a", "delay": "7200s"})).status == 200
    (run,) = [run async for run in site.client.list_runs()]
    assert (run.due_time - run.create_time).total_seconds() == 7200


async def test_bad_input_is_named_and_stores_nothing(site):
    job = {"name": "a", "handler": "h"}
    for body, word in (
        (b"{", "JSON"),
        (b"[" * 100_000, "JSON"),
        ({"job": job | {"payload": '{"command": "x"}'}}, "base64"),
        ({"job": job | {"payload": {"command": "x"}}}, "job.payload"),
        ({"job": job | {"retryPolicy": ""}}, "job.retryPolicy"),
        ({"job": job | {"retryPolicy": []}}, "job.retryPolicy"),
        ({"job": job | {"shedules": []}}, "shedules"),
        ({"job": job | {"schedules": [{"every": "5"}]}}, "not a duration"),
        ({"job": job | {"schedules": [{"cron": "x"}]}}, "BAD_CRON"),
    ):
        response = await site.http(CREATE, body)
        assert (response.status, word in response.content.decode()) == (400, True), word
    for headers, status in (({"Content-Type": "text/plain"}, 415), ({"Origin": "null"}, 403)):
        assert (await site.http(CREATE, {"job": job}, headers=headers)).status == status
    assert (await site.http("/v1/JobService/Create", {})).status == 404
    assert (await site.http(WATCH, {"filter": "nonsense"})).status == 400
    assert [job async for job in site.client.list_jobs()] == []


@pytest.mark.parametrize("payload", ["+/8=", "-_8=", "+/8", "-_\n8"])
async def test_bytes_may_use_either_base64_alphabet(site, payload):
    job = {"name": "a", "handler": "h", "payload": payload, "contentType": "image/png"}
    response = await site.http(CREATE, {"job": job})
    assert response.status == 200, response.content
    assert (await site.client.get_job("a")).payload == b"\xfb\xff"


async def test_a_watch_resumes_and_ends_with_its_connection(site):
    await site.teams.root.create("red/job")
    headers = {}
    for _ in range(2):
        run = await site.teams.root.trigger("red/job")
        names = []
        async with (
            site.open(WATCH, {}, headers=headers) as response,
            contextlib.aclosing(events_of(response)) as events,
        ):
            async for _, headers["Last-Event-ID"], data in events:
                names += [each["name"] for each in data["runs"]]
                if data["caughtUp"]:
                    break
        assert names == [run]
    await until(lambda: not site.teams.server._services.runs.watches._watches)
