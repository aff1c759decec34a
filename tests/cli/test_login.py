"""What the commands say and do when single sign-on goes wrong, or a team leaves."""

import asyncio
import json
import time
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tests.support.api import refusal
from tests.support.issuer import bind, issuer, sign_in, site
from tocsin._transport import oidc
from tocsin._transport.credentials import login_path
from tocsin.access import Binding
from tocsin.cli import cli

__all__ = ["issuer", "site"]


async def run(*arguments, stdin=None):
    return await asyncio.to_thread(CliRunner().invoke, cli, list(map(str, arguments)), stdin)


async def as_admin(site, *arguments):
    result = await run(*arguments, "--credentials", site.cluster.admin_file)
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.fixture
async def login(site, issuer, tmp_path, monkeypatch):
    (home := tmp_path / "home").mkdir()
    monkeypatch.chdir(home)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(home))
    for name in ("TOCSIN_CREDENTIALS", "TOCSIN_ENDPOINTS"):
        monkeypatch.delenv(name, raising=False)
    (home / "connection.json").write_text(await as_admin(site, "credentials", "connection"))
    return lambda *options, **claims: run(
        "login", "connection.json", "--id-token-file", "-", *options, stdin=issuer.token(**claims)
    )


async def test_offboarding_ends_the_sessions_that_a_pattern_gave(site, issuer):
    teams = site.teams
    await bind(teams, Binding("leads", "corp", ["owner:{namespace}"], "{namespace}-leads"))
    lead = await sign_in(teams, issuer.token(groups=["red-leads"]))
    other = await sign_in(teams, issuer.token(groups=["team-blue"]))
    await as_admin(site, "access", "offboard", "red", "--yes")
    assert [each.id async for each in teams.admin.list_sessions()] == [other.token_id]
    assert (await lead.error("ListAccess")).reason == "UNAUTHENTICATED"


@pytest.mark.parametrize("command", ["job list", "cluster status", "cluster backup file"])
async def test_an_ended_session_is_told_to_sign_in_again(site, login, command):
    assert (await login()).exit_code == 0
    await site.teams.admin.end_sessions("ann@example.com")
    said = (await run(*command.split())).stderr
    assert "run tocsin login" in said
    assert "is the cluster up" not in said


async def test_a_sign_in_replaces_a_damaged_login_file_but_no_other_file(login, tmp_path):
    login_path().parent.mkdir()
    login_path().write_text("{")
    assert "run tocsin login CONNECTION_FILE" in (await run("whoami")).stderr
    assert (await login()).exit_code == 0
    assert "ann@example.com" in (await run("whoami")).stdout
    (notes := tmp_path / "notes").write_text("{")
    assert (await login("--file", notes)).exit_code == 2
    assert notes.read_text() == "{"


async def test_a_provider_that_is_down_is_not_taken_for_the_cluster(login, issuer):
    issuer.status = 502
    for result in (await login(), await run("login", "connection.json", "--device")):
        assert result.exit_code == 5
        assert "HTTP status 502" in result.stderr
        assert "is the cluster up" not in result.stderr


async def test_a_refusal_names_the_mistake_in_the_settings(site, issuer):
    for claims, text in (
        ({"groups": None, "roles": ["team-red"]}, "the ID token has no claim groups"),
        ({"iss": issuer.url + "/"}, f"which has {issuer.url}; they must match exactly"),
    ):
        assert text in (await refusal(sign_in(site.teams, issuer.token(**claims)))).message


async def test_several_audiences_are_refused_for_the_missing_authorized_party(site, issuer):
    refused = await refusal(sign_in(site.teams, issuer.token(aud=["api", "tocsin"])))
    assert "it has several audiences, so its azp claim must be tocsin" in refused.message
    assert await sign_in(site.teams, issuer.token(aud=["api", "tocsin"], azp="tocsin"))


def test_keys_are_fetched_from_a_server_that_offers_only_their_own_media_type(issuer):
    issuer.keys_type = "application/jwk-set+json"
    (key,) = oidc.Provider(oidc.App("pods", issuer.url, "tocsin")).keys()["keys"]
    assert key["kid"] == issuer.key.kid


def test_the_device_flow_uses_pkce_and_slows_down_while_the_provider_is_down(issuer, monkeypatch):
    waits, answer = [], issuer.answer

    def sleep(seconds):
        waits.append(seconds)
        is_up = len(waits) > 5
        issuer.status, issuer.answer = (200, answer) if is_up else (504, lambda *_: {})

    monkeypatch.setattr(oidc, "time", SimpleNamespace(sleep=sleep, monotonic=time.monotonic))
    token = oidc.Provider(oidc.App("corp", issuer.url, "tocsin")).device_flow(lambda *_: None)
    assert [token.id_token] == issuer.issued
    assert waits == [5, 10, 20, 40, 60, 60]


async def test_doctor_warns_about_bindings_by_email_address(site):
    async def warnings():
        result = await run("doctor", "-o", "json", "--credentials", site.cluster.admin_file)
        findings = json.loads(result.stdout)["findings"]
        return [(e["subject"], e["level"]) for e in findings if e["check"] == "bindings"]

    assert await warnings() == []
    await bind(site.teams, Binding("ann", "corp", ["admin"], claims={"email": "ann@example.com"}))
    verified = {"email": "bob@example.com", "email_verified": "true"}
    await bind(site.teams, Binding("bob", "corp", ["admin"], claims=verified))
    assert await warnings() == [("ann", "warning")]
