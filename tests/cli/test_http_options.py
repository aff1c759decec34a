"""Options and job file keys of HTTP jobs, subscriptions and their workers."""

import json

import pytest
import yaml
from click.testing import CliRunner

from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster

URL = "https://example.com/"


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
