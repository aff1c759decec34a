"""Checking a response's body, and following a 202 to its result."""

import contextlib
import json
import threading

import pytest

from tests.support.http_jobs import LOCAL, call, failure
from tests.support.http_site import Site, reply
from tocsin import Context, Draining, Job, Overloaded, RetryPolicy, RunState, TimedOut
from tocsin.testing import Cluster, run_handler
from tocsin.worker._capture._secrets import Secrets
from tocsin.workers import _http_outcome
from tocsin.workers._http_outcome import POLL_ERRORS_MAX, _sleep
from tocsin.workers.http import AddressPolicy, create_http_worker
from tocsin.workers.http_payload import HttpPayload

RUNNING, DONE, FAILED = (reply(200, b'{"state": "%s"}' % s) for s in (b"busy", b"done", b"failed"))


@pytest.fixture(autouse=True)
def sleeps(monkeypatch):
    seconds = []
    monkeypatch.setattr(_http_outcome, "_sleep", lambda _, each: seconds.append(each))
    return seconds


def polled(site, *answers, **keys):
    """The payload of a job whose status URL gives these answers, and then repeats the last."""
    rest = iter(answers)
    site.answers["/"] = reply(202, Location="/status?sig=1")

    def answer(request):
        next(rest, answers[-1])(request)

    site.default = answer
    conditions = {"poll_until": "state=done", "poll_fail": "state=cancelled|failed"}
    return {"url": site.url, "method": "POST", "body": "{}", **conditions, **keys}


def methods(site):
    return [method for method, *_ in site.requests]


@pytest.mark.parametrize(
    ("condition", "good", "bad", "remark"),
    [
        ("ok=true", '{"ok": true}', '{"ok": false}', "ok is false"),
        ("ok = true", '\ufeff{"ok": true}', '{"ok": 1}', "ok is 1"),
        ("n=0", '{"n": 0.0}', '{"n": "0"}', 'n is "0"'),
        ('n="0"', '{"n": "0"}', '{"n": 0}', "n is 0"),
        ("error=null", '{"error": null}', "{}", "error is missing"),
        ("ok=True", '{"ok": true}', '{"ok": 1}', "ok is 1"),
        ("ok=True", '{"ok": "True"}', '{"ok": false}', "ok is false"),
        ('ok="None"', '{"ok": "None"}', '{"ok": null}', "ok is null"),
        ('s="a,b=c"|d', '{"s": "a,b=c"}', '{"s": "a"}', 's is "a"'),
        ("errors=[]", '{"errors": []}', '{"errors": [1]}', "errors is [1]"),
        ("a.1.b=x|e\u0301", '{"a": [0, {"b": "é"}]}', '{"a": [0]}', "a.1.b is missing"),
        ('/a.b/c~1d="x|y"', '{"a.b": {"c/d": "x|y"}}', '{"a.b": {"c/d": "x"}}', 'is "x"'),
        pytest.param("0=1", "[1]", "[" * 100_000, "not JSON", id="nested"),
        pytest.param("0=1", "[1]", "[1]" + " " * 2**20 + "x", "at most 1 MiB", id="long"),
    ],
)
def test_one_json_value_is_checked(site, condition, good, bad, remark):
    site.answers = {"/good": reply(200, good.encode()), "/bad": reply(200, bad.encode())}
    assert call({"url": f"{site.url}/good", "expect_json": condition})["body"] == good
    failed = failure({"url": f"{site.url}/bad", "expect_json": condition})
    assert (failed.kind, failed.retryable) == ("response-mismatch", True)
    assert remark in str(failed).splitlines()[0]


@pytest.mark.parametrize("padding", [0, 2**20 - 2, 2**21])
def test_text_is_found_also_at_the_end_of_a_long_response(site, padding):
    body = b"." * padding + "terminé".encode("latin-1")
    site.default = reply(200, body, Content_Type="text/plain; charset=latin-1")
    assert call({"url": site.url, "expect_text": "termine\u0301"})["status"] == 200
    assert failure({"url": site.url, "expect_text": "Terminé"}).kind == "response-mismatch"


def test_a_202_is_followed_only_on_request(site):
    assert call(polled(site, DONE, poll_until=None, poll_fail=None))["status"] == 202


def test_polling_continues_through_errors_until_the_result(site, sleeps):
    answers = reply(404), reply(202, Retry_After="30"), reply(429, Retry_After="99999"), RUNNING
    result = call(polled(site, *answers, *[reply(502)] * 4, DONE, headers={"X-Key": "1"}))
    assert (result["url"], result["body"]) == (f"{site.url}/status", '{"state": "done"}')
    assert (methods(site), sleeps) == (["POST", *["GET"] * 9], [5, 5, 30, 3600, 5, 5, 5, 5, 5])
    _, path, headers, body = site.requests[-1]
    assert (path, headers["X-Key"], body) == ("/status?sig=1", "1", b"")
    assert headers.keys().isdisjoint({"Idempotency-Key", "Content-Type"})


@pytest.mark.parametrize(
    ("first", "keys"),
    [
        (reply(202, Location="/resource", Operation_Location="op"), {}),
        (reply(202, b'{"state": "done"}', Content_Location="/op"), {}),
        (reply(200, b'{"state": "busy"}', Location="/op"), {}),
        (reply(202, b'{"a": {"b": "/op"}}', Location="/resource"), {"poll_url_json": "a.b"}),
    ],
)
def test_where_the_status_url_is_found(site, first, keys):
    payload = polled(site, DONE, **keys)
    site.answers["/"] = first
    assert call(payload)["url"] == f"{site.url}/op"


def test_the_log_has_each_change_with_secrets_masked(site, monkeypatch):
    lines = []
    monkeypatch.setattr("tocsin.context.Control.log", lambda _, line: lines.append(line.decode()))
    payload = polled(site, RUNNING, RUNNING, DONE, secret_headers={"X-Key": "key"})
    call(payload, secrets=Secrets(values={"key": "busy"}))
    assert lines == [
        f'GET {site.url}/status returned 200: state is "{each}"\n' for each in ("***", "done")
    ]


def test_a_status_can_be_the_result(site):
    assert call(polled(site, RUNNING, reply(303), poll_until=303))["status"] == 303
    assert failure(polled(site, reply(202), reply(500), poll_fail=500)).kind == "operation-failed"


def test_an_immediate_result_needs_no_poll(site):
    assert call(polled(site, DONE, url=f"{site.url}/quick"))["status"] == 200
    assert methods(site) == ["POST"]


@pytest.mark.parametrize("first", [reply(202), RUNNING, reply(202, Location="mailto:a")])
def test_an_unknown_outcome_is_no_success(site, first):
    failed = failure(polled(site, first, url=f"{site.url}/first"))
    assert (failed.kind, failed.retryable) == ("bad-status-url", False)


@pytest.mark.parametrize("resumed", [False, True])
def test_a_status_url_elsewhere_is_checked_and_gets_no_credentials(site, dns, resumed):
    dns["api.example"] = ["127.0.0.1"]
    payload = polled(site, DONE, url=f"http://api.example:{site.port}", headers={"X-Plain": "1"})
    payload["secret_headers"] = {"X-Key": "key"}
    with contextlib.closing(Site()) as other:
        site.answers["/"], other.default = reply(202, Location=other.url), DONE
        saved = json.dumps({"status_url": other.url, "trusted": True}).encode() if resumed else b""
        options = {"checkpoint": saved, "secrets": Secrets(values={"key": "long-value"})}
        failed = failure(payload, policy=AddressPolicy(hosts=["api.example"]), **options)
        assert (failed.kind, other.requests) == ("address-refused", [])
        call(payload, **options)
    assert other.requests[0][2].keys() == {"Host", "User-Agent", "Accept-Encoding", "Connection"}


def test_a_refused_checkpoint_is_saved_later(site, monkeypatch):
    tried = []

    def save(self, data):
        tried.append(json.loads(data)["status_url"])
        if len(tried) == 1:
            raise Overloaded("no room")

    monkeypatch.setattr(Context, "save_checkpoint", save)
    call(polled(site, RUNNING, RUNNING, DONE))
    assert tried == [f"{site.url}/status?sig=1"] * 2


def test_a_stop_interrupts_the_wait_between_polls():
    def handle(context):
        threading.Timer(0.01, context.control.stop, [Draining("stop")]).start()
        _sleep(context, 3_600)

    with pytest.raises(Draining):
        run_handler(handle)


@pytest.mark.parametrize(
    ("first", "status", "kind", "polls", "second_attempt"),
    [
        (None, reply(503), "http-503", POLL_ERRORS_MAX, ["GET"]),
        (None, reply(200, b"<html>"), "response-mismatch", POLL_ERRORS_MAX, ["GET"]),
        (None, reply(403), "http-403", 1, ["GET"]),
        (None, reply(404), "http-404", POLL_ERRORS_MAX, ["POST", "GET"]),
        (None, FAILED, "operation-failed", 1, ["POST", "GET"]),
        (None, reply(200, b'{"state": "done", "n": 0}'), "response-mismatch", 1, ["POST", "GET"]),
        (reply(503), DONE, "http-503", 0, ["POST", "GET"]),
    ],
)
async def test_a_later_attempt_resumes_or_resends(
    site, *, first, status, kind, polls, second_attempt
):
    payload = HttpPayload(**polled(site, status, expect_text='"done"}')).to_json_bytes()
    site.answers["/"] = first or site.answers["/"]
    async with Cluster.embedded() as cluster:
        client, once = cluster.client, RetryPolicy(max_attempts=1)
        await cluster.serve(create_http_worker(policy=LOCAL))
        await client.apply_job(Job(name="a", handler="http", payload=payload, retry_policy=once))
        run = await client.wait_run((await client.trigger("a")).name, 30)
        assert run.attempts[0].error.kind == kind
        polled(site, DONE)
        await client.retry_runs([run.name])
        assert (await client.wait_run(run.name, 30)).state is RunState.SUCCEEDED
    assert methods(site) == ["POST", *["GET"] * polls, *second_attempt]
    keys = {
        headers["Idempotency-Key"] for method, _, headers, _ in site.requests if method == "POST"
    }
    assert keys == {run.idempotency_key}


def test_a_timeout_shows_the_condition_and_the_last_response(site, monkeypatch):
    def sleep(context, seconds):
        if len(site.requests) == 3:
            raise TimedOut("the attempt timed out")

    monkeypatch.setattr(_http_outcome, "_sleep", sleep)
    last = reply(200, b'{"state": "done", "key": "hidden"}')
    payload = polled(site, RUNNING, last, poll_until="status=done", secret_headers={"X": "key"})
    with pytest.raises(TimedOut) as caught:
        call(payload, secrets=Secrets(values={"key": "hidden"}))
    assert str(caught.value).splitlines() == [
        f"the attempt timed out: GET {site.url} returned 200 OK, "
        "which does not meet poll_until status=done",
        '{"state": "done", "key": "***"}',
    ]


@pytest.mark.parametrize("status", [200, 202])
def test_a_202_that_fails_its_check_suggests_polling(site, status):
    site.default = reply(status, b"queued")
    failed = failure({"url": site.url, "expect_text": "done"})
    assert ("poll_until" in str(failed)) == (status == 202)


@pytest.mark.parametrize("status", [200, 204, 303])
def test_any_of_several_statuses_ends_the_polling(site, status):
    answers = reply(202), reply(201), reply(status)
    assert call(polled(site, *answers, poll_until="200|204 | 303"))["status"] == status
    failed = failure(polled(site, *answers, poll_until=205, poll_fail="200|204|303"))
    assert failed.kind == "operation-failed"


@pytest.mark.parametrize("text", ["200|202", "200|", "200|600", "200|" * 16 + "204"])
def test_invalid_alternatives_are_refused(text):
    with pytest.raises(ValueError, match="a status other than 202"):
        HttpPayload(url="https://example.com", poll_until=text)
