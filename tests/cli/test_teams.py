"""What a team and its admin see of quotas, the priority cap and namespaces."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.support.cli import make_job, make_status
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.errors import ApiError, NotAllowed, Overloaded
from tocsin.types import ItemResult, WideChange


@pytest.mark.parametrize("setting", ["max_jobs: 0", "max_payload_bytes: 0MiB"])
def test_a_quota_of_zero_in_a_file_is_reported_as_no_quota(tocsin, client, setting):
    client.get_access = AccessPolicy
    client.apply_access = lambda policy, **options: []
    text = f"namespaces:\n  a:\n    {setting}\n    max_priority: 0\n    max_fences: 3\n"
    result = tocsin("access", "apply", "-f", "-", stdin=text)
    assert result.exit_code == 0
    assert f"namespaces.a.{setting.partition(':')[0]}: 0 means no quota" in result.stderr
    assert result.stderr.count("warning:") == 1


@pytest.mark.parametrize("size", ["1.5GiB", "64MB"])
def test_a_bad_size_lists_the_accepted_forms(tocsin, size):
    result = tocsin("access", "grant", "a", "--max-payload-bytes", size)
    assert "a whole number of B, KiB, MiB or GiB" in result.stderr


def test_a_full_quota_points_to_the_usage_command(tocsin, client):
    client.error = Overloaded("full", reason="QUOTA_EXCEEDED", metadata={"limit": "max_jobs"})
    result = tocsin("job", "trigger", "a/b")
    assert result.exit_code == 5
    assert "tocsin namespace usage" in result.stderr
    assert "retry later" not in result.stderr


@pytest.mark.parametrize(("cap", "shown"), [(0, "7 (capped at 0"), (7, "7\n"), (None, "7\n")])
def test_job_get_shows_a_priority_cap_that_applies(tocsin, client, cap, shown):
    client.jobs["a/b"] = make_job("a/b", priority=7)
    client.policies = NamespacePolicy("a", max_priority=cap), NamespacePolicy("b", max_priority=1)
    assert f"priority {shown}" in _single_spaced(tocsin("job", "get", "a/b").stdout)


def test_job_get_works_when_the_node_reports_no_policies(tocsin, client):
    client.jobs["a/b"] = make_job("a/b", priority=7)
    client.whoami = _raising(ApiError("unknown method"))
    assert "priority 7\n" in _single_spaced(tocsin("job", "get", "a/b").stdout)


def test_usage_accepts_a_namespace_with_its_slash(tocsin, client):
    client.get_usage = lambda name, stale_ok: SimpleNamespace(name=name)
    assert tocsin("namespace", "usage", "a/", "-o", "name").stdout == "a\n"


@pytest.mark.parametrize("command", ["export", "list"])
@pytest.mark.parametrize("denied", [False, True])
def test_a_namespace_without_its_slash_gets_a_suggestion(tocsin, client, denied, command):
    client.list_jobs = lambda parent="", **_: [make_job("search/a")] if parent == "search" else []
    if denied:
        client.list_runs = _raising(NotAllowed("needs viewer:default", reason="PERMISSION_DENIED"))
    assert "write" not in tocsin("run", command, "typo").stderr
    result = tocsin("run", command, "search")
    assert result.exit_code == (6 if denied else 3)
    assert result.stderr.count("for the namespace, write search/") == 1


def test_a_hidden_process_id_is_not_shown_as_zero(tocsin, client):
    for node in client.nodes:
        client.statuses[node] = replace(make_status(node, "n1"), process_id=0)
    assert " - 127.0.0.1:7112" in _single_spaced(tocsin("cluster", "status").stdout)


def test_a_retry_by_filter_fails_when_runs_are_refused(tocsin, client):
    client.retry_matching = lambda *_, **options: WideChange(matched_count=3, changed_count=1)
    result = tocsin("run", "retry", "--filter", "state=FAILED", "--yes")
    assert (result.exit_code, result.stdout) == (4, "requeued 1 run, 2 refused\n")
    assert "too many runs are pending" in result.stderr


@pytest.mark.parametrize("reason", ["QUOTA_EXCEEDED", "RUN_SUCCEEDED"])
def test_a_retry_by_name_points_to_the_usage_command_when_there_is_no_room(tocsin, client, reason):
    refused = ItemResult(name="a/b/20270101T000000Z", reason=reason, message="refused")
    client.retry_runs = lambda names, **options: [refused]
    result = tocsin("run", "retry", refused.name)
    assert result.exit_code == 4, result.output
    assert ("tocsin namespace usage" in result.stderr) is (reason == "QUOTA_EXCEEDED")


def test_no_demand_does_not_deny_that_runs_are_held_back(tocsin, client):
    client.list_demand = lambda **options: []
    result = tocsin("queue", "demand")
    assert "no queue has runs that are ready, running or due within 5m" in result.output


def _raising(error):
    def call(*arguments, **options):
        raise error

    return call


def _single_spaced(text):
    return "".join(" ".join(line.split()) + "\n" for line in text.splitlines())
