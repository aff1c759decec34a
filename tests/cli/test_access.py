"""`tocsin access grant` and `tocsin access log`."""

import json

import pytest

from tests.support.cli import NOON
from tocsin._quotas import QUOTAS
from tocsin.access import AccessEvent, AccessPolicy, NamespacePolicy
from tocsin_node.core.shares import RESOURCES


def test_every_quota_of_the_cluster_can_be_set():
    assert {each.field for each in QUOTAS} == {each.quota for each in RESOURCES} - {""}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--max-priority 0", {"max_priority": 0}),
        (
            "--max-payload-bytes 2MiB --max-fences 3",
            {"max_payload_bytes": 2 << 20, "max_fences": 3},
        ),
        ("--max-checkpoint-bytes 900", {"max_checkpoint_bytes": 900}),
    ],
)
def test_grant_sets_only_the_given_settings(tocsin, client, options, expected):
    applied = []
    client.get_access = AccessPolicy
    client.apply_access = lambda policy, merge, release_runs: (
        applied.extend(policy.namespaces) or []
    )
    assert tocsin("access", "grant", "a", *options.split()).exit_code == 0
    assert applied == [NamespacePolicy("a", **expected)]


@pytest.mark.parametrize(
    ("arguments", "warning"),
    [
        ("billing --max-jobs 5", ""),
        ("default --max-jobs 5", ""),
        ("search --queue search", ""),
        ("billing-2 --queue reports", ""),
        ("biling --queue reports", "warning: namespace biling is new; did you mean billing?\n"),
        ("search --max-jobs 5", "warning: namespace search is new, and has no queue yet\n"),
    ],
)
def test_grant_warns_about_a_namespace_that_looks_mistyped(tocsin, client, arguments, warning):
    client.get_access = lambda: AccessPolicy(namespaces=[NamespacePolicy("billing", ["billing"])])
    client.apply_access = lambda policy, merge, release_runs: ["changed"]
    result = tocsin("access", "grant", *arguments.split())
    assert (result.exit_code, result.stderr) == (0, warning)


@pytest.mark.parametrize(
    "option", ["--max-priority=10", "--max-payload-bytes=0", "--max-payload-bytes=1MB"]
)
def test_grant_rejects_a_bad_value(tocsin, option):
    result = tocsin("access", "grant", "a", option)
    assert result.exit_code == 2
    assert option.partition("=")[0] in result.stderr


def test_the_log_reports_a_gap(tocsin, client):
    events = [AccessEvent(n, n, NOON, "ann", "t", "Test", "a/b", False, n == 90) for n in (90, 91)]
    client.access_log = lambda **options: events
    result = tocsin("access", "log", "--after", "10", "-o", "json")
    assert result.exit_code == 0
    assert [json.loads(line)["followsGap"] for line in result.stdout.splitlines()] == [True, False]
    assert result.stderr.count("after 10 and before 90") == 1
