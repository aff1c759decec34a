"""Single sign-on against a mock issuer: the exchange, bindings, sessions and keys."""

import asyncio
import base64
import logging
import time
from dataclasses import replace

import pytest
from joserfc import jwk

from tests.support.access import end_of
from tests.support.api import refusal, until
from tests.support.issuer import JOB, TEAMS, bind, issuer, new_key, sign_in, site
from tests.support.web_cluster import web_cluster
from tocsin._transport.oidc import nonce_of
from tocsin.access import AccessPolicy, Binding, NamespacePolicy
from tocsin.errors import InvalidArgument
from tocsin_node.service import call_queue
from tocsin_node.service.access import guard, issuers

__all__ = ["issuer", "site"]

PROOF = "a random text"


async def roles_of(user):
    return list((await user.call("WhoAmI")).principal.roles)


async def test_invalid_id_tokens_are_refused_and_none_is_recorded(site, issuer, caplog):
    caplog.set_level(logging.DEBUG)
    teams, now, stranger = site.teams, int(time.time()), new_key()
    unsigned = base64.urlsafe_b64encode(b'{"alg":"none"}').decode().rstrip("=")
    own_key = {"jwk": stranger.as_dict(private=False), "jku": f"{issuer.url}/other"}
    header, _, signature = issuer.token().split(".")
    cases = [
        ("issuer", issuer.token(iss=issuer.url + "/")),
        ("issuer", issuer.token(iss=[issuer.url])),
        ("audience", issuer.token(aud="tocsin2")),
        ("audience", issuer.token(aud=None)),
        ("audience", issuer.token(aud=["tocsin", "other"], azp="other")),
        ("signature", issuer.token(stranger)),
        ("signature", issuer.token(stranger, {"kid": issuer.key.kid})),
        ("signature", issuer.token(stranger, own_key)),
        ("signature", f"{header}.{issuer.token(sub='eve').split('.')[1]}.{signature}"),
        ("algorithm", issuer.token(jwk.OctKey.generate_key(auto_kid=True), {"alg": "HS256"})),
        ("algorithm", f"{unsigned}.{issuer.token().split('.')[1]}."),
        ("time", issuer.token(exp=now - 120)),
        ("time", issuer.token(nbf=now + 3600)),
        ("time", issuer.token(iat=now + 3600)),
        ("time", issuer.token(exp=None)),
        ("time", issuer.token(exp=float("nan"))),
        ("nonce", issuer.token(nonce=nonce_of("another"))),
        ("subject", issuer.token(sub="")),
        ("format", "not.a.token"),
        ("format", issuer.token(events={})),
        ("require", issuer.token(aud="deploys", repository_owner="other")),
        ("require", issuer.token(aud="deploys")),
        ("groups", issuer.token(groups=None, _claim_names={"groups": "src1"})),
        ("groups", issuer.token(groups=None, hasgroups=True)),
        ("roles", issuer.token(groups=[f"team-t{n}" for n in range(201)])),
    ]
    said = ""
    for check, token in cases:
        error = await refusal(sign_in(teams, token))
        assert (error.reason, error.detail["check"]) == ("SIGN_IN_REFUSED", check), error
        said += error.message
    assert "groups did not fit" in said
    assert "/other" not in issuer.requests
    for claim in (None, PROOF, nonce_of("another")):
        error = await refusal(sign_in(teams, issuer.token(nonce=claim), nonce_secret=PROOF))
        assert error.detail["check"] == "nonce"
    assert not teams.server.group.replica.state.access.sign_ins.sessions

    ann = await sign_in(teams, issuer.token(nonce=nonce_of(PROOF)), nonce_secret=PROOF)
    assert await roles_of(ann) == ["editor:red"]
    stored = b"".join(each.read_bytes() for each in site.folder.rglob("*") if each.is_file())
    assert ann.session.principal.encode() in stored
    for part in {part for token in issuer.issued for part in token.split(".")[1:]}:
        assert part not in caplog.text + said
        assert part.encode() not in stored


async def test_a_pattern_gives_only_roles_of_one_valid_namespace(site, issuer):
    teams = site.teams
    odd = ["team-*", "team-", "team-a/b", "team-a,admin", "team-A B", "xteam-c", "team-{namespace}"]
    ann = await sign_in(teams, issuer.token(groups=["team-red", "team-blue", *odd]))
    assert await roles_of(ann) == ["editor:blue", "editor:red"]
    error = await refusal(sign_in(teams, issuer.token(groups=odd)))
    assert (error.reason, error.detail["contact"]) == ("NO_ROLE", "<b>help</b> desk")
    for wrong in (
        *(
            replace(TEAMS, roles=[role])
            for role in ("admin", "monitor", "worker:{namespace}", "editor:*", "editor:red")
        ),
        replace(TEAMS, group="everybody"),
        replace(TEAMS, claims={"unit": "{namespace}"}),
        replace(TEAMS, issuer="typo"),
        Binding("red:x", "corp", ["editor:red"], "red"),
        Binding("all", "corp", ["admin"]),
    ):
        with pytest.raises(InvalidArgument):
            await bind(teams, wrong)


async def test_bindings_match_all_conditions_of_their_own_issuer(site, issuer):
    teams = site.teams
    await bind(
        teams,
        Binding("mail", "corp", ["monitor"], claims={"email": "ann@example.com"}),
        Binding("nested", "corp", ["backup"], "ops", {"realm.roles": "keeper", "level": "3"}),
        Binding("other", "ci", ["admin"], "team-red"),
    )
    nested = {"realm": {"roles": ["a", "keeper"]}, "level": 3, "email_verified": False}
    for claims, roles in (
        ({}, ["editor:red", "monitor"]),
        (nested, ["editor:red"]),
        (nested | {"groups": "ops"}, ["backup"]),
    ):
        assert await roles_of(await sign_in(teams, issuer.token(**claims))) == roles


async def test_an_unverified_address_does_not_satisfy_require(tmp_path, issuer):
    more = issuer.settings().replace("private: true", "require: {email: ann@example.com}")
    async with web_cluster(tmp_path, secured=True, web=False, more=more) as found:
        await bind(found.teams, TEAMS)
        await sign_in(found.teams, issuer.token(email_verified=True))
        error = await refusal(sign_in(found.teams, issuer.token(email_verified=False)))
        assert error.detail["check"] == "require"


async def test_the_principal_is_a_hash_and_the_log_shows_a_name(site, issuer):
    teams = site.teams
    ann = await sign_in(teams, issuer.token())
    renamed = await sign_in(teams, issuer.token(email="new\n@example.com"))
    namesake = await sign_in(teams, issuer.token(sub="ann-2"))
    assert ann.session.principal == renamed.session.principal != namesake.session.principal
    assert ann.session.principal.startswith("oidc:")
    assert renamed.session.display_name == "new?@example.com"
    await ann.create("red/report")
    events = [each async for each in teams.admin.access_log()]
    assert [(e.action, e.display_name) for e in events if e.token_id == ann.token_id] == [
        ("SignIn", "ann@example.com"),
        ("CreateJob", "ann@example.com"),
    ]
    stored = await teams.admin.get_access()
    assert (stored.principals, stored.tokens, stored.bindings) == ((), (), (TEAMS,))


async def test_two_workflows_with_one_subject_do_not_share_roles(site, issuer):
    teams, claims = site.teams, {"repository": "acme/{namespace}"}
    await bind(
        teams,
        Binding("read", "ci", ["viewer:{namespace}"], claims=claims),
        Binding("deploy", "ci", ["editor:{namespace}"], claims=claims | {"ref": "main"}),
    )
    main = await sign_in(teams, issuer.token(aud="deploys", ref="main", **JOB))
    branch = await sign_in(teams, issuer.token(aud="deploys", ref="branch", **JOB))
    assert main.session.principal == branch.session.principal
    assert main.session.expire_time.seconds - main.session.create_time.seconds == 3600
    await main.create("red/report")
    assert (await refusal(branch.create("red/other"))).reason == "PERMISSION_DENIED"


@pytest.mark.parametrize("end", ["removed", "changed", "pruned", "name", "id", "issuer", "closed"])
async def test_a_session_ends_at_once_and_its_jobs_stay(site, issuer, end):
    teams = site.teams
    await bind(teams, other := Binding("other", "ci", ["viewer:red"], "team-red"))
    ann = await sign_in(teams, issuer.token())
    job = await sign_in(teams, issuer.token(aud="deploys", **JOB))
    await ann.create("red/report")
    assert await bind(teams, TEAMS) == []
    assert (await ann.error("OpenSession", sha256="a" * 64)).reason == "PERMISSION_DENIED"
    watch = ann.open("WatchRuns", parent="red")
    await watch.read()
    kept = AccessPolicy(namespaces=[NamespacePolicy("red", ["red"])], bindings=[other])
    await {
        "removed": lambda: bind(teams, Binding("teams")),
        "changed": lambda: bind(teams, replace(TEAMS, roles=["viewer:{namespace}"])),
        "pruned": lambda: teams.admin.apply_access(kept, prune=True),
        "name": lambda: teams.admin.end_sessions("ann@example.com"),
        "id": lambda: teams.admin.end_sessions(ann.token_id),
        "issuer": lambda: teams.admin.end_sessions(issuer="corp"),
        "closed": lambda: ann.call("CloseSession"),
    }[end]()
    assert await end_of(watch) == "ACCESS_CHANGED"
    await bind(teams, TEAMS)
    assert (await ann.error("WhoAmI")).reason == "UNAUTHENTICATED"
    assert [each.id async for each in teams.admin.list_sessions()] == [job.token_id]
    await teams.root.trigger("red/report")
    await (await teams.root.work("red")).lease()


async def test_a_prune_by_a_client_that_knows_no_bindings_keeps_them(site, issuer):
    ann = await sign_in(site.teams, issuer.token())
    await site.teams.root.call("ApplyAccess", namespaces=[{"name": "red"}], prune=True)
    assert (await ann.call("WhoAmI")).session.id == ann.token_id


async def test_an_owner_from_a_binding_manages_tokens_but_no_bindings(site, issuer):
    teams = site.teams
    await bind(teams, Binding("leads", "corp", ["owner:{namespace}"], "{namespace}-leads"))
    lead = await sign_in(teams, issuer.token(groups=["red-leads"]))
    principal = {"name": "red:ci", "roles": ["editor:red"]}
    await lead.call("ApplyAccess", principals=[principal], merge=True)
    listed = await lead.call("ListAccess")
    assert ([each.name for each in listed.principals], list(listed.bindings)) == (["red:ci"], [])
    binding = {"name": "mine", "issuer": "corp", "group": "red-leads", "roles": ["admin"]}
    error = await lead.error("ApplyAccess", principals=[principal], bindings=[binding], merge=True)
    assert error.reason == "PERMISSION_DENIED"


async def test_keys_rotate_and_are_fetched_at_a_bounded_rate(site, issuer, monkeypatch):
    teams, old = site.teams, issuer.key
    monkeypatch.setattr(issuers, "REFETCH_S", 3600)
    await sign_in(teams, issuer.token())
    issuer.key = new_key()
    for _ in range(10):
        await refusal(sign_in(teams, issuer.token(new_key())))
    assert issuer.requests.count("/keys") == 1

    monkeypatch.setattr(issuers, "REFETCH_S", 0)
    await sign_in(teams, issuer.token())
    assert (await refusal(sign_in(teams, issuer.token(old)))).detail["check"] == "signature"

    # A key that is withdrawn stops working even if no token has named its successor.
    withdrawn, issuer.key = issuer.key, new_key()
    monkeypatch.setattr(issuers, "FRESH_S", 0)
    assert (await refusal(sign_in(teams, issuer.token(withdrawn)))).detail["check"] == "signature"

    issuer.status = 503
    await sign_in(teams, issuer.token())
    monkeypatch.setattr(issuers, "USABLE_S", 0)
    assert (await refusal(sign_in(teams, issuer.token()))).reason == "ISSUER_UNAVAILABLE"


async def test_keys_come_only_from_the_configured_issuer(site, issuer, monkeypatch):
    monkeypatch.setattr(issuers, "REFETCH_S", 0)
    for issuer.discovery, why in (  # noqa: B020
        ({"issuer": issuer.url + "/other"}, "must match exactly"),
        ({"jwks_uri": f"file://{site.folder}/keys"}, "no usable jwks_uri"),
        ({"jwks_uri": issuer.url + "/nothing"}, "no usable signing key"),
    ):
        error = await refusal(sign_in(site.teams, issuer.token()))
        assert error.reason == "ISSUER_UNAVAILABLE"
        assert why in error.message


async def test_a_provider_that_hangs_delays_no_other_call_and_no_run(site, issuer, monkeypatch):
    teams, count = site.teams, call_queue.RUNNING_EACH_MAX + 5
    for module, name in (
        (guard, "PUBLIC_PER_ADDRESS_MAX"),
        (issuers, "WAIT_S"),
        (issuers.oidc, "TIMEOUT_S"),
    ):
        monkeypatch.setattr(module, name, 1000)
    issuer.responding.clear()
    anybody, token = teams.holder(""), issuer.token()
    waiting = [
        asyncio.ensure_future(anybody.call("SignIn", id_token=token, sha256=f"{n:016x}" * 4))
        for n in range(count)
    ]
    waiting += [
        asyncio.ensure_future(
            site.http(
                "/v1/AccessService/SignIn", {"idToken": token, "sha256": f"a{n:015x}" * 4}, token=""
            )
        )
        for n in range(20)
    ]
    await until(lambda: issuer.requests)
    user = await teams.user("editor:red", "worker:red")
    await user.create("red/report")
    await user.trigger("red/report")
    await (await user.work("red")).lease()
    assert (await site.http("/jobs")).status == 200
    assert not any(each.done() for each in waiting)
    assert len(issuer.requests) == 1
    issuer.responding.set()
    assert [each.status for each in (await asyncio.gather(*waiting))[count:]] == [200] * 20


async def test_a_sign_in_gives_up_on_a_provider_that_hangs(site, issuer, monkeypatch):
    monkeypatch.setattr(issuers, "WAIT_S", 0.05)
    issuer.responding.clear()
    error = await refusal(sign_in(site.teams, issuer.token()))
    assert error.reason == "ISSUER_UNAVAILABLE"
    assert "does not respond" in error.message


async def test_size_and_rate_are_bounded_before_decoding(site, monkeypatch):
    teams = site.teams
    raw = teams.holder("").channel.unary_unary("/tocsin.v1.AccessService/SignIn")
    assert "at most 65536" in (await refusal(raw(b"\xff" * 65537))).message
    assert "cannot be read" in (await refusal(raw(b"\xff"))).message
    teams.server.guard.stop()  # The counts are no longer reset.
    for limit in ("PUBLIC_PER_ADDRESS_MAX", "PUBLIC_PER_TICK_MAX"):
        with monkeypatch.context() as patch:
            patch.setattr(guard, limit, 3)
            reasons = [(await refusal(raw(b"\xff"))).reason for _ in range(4)]
            assert reasons[-1] == "OVERLOADED"
            await teams.root.call("WhoAmI")
