"""Polling against stand-ins for the ways in which services report long-running work."""

import contextlib
import json

import pytest

from tests.support.http_jobs import call, failure
from tests.support.http_site import Site, reply
from tocsin import Context
from tocsin.worker._capture._secrets import Secrets
from tocsin.workers import _http_outcome
from tocsin.workers.http import AddressPolicy
from tocsin.workers.http_payload import HttpPayload, HttpPayloadError

SECRETS = Secrets(values={"key": "long-value"})


@pytest.fixture(autouse=True)
def no_waits(monkeypatch, site):
    def sleep(context, seconds):
        assert len(site.requests) < 20, "polling does not end"

    monkeypatch.setattr(_http_outcome, "_sleep", sleep)


def document(status=200, **fields):
    return reply(status, json.dumps(fields).encode())


def in_turn(*answers):
    rest = iter(answers)

    def answer(request):
        next(rest, answers[-1])(request)

    return answer


def job(site, until, **keys):
    return {"url": f"{site.url}/v1/start", "method": "POST", "poll_until": until, **keys}


def paths(site):
    return [path for _, path, *_ in site.requests[1:]]


@pytest.mark.parametrize(
    ("first", "until", "keys", "polled"),
    [
        (reply(201, Azure_AsyncOperation="/op"), "status=Succeeded", {}, "/op"),
        (reply(202, Azure_AsyncOperation="/op", Location="/r"), "status=Succeeded", {}, "/op"),
        # The operation's URL returns 200 while the work continues.
        (reply(202, Azure_AsyncOperation="/op", Location="/r"), 200, {}, "/r"),
        (reply(202, X_Status="/op", Location="/r"), 200, {"poll_url_header": "X-Status"}, "/op"),
        (document(202, id=17), 200, {"poll_url": "/exports/{{response.id}}"}, "/exports/17"),
        (document(202, a=["x/y?z#"]), 200, {"poll_url": "/{{response.a.0}}"}, "/x/y%3Fz%23"),
        (document(202, a="x/y&z"), 200, {"poll_url": "/?id={{response./a}}"}, "/?id=x%2Fy%26z"),
        (document(202, a="/b.example/"), 200, {"poll_url": "/{{response.a}}"}, "/b.example/"),
    ],
)
def test_where_the_status_url_comes_from(site, first, until, keys, polled):
    site.answers["/v1/start"] = first
    site.default = reply(200, b'{"status": "Succeeded"}')
    call(job(site, until, **keys))
    assert paths(site) == [polled]


@pytest.mark.parametrize("found", [None, "", True, {}, "../admin", "x" * 9_000], ids=type)
def test_a_template_needs_a_usable_value(site, found):
    site.default = document(202, id=found)
    failed = failure(job(site, 200, poll_url="/exports/{{response.id}}"))
    assert (failed.kind, failed.retryable, paths(site)) == ("bad-status-url", False, [])


def test_a_named_header_has_no_fallback(site):
    site.default = reply(202, Location="/r")
    assert "no X-Status header" in str(failure(job(site, 200, poll_url_header="X-Status")))


def test_an_operation_that_is_done_with_an_error_fails(site):
    name = "projects/p/operations/7"
    payload = job(site, "done=true", poll_url="/v1/{{response.name}}", poll_fail="error is present")
    site.default = in_turn(document(name=name), document(name=name), document(done=True))
    call(payload)
    assert paths(site) == [f"/v1/{name}"] * 2
    site.default = in_turn(document(name=name), document(done=True, error={"code": 8}))
    assert failure(payload).kind == "operation-failed"


@pytest.mark.parametrize(
    ("body", "holds"),
    [
        (b'{"a": {"b": false}}', "present"),
        (b'{"a": {"b": null}}', "absent"),
        (b'{"a": 1}', "absent"),
        (b"<html>", "neither"),
    ],
)
@pytest.mark.parametrize("test", ["present", "absent"])
def test_presence(site, body, holds, test):
    site.default, payload = reply(200, body), {"url": site.url, "expect_json": f"a.b is {test}"}
    if test == holds:
        assert call(payload)["status"] == 200
    else:
        assert failure(payload).kind == "response-mismatch"


@pytest.mark.parametrize("first", [202, 303])
def test_a_redirect_is_tested_before_it_is_followed(site, first):
    site.answers["/v1/start"] = reply(first, Location="/op")
    site.answers["/op"] = in_turn(document(), reply(303, Location="/result"))
    assert call(job(site, 303, redirects_max=1))["status"] == 303
    assert paths(site) == ["/op", "/op"]
    assert failure(job(site, "a=1", poll_fail=303, redirects_max=2)).kind == "operation-failed"


def test_the_target_of_a_303_is_polled_and_saved_before_it_is_read(site, monkeypatch):
    saved, payload = [], job(site, "state=done", redirects_max=1)
    monkeypatch.setattr(Context, "save_checkpoint", lambda _, data: saved.append(data))
    site.answers["/v1/start"] = reply(303, Location="/op")
    site.default = in_turn(document(state="running"), document(state="done"))
    call(payload)
    assert paths(site) == ["/op", "/op"]
    site.default = in_turn(reply(503), document(state="done"))
    assert failure(payload).kind == "http-503"
    call(payload, checkpoint=saved[1])
    assert paths(site)[2:] == ["/v1/start", "/op", "/op"]


def test_the_target_of_a_303_can_name_another_status_url(site):
    site.answers = {"/v1/start": reply(303, Location="/a"), "/a": reply(202, Location="/op")}
    call(job(site, 200, redirects_max=1))
    assert paths(site) == ["/a", "/op"]


@pytest.mark.parametrize("status", [202, 307])
@pytest.mark.parametrize(
    ("origin", "is_trusted"),
    [
        ("http://eu.api.example:{port}", True),
        ("http://*.API.example:{port}/", True),
        ("http://api.example:{port}", False),
        ("http://eu.api.example", False),
        ("https://eu.api.example:{port}", False),
    ],
)
def test_a_trusted_origin_gets_the_credentials(site, dns, status, origin, is_trusted):
    dns["eu.api.example"] = ["127.0.0.1"]
    with contextlib.closing(Site()) as other:
        site.default = reply(status, Location=f"http://eu.api.example:{other.port}/op")
        site.answers["/token"] = reply(200, b'{"access_token": "issued"}')
        keys = {
            "secret_headers": {"X-Key": "key"},
            "oauth2": {"token_url": f"{site.url}/token", "client_id": "a", "secret_name": "key"},
            "trusted_origins": [origin.format(port=other.port)],
        }
        call(job(site, 200, redirects_max=1, **keys), secrets=SECRETS)
    sent = [other.requests[0][2].get(name) for name in ("Authorization", "X-Key")]
    assert sent == (["Bearer issued", "long-value"] if is_trusted else [None, None])


@pytest.mark.parametrize("status", [202, 307])
def test_a_refusal_explains_that_the_credentials_were_withheld(site, status):
    with contextlib.closing(Site()) as other:
        site.default = reply(status, Location=other.url)
        other.default = lambda request: reply(200 if "X-Key" in request.headers else 401)(request)
        plain = job(site, 200, redirects_max=1)
        payload = plain | {"secret_headers": {"X-Key": "key"}}
        assert "--trusted-origin" in str(failure(payload, secrets=SECRETS))
        assert "--trusted-origin" not in str(failure(plain))
        payload["trusted_origins"] = [other.url]
        assert call(payload, secrets=SECRETS)["status"] == 200
        other.default = reply(401)
        assert "--trusted-origin" not in str(failure(payload, secrets=SECRETS))


@pytest.mark.parametrize("way", ["poll_url", "poll_url_header", "redirects_max"])
def test_the_address_of_a_trusted_origin_is_checked(site, dns, way):
    dns["api.example"] = ["127.0.0.1"]
    with contextlib.closing(Site()) as other:
        site.default = reply(303 if way == "redirects_max" else 202, Location=other.url)
        keys = {"poll_url": other.url, "poll_url_header": "Location", "redirects_max": 1}
        payload = job(site, 200, trusted_origins=[other.url], **{way: keys[way]})
        payload["url"] = f"http://api.example:{site.port}"
        failed = failure(payload, policy=AddressPolicy(hosts=["api.example"]))
    assert (failed.kind, other.requests) == ("address-refused", [])


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *[("poll_url", each) for each in ("", 1, "{{response.url}}", "//a.example/", "op/1")],
        *[("poll_url", each) for each in ("/{{response.}}", "/{{id}}", "/{{reponse.id}}", "/a b")],
        ("poll_url", "https://{{response.host}}/"),
        ("poll_url", "http://example.com/"),
        ("poll_url", "/" * 9_000),
        *[("poll_url_header", each) for each in ("", "A: b", "a" * 129, 1)],
        ("trusted_origins", "https://a.example"),
        ("trusted_origins", [f"https://a{n}.example" for n in range(17)]),
        *[("trusted_origins", [each]) for each in ("a.example", "https://a.example/path", 1)],
        *[("trusted_origins", [each]) for each in ("https://*", "https://*.com", "https://a.*.b")],
        ("expect_json", "a is missing"),
        ("expect_json", " is present"),
    ],
    ids=lambda each: str(each)[:30],
)
def test_invalid_settings(key, value):
    with pytest.raises(HttpPayloadError) as caught:
        HttpPayload(url="https://example.com", poll_until=200, **{key: value})
    assert caught.value.field == key
