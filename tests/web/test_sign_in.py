"""The dashboard's code flow and the commands of single sign-on, against a mock issuer."""

import json
from urllib.parse import parse_qsl, urlencode, urlsplit

from tests.support.issuer import JOB, bind, issuer, site
from tocsin.access import Binding
from tocsin_node.service.access import issuers

__all__ = ["issuer", "site"]


def header(response, name):
    return [value.decode() for key, value in response.headers if key.decode().lower() == name]


def cookies(response):
    return "; ".join(e.partition(";")[0] for e in header(response, "set-cookie") if '=""' not in e)


async def begin(site, next_path="/jobs"):
    query = urlencode({"issuer": "corp", "next": next_path})
    return await site.http(f"/login/start?{query}", token="")


async def finish(site, callback, cookie):
    url = urlsplit(callback)
    return await site.http(f"{url.path}?{url.query}", token="", headers={"Cookie": cookie})


async def test_the_code_flow_and_its_refusals(site, issuer):
    page = (await site.http("/login", token="")).content
    assert b"Sign in with corp" in page
    assert b"Sign in with ci" not in page
    begun, other = await begin(site), await begin(site)
    (url,) = header(begun, "location")
    assert dict(parse_qsl(urlsplit(url).query))["code_challenge_method"] == "S256"
    callback = issuer.authorize(url)
    done = await finish(site, callback, cookies(begun))
    assert (done.status, header(done, "location")) == (303, ["/jobs"])
    jobs = await site.http("/jobs", token="", headers={"Cookie": cookies(done)})
    assert b"ann@example.com" in jobs.content
    assert issuer.issued[-1].split(".")[2] not in repr(done.headers)

    for again, cookie, why in (
        (callback, cookies(done), "already used"),
        (callback, cookies(begun), "invalid_grant"),
        (issuer.authorize(url), cookies(other), "another sign-in"),
        (issuer.authorize(url, nonce="other"), cookies(begun), "its nonce"),
        (issuer.authorize(url) + "&iss=other", cookies(begun), "another issuer"),
        (issuer.authorize(url) + "&error=<i>denied", cookies(begun), "&lt;i&gt;denied"),
        (issuer.authorize(url, groups=["x"]), cookies(begun), "&lt;b&gt;help&lt;/b&gt; desk"),
    ):
        refused = await finish(site, again, cookie)
        assert (refused.status, cookies(refused)) == (403, ""), why
        assert why in refused.content.decode()

    for elsewhere in ("https://a.example/", "//a.example", "/\\a.example", "/\t/a.example"):
        refused = await begin(site, elsewhere)
        assert (refused.status, header(refused, "location")) == (400, [])
        assert b"only to a page of this dashboard" in refused.content


async def test_the_login_page_reports_a_provider_that_is_down(site, issuer):
    issuer.status = 502
    refused = await begin(site)
    assert refused.status == 503
    assert b"returned HTTP status 502" in refused.content
    assert (await site.http("/jobs")).status == 200


async def test_a_workload_signs_in_without_a_stored_secret(site, issuer, tmp_path, monkeypatch):
    monkeypatch.setattr(issuers, "REFETCH_S", 0)
    claims = {"repository": "acme/{namespace}"}
    await bind(site.teams, Binding("deploy", "ci", ["editor:{namespace}"], claims=claims))
    (tmp_path / "id-token").write_text(issuer.token(aud="deploys", **JOB) + "\n")
    code, output, errors = await site.shell(
        """tocsin credentials connection --credentials admin.cred > connection.json
        tocsin login connection.json --id-token-file id-token
        tocsin whoami
        tocsin logout
        mkdir elsewhere; cd elsewhere
        tocsin whoami || echo "exit $?"
        tocsin login --github-actions
        export TOCSIN_CREDENTIALS=../admin.cred
        tocsin session list -o json > sessions.json
        tocsin session end job
        tocsin access export | tocsin access apply -f - --prune""",
        XDG_CONFIG_HOME=str(tmp_path / "home"),
        ACTIONS_ID_TOKEN_REQUEST_URL=f"{issuer.url}/job-token?version=2",
        ACTIONS_ID_TOKEN_REQUEST_TOKEN="runner",  # noqa: S106
    )
    assert code == 0, errors
    text = " ".join(output.decode().replace(":  ", " ").replace(": ", " ").split())
    assert text.count("signed in to test as job, with editor:red") == 2
    for part in ("Binding deploy editor:red", "exit 6", "sessions ended 1", "no changes"):
        assert part in text
    (session,) = json.loads((tmp_path / "elsewhere/sessions.json").read_text())
    assert session["bindings"] == [{"binding": "deploy", "roles": ["editor:red"]}]
    assert b"run tocsin login" in errors
    assert "token" not in json.loads((tmp_path / "connection.json").read_text())
    assert (tmp_path / "home/tocsin/login.cred").stat().st_mode & 0o077 == 0

    for issuer.status, level in ((200, "ok"), (503, "failed")):
        _, output, _ = await site.shell("tocsin doctor -o json --credentials admin.cred")
        found = [each for each in json.loads(output)["findings"] if each["check"] == "issuers"]
        assert [(each["subject"], each["level"]) for each in found] == [
            ("corp on n1", level),
            ("ci on n1", level),
        ]
