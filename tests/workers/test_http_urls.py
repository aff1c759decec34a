"""Secrets in URLs: how a job uses them, and where they must not appear."""

import contextlib
import html
import json
import logging
import re
import urllib.parse
from dataclasses import replace

import pytest

from tests.support.async_waiting import until
from tests.support.http_jobs import LOCAL, RUN, call, failure
from tests.support.http_site import Site, reply
from tocsin import AttemptFailed, Context, Job, Notify, RetryPolicy, Worker
from tocsin.testing import Cluster, run_handler
from tocsin.worker._capture._secrets import Secrets
from tocsin.workers.http import create_http_worker, run_http
from tocsin.workers.http_payload import HttpPayload, HttpPayloadError
from tocsin.workers.notify import create_notify_worker

KEY = "ab/cd+ef==@x y"
ENCODED = urllib.parse.quote(KEY, safe="")
SECRETS = Secrets(values={"key": KEY, "other": "another-value"})
POLLED = {"method": "POST", "poll_until": 200, "poll_interval_s": 0.1}
ONCE = RetryPolicy(max_attempts=1)


def echo(request):
    """Answers as the error pages of frameworks do."""
    path, last = request.path, request.path.replace("=", "/").split("/")[-1]
    reply(500, f'Cannot GET {path} <a href="http://app.example{path}">{last}</a>'.encode())(request)


def hang_up(request):
    request.close_connection = True


async def delivered(cluster, site, payload):
    """The error that a webhook receives when a run with this payload fails."""
    hook = Job.json(webhook={"url": f"{site.url}/hook"})
    await cluster.serve(create_notify_worker(policy=LOCAL))
    await cluster.client.apply_job(
        Job(name="ops", handler="notify", queue="notifications", payload=hook, notify=Notify())
    )
    await cluster.client.apply_job(
        Job(name="a", handler="http", payload=json.dumps(payload).encode(), retry_policy=ONCE)
    )
    site.answers["/hook"] = reply(200)
    await cluster.client.trigger("a")
    await until(lambda: site.requests and site.requests[-1][1] == "/hook")
    return json.loads(site.requests[-1][3])["error"]["message"]


@pytest.mark.parametrize("path", ["/cron.php?key=SECRET", "/cron/SECRET", "/cron?key=SECRET&a b"])
async def test_an_event_and_the_workers_log_show_only_the_host(site, caplog, path):
    site.default = echo
    with caplog.at_level(logging.INFO, "tocsin"):
        async with Cluster.embedded() as cluster:
            await cluster.serve(create_http_worker(policy=LOCAL))
            error = await delivered(cluster, site, {"url": site.url + path})
    assert error.startswith("url: got" if " " in path else f"GET {site.url} returned 500")
    assert error.splitlines()[0] in caplog.text
    assert ("SECRET" in error + caplog.text, "cron" in error + caplog.text) == (False, False)


@pytest.mark.parametrize(
    ("written", "shown"),
    [
        (
            'GET https://a.example/c/SECRET?q="x"&key=HIDDEN returned 404 Not Found\nno /c/SECRET',
            "GET https://a.example returned 404 Not Found\nno ***",
        ),
        ("POST http://[::1]:81/SECRET: no response", "POST http://[::1]:81: no response"),
        (
            "GET http://a.example returned 302 Found, a redirect to https://b.example/?k=1; use",
            "GET http://a.example returned 302 Found, a redirect to https://b.example; use",
        ),
        ("[...] ron/SECRET returned 500", "[...] *** returned 500"),
        (
            "url: got 'https://me:SECRET@a.example/x', expected",
            "url: got 'https://a.example', expected",
        ),
        ("retries exceeded with url: /x?key=SECRET (x)", "retries exceeded with url: /x?*** (x)"),
        ("is /var/lib full? a=1", "is /var/lib full? a=1"),
    ],
)
async def test_an_event_hides_the_urls_in_an_older_workers_error(site, written, shown):
    def handle(context, payload):
        raise AttemptFailed(written, kind="http-404")

    older = Worker()
    older.add_handler("http", handle, raw=True)
    async with Cluster.embedded() as cluster:
        await cluster.serve(older)
        assert await delivered(cluster, site, {"url": site.url}) == shown


@pytest.mark.parametrize("answer", [echo, hang_up, reply(302, Location="/cron.php?key=SECRET")])
def test_the_runs_log_has_the_path_without_the_query(site, run_log, answer):
    site.default = answer
    failed = failure({"url": f"{site.url}/cron.php?key=SECRET"})
    assert run_log[0].startswith(f"GET {site.url}/cron.php")
    assert ("SECRET" in "".join(run_log) + str(failed), "cron" in str(failed)) == (False, False)


def test_a_url_that_is_echoed_where_the_error_is_cut_stays_hidden(site):
    site.default = reply(500, b"." * 1015 + b"/cron/SECRET-0123456789")
    assert str(failure({"url": f"{site.url}/cron/SECRET-0123456789"})).endswith(".***")


def test_a_url_can_use_secrets_which_are_encoded_and_masked(site, run_log):
    payload = {"url": site.url + "/{{secret.key}}?a={{ secret.other }}"}
    result = call(payload, secrets=SECRETS)
    assert site.requests[0][1] == f"/{ENCODED}?a=another-value"
    assert result["url"] == f"{site.url}/***?a=***"
    site.default = echo
    shown = str(failure(payload, secrets=SECRETS)) + "".join(run_log)
    assert ("cd" in shown, "another" in shown) == (False, False)


@pytest.mark.parametrize("encode", [urllib.parse.quote, urllib.parse.quote_plus])
def test_a_secret_is_masked_in_the_return_address_of_a_login_page(site, encode):
    back = urllib.parse.quote(f"/?k={encode(KEY, safe='')}", safe="")
    site.answers["/"], site.default = reply(302, Location=f"/login?next={back}"), reply(200)
    result = call({"url": site.url + "/?k={{secret.key}}", "redirects_max": 1}, secrets=SECRETS)
    assert result["url"] == f"{site.url}/login?next=%2F%3Fk%3D***"


def test_a_secret_is_masked_in_an_html_page(site):
    key = "Zq9&a<b>'c"
    site.default = reply(500, f"<p>bad key {html.escape(key)}</p>".encode())
    failed = failure({"url": site.url + "/?k={{secret.key}}"}, secrets=Secrets(values={"key": key}))
    assert str(failed).endswith("<p>bad key ***</p>")


@pytest.mark.parametrize(
    ("secrets", "kind"), [({}, "secret-missing"), ({"key": "Zq" * 5_000}, "payload-invalid")]
)
def test_nothing_is_sent_with_an_unusable_secret(site, secrets, kind):
    failed = failure({"url": site.url + "/{{secret.key}}"}, secrets=Secrets(values=secrets))
    assert (failed.kind, "Zq" in str(failed), site.requests) == (kind, False, [])


@pytest.mark.parametrize(
    "url",
    [
        "{{secret.key}}",
        "https://{{secret.key}}/",
        "https://example.com{{secret.key}}",
        "https://example.com:{{secret.key}}/",
        "https://{{secret.key}}@example.com/",
        "https://example.com/{{secret.../key}}",
        "https://example.com/" + "".join(f"{{{{secret.k{n}}}}}" for n in range(17)),
    ],
)
def test_a_secret_cannot_choose_the_host_and_needs_a_valid_name(url):
    with pytest.raises(HttpPayloadError):
        HttpPayload(url=url)


def test_placeholders_are_expanded_once(site):
    text, secrets = "{{secret.other}}{{run}}", Secrets(values={"key": "{{job}}", "other": "no"})
    site.answers["/"] = reply(202, json.dumps({"id": text}).encode())
    payload = {
        "url": site.url + "/?k={{secret.key}}",
        "poll_url": "/{{response.id}}?run={{run}}&o={{secret.other}}",
    }
    request = HttpPayload(**payload, **POLLED)

    def handle(context):
        run_http(replace(context, params={"p": text}), request, policy=LOCAL, secrets=secrets)

    run_handler(handle, run=RUN)
    assert [urllib.parse.unquote(path) for _, path, *_ in site.requests] == [
        "/?k={{job}}&p=" + text,
        f"/{text}?run={RUN}&o=no",
    ]


@pytest.fixture
def saved(monkeypatch):
    checkpoints = []
    monkeypatch.setattr(Context, "save_checkpoint", lambda _, data: checkpoints.append(data))
    return checkpoints


@pytest.mark.parametrize(
    ("location", "keys", "resumed"),
    [
        ("", {"poll_url": "/op?k={{secret.key}}"}, "/op?k=new%2Fkey"),
        (f"/op?k={ENCODED}", {}, "/op?k=new%2Fkey"),
        ("/op?k=ab%2fcd%2bef%3d%3d%40x%20y", {}, "/op?k=new%2fkey"),
        ("/op/ab/cd+ef==@x y", {}, "/op/new/key"),
        ("/op?k=another-value&t={{secret.key}}", {}, "/op?k=another-value&t={{secret.key}}"),
    ],
)
def test_a_checkpoint_has_no_secret_and_a_retry_resumes(site, saved, location, keys, resumed):
    site.answers["/"], site.default = reply(202, Location=location), reply(403)
    payload = {"url": site.url + "/?k={{secret.key}}", "secret_headers": {"X": "other"}}
    failure(payload | POLLED | keys, secrets=SECRETS)
    (checkpoint,) = saved
    assert (b"cd" in checkpoint, b"another" in checkpoint) == (False, False)
    site.default, rotated = reply(200), Secrets(values={"key": "new/key", "other": "another-value"})
    call(payload | POLLED | keys, secrets=rotated, checkpoint=checkpoint)
    assert [method for method, *_ in site.requests] == ["POST", "GET", "GET"]
    assert site.requests[-1][1] == resumed


def test_a_checkpoint_gives_a_secret_only_to_an_origin_that_the_job_names(site, saved, run_log):
    with contextlib.closing(Site()) as other:
        site.answers["/"] = reply(202, Location=f"{other.url}/?k={ENCODED}")
        payload = {"url": site.url + "/?k={{secret.key}}", **POLLED}
        call(payload, secrets=SECRETS)
        assert (saved, "trusted_origins" in run_log[0]) == ([], True)
        call(payload | {"trusted_origins": [other.url]}, secrets=SECRETS)
        site.answers["/"] = reply(200)
        call(payload, secrets=SECRETS, checkpoint=saved[0])
    assert (len(site.requests), len(other.requests)) == (3, 2)
    assert (
        run_log[-1] == "cannot resume polling with the job's secrets; sending the request again\n"
    )


@pytest.mark.parametrize(
    ("start", "value", "sent"),
    [
        ("/hooks/", "T0/B0/SECRET-key", "T0/B0/SECRET-key"),
        ("/blob?", "v=1&sig=SECRET%2Bkey%3D", "v=1&sig=SECRET%2Bkey%3D"),
        ("/", "SECRET-key?a=1", "SECRET-key?a=1"),
        ("/", "SECRET é#{{x}}\r\nA: b", "SECRET%20%C3%A9%23%7B%7Bx%7D%7D%0D%0AA:%20b"),
    ],
)
def test_a_raw_secret_keeps_its_punctuation_and_is_masked(site, run_log, start, value, sent):
    secrets, url = Secrets(values={"key": value}), site.url + start + "{{secret.key|raw}}"
    part = next(each for each in re.split("[/=?]", sent) if "SECRET" in each)
    site.default = reply(200, f"{part} {urllib.parse.unquote(part)}".encode())
    site.answers["/start"] = reply(202)
    shown = [call({"url": url}, secrets=secrets)]
    shown.append(call({"url": f"{site.url}/start", "poll_url": url, **POLLED}, secrets=secrets))
    site.default = echo
    shown.append(failure({"url": url}, secrets=secrets))
    assert {path for _, path, *_ in site.requests} == {start + sent, "/start"}
    assert "SECRET" not in str([shown, run_log])


@pytest.mark.parametrize("rest", ["{{secret.a|raw}}", "/{{secret.a|safe}}", "/{{secret.|raw}}"])
def test_a_raw_secret_needs_a_name_and_cannot_choose_the_host(rest):
    with pytest.raises(HttpPayloadError):
        HttpPayload(url=f"https://example.com{rest}")
