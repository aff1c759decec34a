"""HTTP semantics, timeouts and secret headers, against loopback servers."""

import contextlib
import json
import socket
import threading

import pytest

from tests.support.http_jobs import WITHIN, call, failure
from tests.support.http_site import Site, ok, reply
from tocsin.workers import _http_sender, _http_transport
from tocsin.workers.http_payload import HttpPayload, HttpPayloadError, check_url
from tocsin.workers.secrets import Secrets

pytestmark = pytest.mark.usefixtures("dns")
TOKEN = "0123456789abcdef"
SECRETS = Secrets(values={"a/key": f"Bearer {TOKEN}", "a/lines": f"{TOKEN}\nX: y", "b/other": "x"})


@pytest.mark.parametrize(("method", "length"), [("POST", "0"), ("PUT", "0"), ("GET", None)])
def test_content_length_without_a_body(site, method, length):
    call({"url": site.url, "method": method})
    assert site.requests[0][2].get("Content-Length") == length


@pytest.mark.parametrize(
    ("status", "method", "expected"),
    [(301, "PUT", "PUT"), (302, "DELETE", "DELETE"), (302, "POST", "GET"), (303, "PUT", "GET")],
)
def test_the_method_after_a_redirect(site, status, method, expected):
    site.answers["/"] = reply(status, Location="/new")
    call({"url": site.url, "method": method, "body": "data", "redirects_max": 1})
    sent, _, _, body = site.requests[1]
    assert (sent, body) == (expected, b"" if expected == "GET" else b"data")


def test_a_child_fills_in_its_part_and_host(site):
    call({"url": site.url + "/{{part}}/{{part_index}}/{{part_count}}?h={{host}}"}, as_host="web1")
    assert site.requests[0][1] == "/web1/0/1?h=web1"


def test_a_redirect_that_is_not_followed_names_its_target(site, run_log):
    site.answers["/"] = reply(302, Location="/new")
    message = str(failure({"url": site.url}))
    assert f"a redirect to {site.url};" in message
    assert f"a redirect to {site.url}/new;" in run_log[0]
    assert "redirects_max" in message
    assert call({"url": site.url, "redirects_max": 1})["status"] == 200


def test_interim_responses_are_skipped(site):
    def answer(request):
        request.wfile.write(b"HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Hints\r\nLink: x\r\n\r\n")
        ok(request)

    site.answers["/"] = answer
    assert call({"url": site.url})["status"] == 200


def test_headers_replace_the_defaults_in_any_case(site):
    call({"url": site.url, "headers": {"idempotency-key": " café ", "USER-AGENT": ""}})
    sent = [(name.lower(), value) for name, value in site.requests[0][2].items()]
    assert [value for name, value in sent if name == "idempotency-key"] == ["café"]
    assert [value for name, value in sent if name == "user-agent"] == [""]


@pytest.mark.parametrize("target", ["//a/b", "/a/../b;c=%2F?d=[1]&e=%zz"])
def test_the_request_target_is_sent_unchanged(site, target):
    site.default = lambda request: reply(200, request.raw_requestline)(request)
    assert call({"url": f"{site.url}{target}#part"})["body"] == f"GET {target} HTTP/1.1\r\n"


@pytest.mark.parametrize("host", ["Bücher.example", "b%C3%BCcher.example"])
def test_international_urls(site, dns, host):
    dns["xn--bcher-kva.example"] = ["127.0.0.1"]
    site.answers["/%C3%A4"] = reply(302, Location="/grüße".encode().decode("latin-1"))
    call({"url": site.url.replace("127.0.0.1", host) + "/ä", "redirects_max": 1})
    _, path, headers, _ = site.requests[1]
    assert (path, headers["Host"].split(":")[0]) == ("/gr%C3%BC%C3%9Fe", "xn--bcher-kva.example")


@pytest.mark.parametrize("host", ["a%2Fb", "a%40b", "a%0d%0ab", "a\\b", "a..b", "x" * 64, "a%ff"])
def test_invalid_hosts_are_rejected(host):
    with pytest.raises(HttpPayloadError, match="host name"):
        check_url(f"http://{host}/")


@pytest.mark.parametrize(
    ("declared", "actual"),
    [
        ('; charset="ISO-8859-1"', "latin-1"),
        ("; charset=UTF-16", "utf-16"),
        ("; charset=utf8", "utf-8"),
        ("; charset=", "utf-8"),
        ("", "utf-8"),
    ],
)
def test_the_response_charset(site, declared, actual):
    site.default = reply(200, "café".encode(actual), Content_Type=f"text/plain{declared}")
    assert call({"url": site.url})["body"] == "café"


@pytest.mark.parametrize("charset", ["utf8mb4", "hex", "punycode", "undefined"])
def test_an_unknown_charset_fails_only_a_job_that_needs_the_body(site, charset):
    content_type = f"application/json; charset={charset}"
    site.default = reply(200, b'{"ok": true}', Content_Type=content_type)
    assert call({"url": site.url})["body"] == "(not shown: its Content-Type has an unknown charset)"
    for check in ({"expect_text": "charset"}, {"expect_json": "ok=true"}):
        failed = failure({"url": site.url, **check})
        assert (failed.kind, failed.retryable) == ("bad-response", False)
        assert "unknown charset" in str(failed)
    site.default = reply(503, b"busy", Content_Type=content_type)
    failed = failure({"url": site.url})
    assert (failed.kind, failed.retryable) == ("http-503", True)


@pytest.mark.parametrize(("own", "expected"), [({}, 600), ({"timeout_s": 30}, 30)])
def test_the_attempt_timeout_governs_unless_the_job_sets_one(site, monkeypatch, own, expected):
    limits = []
    monkeypatch.setattr("tocsin.Context.remaining", lambda self: 600)
    monkeypatch.setattr(
        _http_sender, "call_until_stopped", lambda _, send, limit: limits.append(limit) or send()
    )
    call({"url": site.url, **own})
    assert limits == [pytest.approx(expected, abs=1)]


def test_a_silent_address_gets_only_a_share_of_the_time(site, dns, monkeypatch):
    dns["two.example"] = ["127.0.0.1", "127.0.0.1"]
    wait, waits = _http_transport.wait_until_connected, []

    def silent_first(new, timeout_s):
        if not waits:
            waits.append(timeout_s)
            raise TimeoutError
        wait(new, timeout_s)

    monkeypatch.setattr(_http_transport, "wait_until_connected", silent_first)
    assert (
        call({"url": site.url.replace("127.0.0.1", "two.example"), "timeout_s": 8})["body"] == "ok"
    )
    assert 0 < max(waits) <= 4


def test_a_slow_lookup_times_out_and_sends_nothing_later(site, monkeypatch):
    lookup = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda *a, **k: site.released.wait(WITHIN) and lookup(*a, **k)
    )
    failed = failure({"url": site.url, "timeout_s": 0.1})
    assert (failed.kind, "timeout_s" in str(failed)) == ("request-timed-out", True)
    waiting = [thread for thread in threading.enumerate() if thread.name == "tocsin-request"]
    site.released.set()
    for thread in waiting:
        thread.join(WITHIN)
    assert waiting
    assert site.requests == []


def test_a_timeout_closes_the_connection(site):
    site.default = lambda request: request.rfile.read() or site.released.set()
    assert failure({"url": site.url, "timeout_s": 1}).kind == "request-timed-out"
    assert site.released.wait(WITHIN)


def test_the_connected_address_is_checked(site, monkeypatch):
    monkeypatch.setattr(socket.socket, "getpeername", lambda self: ("::1", 0))
    assert failure({"url": site.url}).kind == "address-refused"
    assert site.requests == []


def test_a_secret_header_is_sent_and_masked_before_truncation(site):
    payload = {"url": site.url, "secret_headers": {"X-Key": "key"}}
    site.default = reply(200, b"." * 8184 + TOKEN.encode())
    assert call(payload, secrets=SECRETS)["body"].lstrip(".") == "***"
    assert site.requests[0][2]["X-Key"] == f"Bearer {TOKEN}"
    site.default = reply(302, TOKEN.encode(), Location=f"/?t={TOKEN}")
    assert TOKEN not in str(failure(payload, secrets=SECRETS))


def test_a_secret_header_stays_with_its_origin(site):
    with contextlib.closing(Site()) as other:
        site.answers = {"/": reply(307, Location="/a"), "/a": reply(307, Location=other.url)}
        payload = {"url": site.url, "secret_headers": {"X-Key": "key"}, "redirects_max": 2}
        call(payload, secrets=SECRETS)
    assert ["X-Key" in each[2] for each in site.requests + other.requests] == [True, True, False]


@pytest.mark.parametrize(
    ("name", "kind"), [("other", "secret-missing"), ("lines", "secret-invalid")]
)
def test_nothing_is_sent_without_a_usable_secret(site, name, kind):
    failed = failure({"url": site.url, "secret_headers": {"X-Key": name}}, secrets=SECRETS)
    assert (failed.kind, TOKEN in str(failed), site.requests) == (kind, False, [])


def test_payloads_without_new_features_keep_their_keys():
    released = {
        "url",
        "method",
        "headers",
        "body",
        "expected_status",
        "retryable_status",
        "redirects_max",
    }
    assert set(json.loads(HttpPayload(url="http://x", timeout_s=None).to_json_bytes())) == released
    assert json.loads(HttpPayload(url="http://x").to_json_bytes())["timeout_s"] == 30


def test_a_response_that_never_ends_times_out(site):
    def unfinished(request):
        reply(200, bytes(2**21), **{"Content-Length": str(2**22)})(request)
        request.rfile.read()

    site.default = unfinished
    failed = failure({"url": site.url, "timeout_s": 1})
    assert (failed.kind, "did not end" in str(failed)) == ("request-timed-out", True)


@pytest.mark.parametrize(
    ("body", "headers", "expected"),
    [
        ("{}", {}, ["application/json"]),
        (" [{{attempt}}]", {}, ["application/json"]),
        ("{}", {"content-type": "text/plain"}, ["text/plain"]),
        ("{not json", {}, []),
        ("7", {}, []),
        (None, {}, []),
    ],
)
def test_a_json_body_has_its_content_type_by_default(site, body, headers, expected):
    call({"url": site.url, "method": "POST", "body": body, "headers": headers})
    sent = site.requests[0][2]
    assert [text for name, text in sent.items() if name.lower() == "content-type"] == expected
