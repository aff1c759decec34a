"""Logging in, and the checks that keep other websites out."""

import asyncio
import json
from contextlib import closing

import pytest

from tests.support.web_cluster import web_cluster
from tocsin._transport.addresses import split_address
from tocsin._transport.credentials import token_hash
from tocsin.access import AccessPolicy, Principal, Token

WHO = "/v1/AccessService/WhoAmI"


@pytest.fixture
async def web(tmp_path):
    async with web_cluster(tmp_path, secured=True) as found:
        yield found


def own_page(web):
    return {"Origin": web.config.node("n1").web_url, "X-Tocsin-Request": "1"}


async def log_in(web, **body):
    response = await web.http("/login", body, token="", headers=own_page(web))
    assert response.status == 200
    return {"Cookie": dict(response.headers)[b"set-cookie"].decode().partition(";")[0]}


async def status(web, path, body=None, headers=()):
    return (await web.http(path, body, token="", headers=headers)).status


async def test_a_session_ends_at_logout_and_with_its_parent(web):
    user = await web.teams.user("viewer:red")
    first, second = [await log_in(web, token=user.secret) for _ in range(2)]
    assert user.secret not in first["Cookie"]
    assert await status(web, "/logout", {}, first | own_page(web)) == 200
    assert [await status(web, "/jobs", None, each) for each in (first, second)] == [303, 200]
    await web.client.revoke_token(user.token_id)
    assert await status(web, "/jobs", None, second) == 303


async def test_a_cookie_posts_only_from_our_own_pages(web):
    cookie = await log_in(web, token=web.token)
    assert await status(web, WHO, {}, cookie | own_page(web)) == 200
    for name, value in own_page(web).items():
        assert await status(web, WHO, {}, cookie | {name: value}) == 403
    assert await status(web, "/login", {"token": web.token}) == 403
    for token in ("wrong", "", None, "a\nb", "é"):
        assert await status(web, "/login", {"token": token}, own_page(web)) == 401


async def test_beyond_loopback_the_cookie_is_secure_and_bound_to_the_host(web):
    proxied = {"Host": "node.tocsin.invalid", "Origin": "https://node.tocsin.invalid"}
    response = await web.http("/login", {"token": web.token}, headers=own_page(web) | proxied)
    name, *attributes = dict(response.headers)[b"set-cookie"].decode().split("; ")
    assert name.startswith("__Host-")
    assert set(attributes) == {"HttpOnly", "Max-Age=43200", "Path=/", "SameSite=lax", "Secure"}


async def test_a_login_link_works_once(web):
    assert (await web.http("/login/link", {}, token="x" * 9)).status == 401
    code = json.loads((await web.http("/login/link", {})).content)["url"].partition("#")[2]
    assert await status(web, "/access", None, await log_in(web, code=code)) == 200
    assert await status(web, "/login", {"code": code}, own_page(web)) == 403


async def test_other_websites_are_refused_even_without_auth(tmp_path):
    async with web_cluster(tmp_path) as web:
        assert await status(web, WHO, {}) == 200
        for origin in ("https://other.example", "null", "http://127.0.0.1:1"):
            assert await status(web, WHO, {}, {"Origin": origin}) == 403
        for host in ("other.example", "localhost.other.example", "127.0.0.1@other.example"):
            assert await status(web, "/", None, {"Host": host}) == 421
        assert await status(web, WHO, {}, {"Content-Type": "text/plain"}) == 415
        policy = dict((await web.http("/")).headers)[b"content-security-policy"]
        assert policy.startswith(b"default-src 'self'; frame-ancestors 'none'")


async def test_a_health_check_needs_no_known_host(web):
    async def answer(request):
        reader, writer = await asyncio.open_connection(*split_address(node.web_address))
        with closing(writer):
            writer.write(f"{request}\r\n\r\n".encode())
            return int((await reader.readline()).split()[1])

    node = web.config.node("n1")
    # HAProxy sends no Host, and OPTIONS by default. AWS and the kubelet send an IP address.
    for headers in ("", "\r\nHost: 10.0.0.7:7104"):
        for method in ("GET", "HEAD", "OPTIONS"):
            assert await answer(f"{method} /healthz HTTP/1.0{headers}") == 200
        for path in ("/", "/healthz/", "/healthz/../jobs"):
            assert await answer(f"GET {path} HTTP/1.0{headers}") == 421


@pytest.mark.parametrize("foreign", ["eyJhbGciOiJub25lIn0.e30.", "ya29.opaque", "x" * 900])
async def test_the_bearer_token_of_a_proxy_does_not_hide_the_session(web, foreign):
    user = await web.teams.user("viewer:red", name="ann")
    cookie = await log_in(web, token=user.secret)
    for _ in range(2):
        assert (await web.http("/jobs", token=foreign, headers=cookie)).status == 200
    assert await principal(web, foreign, cookie | own_page(web)) == "ann"
    assert (await web.http(WHO, {}, token=foreign, headers=cookie)).status == 403
    assert (await web.http(WHO, {}, token=foreign)).status == 401


async def test_a_token_of_the_cluster_outranks_the_session(web):
    cookie = await log_in(web, token=web.token) | own_page(web)
    generated, own = await web.teams.user("viewer:red", name="ann"), "0123456789abcdef" * 4
    token = Token(token_hash(own).hex(), "bob")
    await web.client.apply_access(AccessPolicy([Principal("bob", ["monitor"])], tokens=[token]))
    assert await principal(web, generated.secret, cookie) == "ann"
    assert await principal(web, own, cookie) == "bob"
    await web.client.revoke_token(generated.token_id)
    assert (await web.http(WHO, {}, token=generated.secret, headers=cookie)).status == 401


async def principal(web, token, headers):
    response = await web.http(WHO, {}, token=token, headers=headers)
    assert response.status == 200
    return json.loads(response.content)["principal"]["name"]


async def test_login_works_behind_a_tls_proxy_on_localhost(web):
    proxied = {"Host": "localhost:8443", "Origin": "https://localhost:8443"}
    headers = own_page(web) | proxied | {"X-Forwarded-Proto": "https"}
    response = await web.http("/login", {"token": web.token}, token="", headers=headers)
    assert response.status == 200
    assert b"Secure" in dict(response.headers)[b"set-cookie"]


async def test_a_redirect_keeps_the_address_that_the_browser_used(web):
    response = await web.http("/jobs/?q=a", headers={"Host": "node.tocsin.invalid"})
    assert (response.status, dict(response.headers)[b"location"]) == (307, b"/jobs?q=a")
