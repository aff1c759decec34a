"""Providers that keep claims for UserInfo or have a private authority, and GitHub's claims."""

import json
import re
import ssl
import time
from types import SimpleNamespace

import pytest
import yaml

from tests.cli.test_login import as_admin, run
from tests.docs.pages import ROOT
from tests.support.access import secured
from tests.support.api import config, refusal
from tests.support.issuer import JOB, TEAMS, bind, issuer, running_issuer, sign_in
from tocsin._transport import oidc
from tocsin.access import Binding
from tocsin_node.security import certs

__all__ = ["issuer"]


@pytest.fixture
async def teams(tmp_path, issuer):
    async with secured(config(tmp_path, secured=True, more=issuer.settings())) as found:
        await bind(found, TEAMS)
        yield found


async def roles(teams, token, access="opaque"):
    session = (await sign_in(teams, token, access_token=access)).session
    return [role for each in session.bindings for role in each.roles]


async def test_user_info_supplies_only_what_the_id_token_lacks(teams, issuer):
    verified = {"email": "ann@example.com", "email_verified": "true"}
    await bind(teams, Binding("ann", "corp", ["admin"], claims=verified))
    issuer.user_info = {
        "sub": "ann-1",
        "groups": ["team-blue"],
        **verified,
        "email": "b@example.com",
    }
    assert await roles(teams, issuer.token()) == ["editor:red"]
    assert "/me" not in issuer.requests
    assert await roles(teams, issuer.token(groups=None)) == ["editor:blue"]
    assert await roles(teams, issuer.token(email=None)) == ["editor:red"]
    issuer.status = 500
    assert await roles(teams, issuer.token(email=None)) == ["editor:red"]
    assert "HTTP status 500" in (await refusal(roles(teams, issuer.token(groups=None)))).message


async def test_user_info_of_another_sign_in_gives_no_role(teams, issuer):
    issuer.user_info = {"sub": "ann-1", "groups": ["team-blue"]}
    own_hash = "ungWv48Bz-pBQUDeXa4iIw"  # the first half of the SHA-256 of "abc"
    assert await roles(teams, issuer.token(groups=None, at_hash=own_hash), "abc") == ["editor:blue"]
    for claims in ({"sub": "bob-2"}, {"at_hash": own_hash}):
        assert (
            await refusal(roles(teams, issuer.token(groups=None, **claims)))
        ).reason == "NO_ROLE"
    for text in ("two\nlines", "x" * (oidc.ACCESS_TOKEN_BYTES_MAX + 1)):
        assert (await refusal(roles(teams, issuer.token(), text))).reason == "FIELD_INVALID"


async def test_the_github_example_admits_only_pushes(teams, issuer):
    text = re.search(r"claims: (\{repository.*)", (ROOT / "docs/operations/sso.md").read_text())[1]
    await bind(teams, Binding("deploys", "ci", ["editor:{namespace}"], claims=yaml.safe_load(text)))
    job = {"aud": "deploys", "ref": "refs/heads/main", **JOB}
    await sign_in(teams, issuer.token(event_name="push", **job))
    for event in ("pull_request_target", "issue_comment", "workflow_run"):
        error = await refusal(sign_in(teams, issuer.token(event_name=event, **job)))
        assert error.reason == "NO_ROLE"


async def test_login_trusts_the_authority_of_the_issuer(tmp_path, monkeypatch):
    own = certs.create(tmp_path / "private", "id", ["a"], hosts={"a": ["127.0.0.1"]})["a"]
    own.ca.write_text(own.ca.read_text() + own.key.read_text())
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(own.cert, own.key)
    monkeypatch.setattr(
        oidc, "time", SimpleNamespace(sleep=lambda _: None, monotonic=time.monotonic)
    )
    file = tmp_path / "connection.json"
    login = "login", file, "--device", "--file", tmp_path / "login.cred"
    with running_issuer(tls) as provider:
        more = provider.settings().replace("private: true", "private: true, ca: private/ca.crt")
        async with secured(config(tmp_path, secured=True, more=more)) as teams:
            await bind(teams, TEAMS)
            file.write_text(text := await as_admin(teams, "credentials", "connection"))
            assert "PRIVATE KEY" not in text
            assert "with editor:red" in (await run(*login)).output
            for ca, said in ("", "SSL_CERT_FILE"), ("é", "in PEM"), ("text", "certificate"):
                document = json.loads(text)
                document["issuers"][0]["ca"] = ca
                file.write_text(json.dumps(document))
                assert said in (await run(*login)).stderr
