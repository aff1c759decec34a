"""`parts_url`, against a server on loopback."""

import pytest

from tests.support.http_site import reply, site  # noqa: F401
from tests.support.listings import run_once
from tocsin.workers.http import AddressPolicy, create_http_worker

pytestmark = pytest.mark.slow


@pytest.fixture
def run(site, tmp_path):  # noqa: F811
    (tmp_path / "default").mkdir()
    (tmp_path / "default/key").write_text("s3cr3t-value")

    async def run(answer, **keys):
        site.answers["/customers"] = answer
        return await run_once(
            create_http_worker(policy=AddressPolicy(allow_private=True), secrets_dir=tmp_path),
            url=site.url + "/bill/{{part}}",
            body="{}",
            parts_url="/customers?try={{attempt}}",
            secret_headers={"X-Key": "key"},
            **keys,
        )

    return run


async def test_the_listing_is_a_get_with_credentials_and_no_idempotency_key(run, site):  # noqa: F811
    site.answers["/token"] = reply(200, b'{"access_token": "issued", "token_type": "Bearer"}')
    done = await run(
        reply(200, b'\xef\xbb\xbf["a", 7, "a"]\r\n', Link='</c>; rel="last"', X_Total_Count="3"),
        params={"region": "eu"},
        oauth2={"token_url": site.url + "/token", "client_id": "c", "secret_name": "key"},
        expect_text="ok",
    )
    assert done.parent.state == "SUCCEEDED"
    _, (method, path, headers, body), *parts = site.requests
    assert (method, path, body) == ("GET", "/customers?try=1&region=eu", b"")
    assert (headers["X-Key"], headers["Authorization"]) == ("s3cr3t-value", "Bearer issued")
    assert "Idempotency-Key" not in headers
    assert sorted(each[:2] for each in parts) == [("POST", "/bill/7"), ("POST", "/bill/a")]


async def test_an_empty_array_succeeds(run):
    done = await run(reply(200, b"[]"))
    assert (done.parent.state, done.parts) == ("SUCCEEDED", {})


def endless(request):
    request.send_response(200)
    request.end_headers()
    while True:
        request.wfile.write(b'"a",' * 10_000)


@pytest.mark.parametrize(
    ("answer", "kind", "message"),
    [
        (reply(503), "http-503", "503"),
        (reply(200), "bad-response", "not complete JSON"),
        (reply(200, b'["a", "s3cr3t-value", "b'), "bad-response", "not complete JSON"),
        (reply(200, b'["a"]', **{"Content-Length": "9"}), "bad-response", "invalid HTTP"),
        (reply(204), "parts-invalid", "204 instead of 200"),
        (reply(206, b'["a"]'), "parts-invalid", "206 instead of 200"),
        (reply(200, b'{"ids": ["a"]}'), "parts-invalid", "not an array"),
        (reply(200, b'[{"id": "a"}]'), "parts-invalid", "only the ID of each row"),
        (reply(200, b'["a", "\\ud800"]'), "parts-invalid", "item 2"),
        (reply(200, b'["s3cr3t-value"]'), "parts-invalid", "item 1 contains a secret"),
        (
            reply(200, b'["a"]', Link='</2>; rel="next"', link="</9>; rel=last"),
            "parts-invalid",
            "one of several pages",
        ),
        (reply(200, b'["a"]', Content_Range="0-0/5"), "parts-invalid", "only 1 of 5"),
        (endless, "parts-invalid", "more than 1 MiB"),
    ],
)
async def test_anything_but_a_whole_list_starts_nothing(run, answer, kind, message):
    done = await run(answer)
    assert done.error.kind == kind
    assert message in done.error.message
    assert len(done.listing.attempts) == (1 if kind == "parts-invalid" else 2)
    assert "/customers" not in done.error.message
    assert "s3cr3t" not in repr(done)
