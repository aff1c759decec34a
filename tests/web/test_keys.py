"""Keys over HTTP and on the pages, against a real node."""

import json

from tests.support.web_steps import page, web  # noqa: F401

# ruff: noqa: F811


async def test_a_timer_is_set_shown_and_cancelled(web):
    timer = {"name": "red/extract", "key": "order-7"}
    for _ in range(2):
        answer = await page(web, "/v1/JobService/TriggerJobLater", timer | {"delay": "300s"})
    assert json.loads(answer)["run"]["replaced"]
    name = json.loads(await page(web, "/v1/JobService/GetByKey", timer))["run"]["name"]
    for path in "/runs", "/jobs/red/extract", f"/runs/{name}":
        assert "order-7" in await page(web, path)
    for query, is_found in ("key=order-7", True), ("order-7", True), ("key=order", False):
        assert (name in await page(web, f"/runs?q={query}")) is is_found
    answer = await page(
        web, "/v1/JobService/CancelByKey", {"name": "red/extract", "keys": ["order-7"]}
    )
    assert json.loads(answer) == {"cancelledCount": "1"}


async def test_runs_in_order_are_defined_triggered_and_explained(web):
    job = {
        "name": "red/post",
        "handler": "nobody",
        "queue": "red",
        "params": [{"name": "account", "type": "PARAM_TYPE_STRING"}],
        "concurrencyKey": "account-{{param.account}}",
        "overlapPolicy": "OVERLAP_POLICY_IN_ORDER",
    }
    await page(web, "/v1/JobService/CreateJob", {"job": job})
    trigger = {"name": "red/post", "params": {"account": "acme"}}
    answers = [await page(web, "/v1/JobService/TriggerJob", trigger) for _ in range(2)]
    first, second = (json.loads(answer)["run"]["name"] for answer in answers)
    shown = await page(web, "/jobs/red/post")
    assert "account-{{param.account}}" in shown
    assert "in_order" in shown
    assert f'for run <a href="/runs/{first}">' in await page(web, f"/runs/{second}")
