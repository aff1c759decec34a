"""Options and job file keys of HTTP jobs, subscriptions and their workers."""

import json

import pytest
import yaml
from click.testing import CliRunner

from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster
from tocsin.v1 import job_pb2
from tocsin_node.web.pages.definition import definition_of

URL = "https://example.com/"
OAUTH2 = {"token_url": URL, "client_id": "1234", "secret_name": "key"}
CLIENT = " ".join(f"--oauth2 {key}={value}" for key, value in OAUTH2.items())


@pytest.fixture(scope="module")
def cluster():
    with Cluster.embedded() as cluster:
        yield cluster


def run(cluster, line, code=0, stdin=None):
    settings = Settings(open_client=lambda _: cluster.sync_client())
    result = CliRunner().invoke(cli, line, input=stdin, obj=settings)
    assert result.exit_code == code, result.output
    return result.stderr if code else result.stdout


@pytest.mark.parametrize(
    ("options", "keys", "payload"),
    [
        ("--attempt-timeout 10m", "attempt_timeout: 10m", {}),
        ("--request-timeout 30s", "request_timeout: 30s", {"timeout_s": 30}),
        ("--redirects-max 2", "redirects_max: 2", {"redirects_max": 2}),
        ("--secret-header X=key", "secret_headers: {X: key}", {"secret_headers": {"X": "key"}}),
        (CLIENT, f"oauth2: {json.dumps(OAUTH2)}", {"oauth2": OAUTH2}),
        ("--expect-text true", "expect_text: true", {"expect_text": "true"}),
        ("--expect-json ok=true", "expect_json: ok=true", {"expect_json": "ok=true"}),
        (
            "--poll-until 200 --poll-fail 's=a|b' --poll-interval 1m --poll-url-json 0",
            "poll_until: 200\npoll_fail: s=a|b\npoll_interval: 1m\npoll_url_json: 0",
            {"poll_until": 200, "poll_fail": "s=a|b", "poll_interval_s": 60, "poll_url_json": "0"},
        ),
        (
            "--poll-url '/a/{{response.id}}' --poll-until 'a is present'",
            "poll_url: /a/{{response.id}}\npoll_until: a is present",
            {"poll_url": "/a/{{response.id}}", "poll_until": "a is present"},
        ),
        (
            "--poll-url-header X-Status --poll-until 200",
            "poll_url_header: X-Status\npoll_until: 200",
            {"poll_url_header": "X-Status", "poll_until": 200},
        ),
        (
            "--trusted-origin https://a.example --trusted-origin 'https://*.b.example'",
            "trusted_origins: [https://a.example, 'https://*.b.example']",
            {"trusted_origins": ["https://a.example", "https://*.b.example"]},
        ),
    ],
)
def test_options_keys_and_export_agree(cluster, options, keys, payload):
    name = keys.partition(":")[0].replace("_", "-")
    run(cluster, f"job create {name} --url {URL} {options}")
    exported = run(cluster, f"job export {name}")
    assert yaml.safe_load(exported)["http"] == {"url": URL, **payload}
    for text in (exported, f"job: {name}\nurl: {URL}\n{keys}"):
        run(cluster, "job diff -f -", stdin=text)


@pytest.mark.parametrize(
    ("options", "payload", "shown"),
    [
        ("--destination team", {"destination": "team"}, "destination team"),
        (
            "--url-secret url --secret-header X=key --escape-id",
            {"webhook": {"url_secret": "url", "secret_headers": {"X": "key"}, "escape_id": True}},
            "URL in secret url",
        ),
    ],
)
def test_subscriptions_store_only_names(cluster, options, payload, shown):
    run(cluster, f"notification create ops --update {options}")
    with cluster.sync_client() as client:
        assert json.loads(client.get_job("ops").payload) == payload
    assert shown in run(cluster, "notification get ops")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (f"job create x --url {URL} --request-timeout 2d", "--request-timeout"),
        (f"job create x --url {URL} --request-timeout 0s", "--request-timeout"),
        (f"job create x --url {URL} --secret-header X=../key", "--secret-header: expected"),
        (f"job create x --url {URL} --secret-header X=key --header x=1", "plain header"),
        (f"job create x --url {URL} --oauth2 client_id=a", "missing token_url, secret_name"),
        (f"job create x --url {URL} {CLIENT} --oauth2 auth=jwt", "basic or post"),
        (f"job create x --url {URL} {CLIENT} --header authorization=1", "Authorization header"),
        (f"job create x --url {URL} --expect-json ok", "--expect-json: got 'ok', expected PATH"),
        (f"job create x --url {URL} --expect-json ok==true", "expected PATH=VALUE"),
        (f"job create x --url {URL} --poll-until state!=busy", "PATH=VALUE"),
        (f"job create x --url {URL} --poll-until $.state=done", "PATH=VALUE"),
        (f"job create x --url {URL} --expect-json ok=true,n=0", "one condition"),
        (f"job create x --url {URL} --poll-until s=a|s=b", "one condition"),
        (f"job create x --url {URL} --poll-until 200 --poll-fail s=a,b", "one condition"),
        (f"job create x --url {URL} --oauth2 token_url={URL},client_id=a", "each key separately"),
        (f"job create x --url {URL} --poll-until 202", "other than 202"),
        (f"job create x --url {URL} --poll-fail 500", "--poll-fail: needs --poll-until"),
        (f"job create x --url {URL} --poll-until 200 --poll-interval 0s", "--poll-interval: got"),
        (f"job create x --url {URL} --poll-url /a", "--poll-url: needs --poll-until"),
        (f"job create x --url {URL} --poll-until 200 --poll-url /a --poll-url-json a", "only one"),
        (f"job create x --url {URL} --trusted-origin a.example", "--trusted-origin: "),
        (f"job create x --url {URL} --expect-text ''", "--expect-text: got ''"),
        (f"job create x --url {URL} --expect-text ok --method HEAD", "no body"),
        ("job create x --command true --redirects-max 1", "needs --url"),
        (f"notification create x --destination {URL}", "destination: expected"),
        ("notification create x --destination a --url-secret b", "one destination"),
        ("notification create x --destination a --secret b", "need --webhook"),
        ("worker http --proxy proxy:3128", "--proxy"),
        ("worker http --no-proxy host", "needs --proxy"),
        ("worker http --allow-host 10.*", "not one host"),
        (f"worker notify --client-cert '{__file__}'", "PEM certificate"),
        (f"worker notify --client-key '{__file__}'", "needs --client-cert"),
    ],
)
def test_invalid_options(cluster, line, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # no cluster file, so no worker can start
    assert message in run(cluster, line, code=2)


def test_later_settings_can_be_applied_updated_and_unset(cluster):
    def stored():
        return yaml.safe_load(run(cluster, "job export later"))["http"]

    keys = {
        "poll_until": "a is present",
        "poll_url": "/a",
        "trusted_origins": ["https://a.example"],
    }
    with cluster.sync_client() as client:
        client.apply_job("later", url=URL, oauth2=OAUTH2 | {"form.a": "1"}, **keys)
    assert stored() == {"url": URL, "oauth2": OAUTH2 | {"form.a": "1"}, **keys}
    run(cluster, "job update later --trusted-origin https://b.example --unset oauth2.form.a")
    assert stored() == {
        "url": URL,
        "oauth2": OAUTH2,
        **keys,
        "trusted_origins": ["https://b.example"],
    }
    run(cluster, "job update later --unset trusted-origin --unset poll-until --unset oauth2")
    assert stored() == {"url": URL}


@pytest.mark.parametrize("option", ["--header X={{secret.key}}", "--body {{secret.key}}"])
def test_a_secret_outside_a_url_is_refused(cluster, option):
    def warnings(line, exit_code=0):
        settings = Settings(open_client=lambda _: cluster.sync_client())
        result = CliRunner().invoke(cli, line, obj=settings)
        assert result.exit_code == exit_code, result.output
        return result.stderr

    name = option.split()[0].strip("-")
    assert "--secret-header" in warnings(f"job create {name} --url {URL} {option}", 2)
    assert "secret" not in warnings(f"job create {name} --url {URL} --secret-header X=key")


def test_an_update_changes_only_the_named_settings(cluster):
    run(cluster, f"job create patched --url {URL} {CLIENT} --poll-until 200 --poll-interval 1s")
    run(cluster, "job update patched --oauth2 scope=read --unset poll-until")
    exported = yaml.safe_load(run(cluster, "job export patched"))
    assert exported["http"] == {"url": URL, "oauth2": OAUTH2 | {"scope": "read"}}


@pytest.mark.parametrize("key", ["client_secret", "secret_name", "token_url"])
def test_an_error_does_not_repeat_a_misplaced_secret(cluster, key):
    job = {"job": "x", "url": URL, "oauth2": OAUTH2 | {key: "the~value"}}
    error = run(cluster, "job apply -f -", code=2, stdin=json.dumps(job))
    assert (key in error, "the~value" in error) == (True, False)


def test_the_dashboard_shows_the_settings():
    payload = {"url": URL, "oauth2": OAUTH2, "poll_until": 200, "poll_interval_s": 2}
    job = job_pb2.Job(name="a/b", handler="http", payload=json.dumps(payload).encode())
    expected = {"oauth2_secret_name": "key", "poll_until": "200", "poll_interval": "2s"}
    assert expected.items() <= definition_of(job, None).settings.items()


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        ("expected_status: [200]", "under http"),
        ("retryable_status: [500]", "under http"),
        ("expect_json: {ok: true}", "one PATH=VALUE"),
        ("poll_until: [a=1, b=2]", "one PATH=VALUE"),
        ("oauth2: {scope: [a, b]}", "separate scopes with spaces"),
    ],
)
def test_mistakes_in_a_job_file_get_advice_that_works(cluster, keys, advice):
    assert advice in run(cluster, "job apply -f -", code=2, stdin=f"job: x\nurl: {URL}\n{keys}")
