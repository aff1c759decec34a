"""Older workers and leaders are given no HTTP job with OAuth2, a response check or polling."""

import asyncio
import json

import pytest

from tests.support.leader import JOB, Node, virtual
from tocsin.workers.http_payload import HttpPayload
from tocsin_node.core import command as c
from tocsin_node.leader.dispatch import features

URL = "https://example.com/"
OPTIONS = {
    "oauth2": {"token_url": URL, "client_id": "a", "secret_name": "b"},
    "expect_text": "ok",
    "expect_json": "ok=true",
    "poll_until": 200,
}
PLAIN = HttpPayload(
    url=URL, method="PUT", headers={"oauth2": "1"}, body='{"oauth2": 1}'
).to_json_bytes()
CHECKED = HttpPayload(url=URL, expect_text="ok").to_json_bytes()


@pytest.mark.parametrize("key", OPTIONS)
def test_each_option_needs_the_feature(key):
    payload = HttpPayload(url=URL, **{key: OPTIONS[key]}).to_json_bytes()
    assert features.of_payload("http", payload) == ("http-services",)


@pytest.mark.parametrize(
    ("handler", "payload"),
    [
        ("http", PLAIN),
        ("own", CHECKED),
        ("http", b'["oauth2"]'),
        ("http", b'{"\xff"oauth2"'),
        pytest.param("http", b'{"oauth2":' * 20_000, id="nested"),
    ],
)
def test_other_payloads_need_none(handler, payload):
    assert features.of_payload(handler, payload) == ()


@pytest.mark.parametrize(("stored", "override"), [(CHECKED, None), (PLAIN, CHECKED)])
@virtual
async def test_a_run_waits_for_a_worker_with_the_feature(stored, override):
    async with Node() as node:
        await node.create(handler="http", payload=stored)
        old, new = node.worker(slots=5), node.worker(worker_id="new", slots=5)
        old.hello.handlers[:] = new.hello.handlers[:] = ["http"]
        new.hello.features.append("http-services")
        await old.greet()
        await asyncio.sleep(1)
        trigger = c.TriggerJob(node.request(), JOB, override)
        (made,) = await node.dispatcher.execute_many([trigger])
        run = made.value.name
        assert not node.engine.applied(c.Grant)
        await asyncio.sleep(1)
        assert node.dispatcher.explain(node.run(run)).endswith(
            "supports http-services; upgrade one"
        )
        await new.greet()
        assert await new.take_runs(1) == [run]


@pytest.mark.parametrize(
    "keys",
    [
        {"url": URL + "?key={{ secret.key }}"},
        {"oauth2": OPTIONS["oauth2"] | {"token_url": URL + "{{secret.key}}"}},
        {"oauth2": OPTIONS["oauth2"] | {"resource": URL}},
        {"oauth2": OPTIONS["oauth2"] | {"form.tenant": "a"}},
        {"oauth2": OPTIONS["oauth2"] | {"auth": "basic-raw"}},
        {"expect_json": "error is absent"},
        {"poll_until": "result is present"},
        {"poll_until": 200, "poll_fail": "error is present"},
        {"poll_until": 200, "poll_url": "/{{response.id}}"},
        {"poll_until": 200, "poll_url_header": "X-Status"},
        {"trusted_origins": ["https://other.example.com"]},
    ],
    ids=str,
)
def test_each_later_setting_needs_the_second_feature(keys):
    plain = json.dumps({"url": URL, **keys}).encode()
    for payload in (plain, plain.replace(b"e", rb"\u0065")):
        assert features.of_payload("http", payload) == ("http-services-2",)


def test_text_that_resembles_a_later_setting_needs_only_the_first_feature():
    keys = {"body": "{{secret.key}}", "poll_until": "note=it is present", "poll_url_json": "a"}
    payload = HttpPayload(url=URL, method="POST", **keys).to_json_bytes()
    assert features.of_payload("http", payload) == ("http-services",)


@pytest.mark.parametrize(
    "keys",
    [
        {"url": URL + "{{ secret.key|raw }}"},
        {"oauth2": OPTIONS["oauth2"] | {"token_url": URL + "{{secret.key|raw}}"}},
        {"poll_until": 200, "poll_url": "/{{secret.key|raw}}"},
        {"poll_until": "200|204"},
        {"poll_until": "a=200|204", "poll_fail": "409 | 500"},
    ],
    ids=str,
)
def test_raw_secrets_and_several_statuses_need_the_third_feature(keys):
    payload = json.dumps({"url": URL, **keys}).encode()
    assert features.of_payload("http", payload) == ("http-services-3",)
