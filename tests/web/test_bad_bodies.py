"""The HTTP API refuses a bad body early, and says what is wrong with it."""

import json

import pytest

from tests.support.web_cluster import web_cluster
from tocsin._specs import job_data
from tocsin_node.web import request_json
from tocsin_node.web.pages.rendering import TEMPLATES

JOB = {"job": "red/a", "queue": "red", "command": "true"}


@pytest.fixture
async def site(tmp_path):
    async with web_cluster(tmp_path, secured=True) as site:
        yield site


async def post(site, method, body, **options):
    reply = await site.http(f"/v1/JobService/{method}", body, **options)
    return reply.status, json.loads(reply.content)


async def refusal(site, method, body, status=400, **options):
    found, answer = await post(site, method, body, **options)
    assert found == status, answer
    return answer["error"]["message"]


async def test_invalid_json_gets_its_cause_and_position(site):
    for body, expected in (
        (b'{"job": "red/a",\n }', "line 1, column 16: a trailing comma"),
        (b'{"at": [1, ]}', "line 1, column 10: a trailing comma"),
        (b'{\n  // daily\n  "job": "a"}', "line 2, column 3: a comment"),
        (b'```json\n{"job": "a"}\n```', "line 1, column 1: a code fence"),
        (b'{"job": "a', "line 1, column 9: Unterminated string"),
        (b'{"job": "\xff"}', "not valid UTF-8"),
        (b'{"job": "\\ud800"}', "surrogate"),
        (b"[" * 100_000, "nested too deeply"),
        (b'{"args": ' + b"[" * 5_000 + b"]" * 5_000 + b"}", "the limit is 600 levels"),
        (b"[]", "must be a JSON object"),
    ):
        assert expected in await refusal(site, "CreateJob", body), body[:40]


async def test_a_repeated_key_is_refused_unless_its_values_agree(site):
    start = json.dumps(JOB).removesuffix("}")
    for rest, key in (
        ('"cron": "0 9 * * *", "cron": "0 21 * * *"', '"cron" is repeated'),
        ('"labels": {"a": "x", "a": "y"}', '"a" is repeated'),
        ('"requestId": "x", "request_id": "y"', "requestId: is repeated as request_id"),
    ):
        assert key in await refusal(site, "CreateJob", f"{start}, {rest}}}".encode())
    assert not (await site.teams.root.call("ListJobs")).jobs
    assert (await post(site, "CreateJob", f'{start}, "queue": "red"}}'.encode()))[0] == 200


async def test_a_time_is_checked_with_its_offset(site):
    await post(site, "CreateJob", JOB)
    for time in (
        *("2020-01-01 09:00:00Z", "2020-01-01T09:00:00", "2020-02-30T09:00:00Z", 5),
        *(f"2020-01-01T09:00:00{offset}" for offset in ("+99:99", "-24:00", "+02:60", "+02:-5")),
    ):
        message = await refusal(site, "TriggerJobLater", {"name": "red/a", "dueTime": time})
        assert message.startswith("dueTime: got "), message
        assert "expected a time such as 2027-03-01T09:00:00Z" in message
    body = {"name": "red/a", "dueTime": "2020-01-01T09:00:00.5+05:30"}
    assert (await post(site, "TriggerJobLater", body))[0] == 200


async def test_roles_and_counts_are_checked_before_jobs_are_read(site, monkeypatch):
    viewer, editor = await site.teams.user("viewer:blue"), await site.teams.user("editor:blue")
    read, names = job_data.read, []
    monkeypatch.setattr(job_data, "read", lambda keys: names.append(keys["job"]) or read(keys))
    many = JOB | {"at": ["2030-01-01T00:00:00Z"] * 1_900}
    assert "at: got 1900" in await refusal(site, "CreateJob", many)
    assert "editor" in await refusal(site, "ApplyJobs", {"jobs": [JOB]}, 403, token=viewer.secret)
    assert "editor:red" in await refusal(site, "CreateJob", JOB, 403, token=editor.secret)
    own = JOB | {"job": "blue/a", "queue": "blue"}
    _, answer = await post(site, "ApplyJobs", {"jobs": [JOB, own]}, token=editor.secret)
    denied, created = answer["results"]
    assert (denied["name"], created["created"]) == ("red/a", True)
    assert "needs the role editor:red" in denied["status"]["message"]
    assert names == ["blue/a"]


async def test_a_large_body_is_not_parsed_without_the_role_or_beyond_its_count(site, monkeypatch):
    monkeypatch.setattr(request_json.json_format, "ParseDict", None)
    body = {"triggers": [{"name": "red/a"}] * 10_000}
    viewer = await site.teams.user("viewer:red")
    await refusal(site, "TriggerJobs", body, 401, token="")
    await refusal(site, "TriggerJobs", body, 403, token=viewer.secret)
    assert "triggers: got 10000" in await refusal(site, "TriggerJobs", body)


async def test_a_batch_with_large_parameters_is_answered(site):
    await site.teams.root.create("red/a", params=[{"name": "text", "default": "y" * 8_000}])
    status, answer = await post(site, "TriggerJobs", {"triggers": [{"name": "red/a"}] * 1_000})
    assert (status, len({each["run"]["name"] for each in answer["results"]})) == (200, 1_000)


def test_a_deeply_nested_result_is_shown_without_indentation():
    pretty, deep = TEMPLATES.filters["pretty"], "[" * 2_000 + "]" * 2_000
    assert pretty(b"[[1]]") == "[\n  [\n    1\n  ]\n]"
    assert len(pretty(deep.encode())) == len(deep)
