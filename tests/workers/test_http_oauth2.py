"""OAuth2 client credentials. tests/browser/test_client_credentials.py uses a real provider."""

import base64
import contextlib
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import parse_qsl

import pytest

from tests.support.http_jobs import LOCAL, WITHIN
from tests.support.http_site import Site, ok, reply
from tocsin import AttemptFailed
from tocsin.testing import run_handler
from tocsin.worker._capture._secrets import Secrets
from tocsin.workers import _http_oauth2
from tocsin.workers.http import AddressPolicy, run_http
from tocsin.workers.http_payload import HttpPayload, HttpPayloadError

SECRET = "client/secret+value"
HINT = "check the credentials, or try auth=post or auth=basic-raw"


class Provider(Site):
    """Issues `issued/1`, `issued/2` and so on to one worker."""

    def __init__(self):
        super().__init__()
        self.fields, self.default, self.tokens = (
            {"expires_in": 600},
            self.issue,
            _http_oauth2.Tokens(),
        )

    def issue(self, request):
        fields = {"access_token": f"issued/{len(self.requests)}", **self.fields}
        reply(200, json.dumps(fields).encode())(request)

    def attempt(self, url, *, team="red", secret=SECRET, policy=LOCAL, keys=None, **settings):
        checkpoint = settings.pop("checkpoint", b"")
        oauth2 = {"token_url": self.url, "client_id": "jobs", "secret_name": "key", **settings}
        payload = HttpPayload(url=url, oauth2=oauth2, **keys or {})
        options = {"policy": policy, "secrets": Secrets(values={"key": secret})}
        return run_handler(
            lambda ctx: run_http(ctx, payload, tokens=self.tokens, **options),
            run=f"{team}/job/manual-1",
            checkpoint=checkpoint,
        )

    def failure(self, url, **options):
        with pytest.raises(AttemptFailed) as caught:
            self.attempt(url, **options)
        return caught.value


@pytest.fixture
def provider():
    with contextlib.closing(Provider()) as provider:
        yield provider


def tokens(site):
    """The number of the token in each request, or 0."""
    sent = [headers.get("Authorization", "0") for _, _, headers, _ in site.requests]
    return [int(each.removeprefix("Bearer issued/")) for each in sent]


def test_the_provider_gets_the_form_and_none_of_the_jobs_headers(provider, site):
    provider.attempt(site.url, scope="a b", audience="api", keys={"headers": {"X-Key": "1"}})
    ((method, _, headers, body),) = provider.requests
    form = {"grant_type": "client_credentials", "scope": "a b", "audience": "api"}
    assert (method, dict(parse_qsl(body.decode()))) == ("POST", form)
    assert headers.keys().isdisjoint({"X-Key", "Idempotency-Key"})


@pytest.mark.parametrize("key", ["team", "token_url", "client_id", "secret", "scope", "audience"])
def test_a_token_is_shared_only_when_everything_matches(provider, site, key):
    other = {key: f"{provider.url}/other" if key == "token_url" else "other"}
    for options in ({}, other, {}, other):
        provider.attempt(site.url, **options)
    assert tokens(site) == [1, 2, 1, 2]


@pytest.mark.parametrize(
    ("stated", "kept_s"), [(600, 540), ("20", 10), (None, 240), (1e99, 86_340)]
)
def test_a_token_is_renewed_before_it_expires(provider, site, monkeypatch, stated, kept_s):
    provider.fields = {"expires_in": stated}
    for now in (0, kept_s - 1, kept_s):
        monkeypatch.setattr(_http_oauth2, "boottime", lambda now=now: now)
        provider.attempt(site.url)
    assert tokens(site) == [1, 1, 2]


def test_the_least_recently_used_token_is_forgotten(provider, site, monkeypatch):
    monkeypatch.setattr(_http_oauth2, "TOKENS_MAX", 2)
    for scope in "abacab":
        provider.attempt(site.url, scope=scope)
    assert tokens(site) == [1, 2, 1, 3, 1, 4]


def test_a_401_repeats_only_the_refused_request_and_only_once(provider, site, run_log):
    site.answers = {"/": reply(303, Location="/result"), "/result": reply(401)}
    failed = provider.failure(site.url, keys={"method": "POST", "redirects_max": 1})
    assert failed.kind == "http-401"
    assert [path for _, path, *_ in site.requests] == ["/", "/result", "/result"]
    assert tokens(site) == [1, 1, 2]
    assert (
        run_log[1] == f"GET {site.url}/result: sending it again, because a cached token got a 401\n"
    )


def test_a_burst_shares_one_token_request(provider, site):
    provider.default = lambda request: provider.released.wait(0.2) or provider.issue(request)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(provider.attempt, [site.url] * 4))
    assert (len(provider.requests), tokens(site)) == (1, [1] * 4)


def test_a_hung_token_request_does_not_stop_other_jobs(provider, site, monkeypatch):
    monkeypatch.setattr(_http_oauth2, "SHARED_WAIT_S", 0.1)
    hanging = threading.Event()

    def hang(request):
        provider.default = provider.issue
        hanging.set()
        provider.released.wait(WITHIN)
        provider.issue(request)

    provider.default = hang
    with ThreadPoolExecutor(1) as threads:
        threads.submit(provider.attempt, site.url)
        assert hanging.wait(WITHIN)
        provider.attempt(site.url)
        assert tokens(site) == [2]
        provider.released.set()


def test_tokens_and_the_secret_are_masked(provider, site):
    echo = rb"issued/1 issued\/1 issued%2F1 " + SECRET.encode()
    site.answers = {"/": reply(200, echo), "/error": reply(500, echo)}
    assert provider.attempt(site.url).result["body"] == "*** *** *** ***"
    assert str(provider.failure(f"{site.url}/error")).endswith("\n*** *** *** ***")


@pytest.mark.parametrize(
    ("status", "body", "problem"),
    [
        (
            401,
            {"error": "invalid_client", "error_description": SECRET},
            f"invalid_client: ***; {HINT}",
        ),
        (400, {"error": "invalid_scope"}, "invalid_scope"),
        (200, {"token": "issued/1"}, "no valid access_token"),
        (200, {"access_token": "two\r\nlines"}, "no valid access_token"),
        (200, {"access_token": "issued/1", "token_type": "DPoP"}, "the token_type is not Bearer"),
        (307, [], "a redirect to {site}, which is not followed; check token_url"),
        (401, {"detail": f"bad {SECRET}", "token": "issued/1"}, f"bad ***; {HINT}"),
        (403, {"message": "Forbidden"}, f"Forbidden; {HINT}"),
        (200, {"message": "issued/1"}, "no valid access_token"),
        (404, {}, "no valid access_token"),
        (422, {"detail": [{"input": SECRET}]}, HINT),
    ],
)
def test_without_a_token_nothing_is_sent(provider, site, status, body, problem):
    provider.default = reply(status, json.dumps(body).encode(), Location=site.url)
    failed = provider.failure(site.url, keys={"redirects_max": 1})
    assert (failed.kind, failed.retryable, site.requests) == ("oauth2-failed", True, [])
    problem = problem.format(site=site.url)
    assert str(failed) == f"cannot get a token: POST {provider.url} returned {status}: {problem}"


def test_the_token_url_is_checked_by_its_address(provider, site, dns):
    dns["api.example"] = ["127.0.0.1"]
    policy = AddressPolicy(hosts=["api.example"])
    failed = provider.failure(f"http://api.example:{site.port}", policy=policy)
    assert (failed.kind, provider.requests) == ("address-refused", [])


@pytest.mark.parametrize(("away", "back"), [(307, 307), (307, 202), (202, 307)])
def test_a_token_goes_neither_to_another_origin_nor_where_that_points(provider, site, away, back):
    with contextlib.closing(Site()) as other:
        site.answers = {"/": reply(away, Location=other.url), "/back": ok}
        other.default = reply(back, Location=f"{site.url}/back")
        keys = {"redirects_max": 2, "poll_until": 200, "poll_interval_s": 0.1}
        provider.attempt(site.url, keys=keys)
    assert (tokens(site), tokens(other)) == ([1, 0], [0])


def test_polls_renew_the_token_and_no_checkpoint_holds_one(provider, site):
    provider.fields = {"expires_in": 0}
    site.answers = {"/": reply(202, Location="/status?access_token=issued%2F1")}
    keys = {"poll_until": 200, "poll_interval_s": 0.1}
    (checkpoint,) = provider.attempt(site.url, keys=keys).checkpoints
    assert (tokens(site), b"issued" in checkpoint) == ([1, 2], False)
    provider.attempt(site.url, keys=keys, checkpoint=checkpoint)
    assert [path for _, path, *_ in site.requests[2:]] == ["/status?access_token=issued%2F3"]


def test_a_token_of_another_name_is_sent_as_a_bearer_token(provider, site):
    provider.fields = {"token_type": "BearerToken"}
    provider.attempt(site.url)
    assert tokens(site) == [1]


def test_a_token_request_can_have_further_fields_and_a_secret_in_its_url(provider, site):
    form = {"form.account_id": "a&b", "form.grant_type": "account_credentials"}
    provider.attempt(site.url, token_url=provider.url + "/{{secret.key}}", resource="api", **form)
    ((_, path, _, body),) = provider.requests
    assert path == "/client%2Fsecret%2Bvalue"
    assert dict(parse_qsl(body.decode())) == {
        "grant_type": "account_credentials",
        "resource": "api",
        "account_id": "a&b",
    }


@pytest.mark.parametrize(
    "more",
    [
        {"form.client_secret": "a"},
        {"form.": "a"},
        {"form.a": "{{secret.key}}"},
        {"form.scope": "a", "scope": "b"},
        {f"form.a{n}": "a" for n in range(17)},
    ],
)
def test_invalid_form_fields(more):
    oauth2 = {"token_url": "https://example.com", "client_id": "a", "secret_name": "b"}
    with pytest.raises(HttpPayloadError, match="form"):
        HttpPayload(url="https://example.com", oauth2=oauth2 | more)


@pytest.mark.parametrize("auth", ["post", "basic-raw"])
def test_the_advised_way_to_send_the_credentials_works(provider, site, auth):
    def issue_or_refuse(request):
        *_, headers, body = provider.requests[-1]
        basic = base64.b64decode(headers.get("Authorization", "").removeprefix("Basic "))
        given = {
            "basic-raw": basic.decode().removeprefix("jobs:"),
            "post": dict(parse_qsl(body.decode())).get("client_secret"),
        }
        refuse = reply(401, b'{"error": "invalid_client"}')
        (provider.issue if given[auth] == SECRET else refuse)(request)

    provider.default = issue_or_refuse
    assert f"auth={auth}" in str(provider.failure(site.url))
    provider.attempt(site.url, auth=auth)
    assert tokens(site) == [2]
