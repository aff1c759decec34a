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


async def test_an_empty_array_succeeds_if_the_job_allows_it(run):
    done = await run(reply(200, b"[]"), min_parts=0)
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


MORE_PAGES = [
    ("X-Total", "3"),
    ("Total-Count", "3"),
    ("X-WP-Total", "3"),
    ("X-Pagination-Total-Count", "3"),
    ("X-Total-Pages", "2"),
    ("X-WP-TotalPages", "2"),
    ("X-Pagination-Page-Count", "2"),
    ("X-Next-Page", "2"),
    ("X-Next-Cursor", "s3cr3t-value"),
    ("Next-Range", "id ]b..; max=2"),
    ("x-ms-continuation", '{"token": "b"}'),
    ("X-Has-More", "true"),
    ("X-Pagination", '{"total": 3, "page": 1}'),
    ("X-Pagination", '{"page": 1, "next_page": 2}'),
    ("X-Pagination", '{"CurrentPage": 1, "HasNext": true}'),
    ("Pagination", '{"totalPages": 2}'),
    ("Content-Range", "customers 0-1/3"),
    ("Content-Range", "2-3/*"),
]
ONLY_PAGE = {
    "X-Total": "2",
    "X-Total-Pages": "1",
    "X-Next-Page": "",
    "X-Next-Cursor": "null",
    "X-Has-More": "False",
    "X-Page": "1",
    "X-Per-Page": "100",
    "X-Pagination": '{"TotalCount": 2, "PageSize": 9, "HasNext": false, "next_page": null}',
    "Pagination": "[" * 5_000,
    "Content-Range": "items 0-1/2",
    "X-RateLimit-Total": "5000",
    "X-Total-Time": "12",
    "X-Nextjs-Cache": "HIT",
}


@pytest.mark.parametrize(("header", "value"), MORE_PAGES)
async def test_a_reply_that_has_more_pages_starts_nothing(run, header, value):
    done = await run(reply(200, b'["a", "b"]', **{header: value}))
    assert done.error.kind == "parts-invalid"
    assert f"according to {header}".lower() in done.error.message.lower()
    assert "s3cr3t" not in repr(done)


async def test_the_only_page_is_the_whole_list(run):
    assert list((await run(reply(200, b'["a", "b"]', **ONLY_PAGE))).parts) == ["a", "b"]


def postgrest(total):
    """With `db-max-rows = 2`. It counts only on request, and then answers 206 for a part."""

    def answer(request):
        counts = total and "count=exact" in request.headers.get("Prefer", "")
        status = 206 if counts and total > 2 else 200
        reply(status, b'["a", "b"]', Content_Range=f"0-1/{total if counts else '*'}")(request)

    return answer


async def test_a_server_that_leaves_out_the_total_is_asked_for_it(run):
    assert "only 2 of 5 items" in (await run(postgrest(5))).error.message
    assert list((await run(postgrest(2))).parts) == ["a", "b"]


async def test_a_range_from_the_start_passes_if_its_server_cannot_count(run):
    assert list((await run(postgrest(None))).parts) == ["a", "b"]


async def test_the_jobs_own_preferences_are_kept(run, site):  # noqa: F811
    await run(postgrest(2), headers={"prefer": "timezone=UTC"})
    _, _, headers, _ = site.requests[1]
    assert [text for name, text in headers.items() if name.lower() == "prefer"] == [
        "timezone=UTC, count=exact"
    ]
