"""Logging in, and the checks that keep other websites out."""

import json

import pytest

from tests.support.web_cluster import web_cluster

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
