"""The paging rules with their real waits, and the routes, checked by promtool and amtool."""

import shlex
from itertools import pairwise

import pytest
import yaml

from tests.docs.pages import ROOT, block
from tests.system.test_deploy_files import run
from tocsin import _advice
from tocsin.cli._paging_route import route_advice

MINUTES = 40
UNDONE, BLOCKED, OVERDUE = "TocsinJobUndone", "TocsinJobBlocked", "TocsinJobOverdue"
UNKNOWN = "TocsinJobsUnknown"


def series(name, first=0, last=MINUTES, *, value=1, node="a", **labels):
    """A series that exists from its first minute to its last."""
    labels |= {"job": "tocsin", "instance": node, "pod": node}
    pairs = ",".join(f'{key}="{text}"' for key, text in labels.items())
    values = "_ " * first + f"{value}x{last - first} stale"
    return {"series": f"tocsin_{name}{{{pairs}}}", "values": values}


def problem(*minutes, kind="blocked", **labels):
    names = {"tocsin_namespace": "pay", "tocsin_job": "pay/close"}
    return series("job_needs_attention", *minutes, kind=kind, **names, **labels)


def scanned(*minutes, **labels):
    return series("job_scan_complete", *minutes, **labels)


def check(folder, inputs, firing, minutes=range(MINUTES), every="1m"):
    """`firing` has the first and last minute of each alert. It must fire once, and no other may."""
    checks = [
        {
            "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": f"{minute}m",
            "exp_samples": [
                {"labels": f'{{alertname="{name}"}}', "value": 1}
                for name, (first, last) in firing.items()
                if first <= minute <= last
            ],
        }
        for minute in minutes
    ]
    run_test(folder, inputs, every, promql_expr_test=checks)


def run_test(folder, inputs, every="1m", **checks):
    tests = [{"interval": "1m", "input_series": inputs, **checks}]
    plan = {"rule_files": [str(ROOT / "deploy/prometheus/paging.yml")], "tests": tests}
    plan["evaluation_interval"] = every
    (folder / "test.yml").write_text(yaml.safe_dump(plan))
    assert "SUCCESS" in run("promtool", "test", "rules", folder / "test.yml").stdout


TWO_SHARDS = [scanned(shard=0), series("shard_active", id=1, shard=0)]


@pytest.mark.parametrize(
    ("kind", "alert", "first"),
    [
        ("blocked", BLOCKED, 2),
        ("undone", UNDONE, 0),
        ("overdue", OVERDUE, 0),
    ],
)
def test_an_alert_outlasts_an_outage_and_the_return_of_workers(tmp_path, kind, alert, first):
    old = [scanned(0, 5), problem(0, 5, kind=kind, cause="one")]
    waiting = scanned(15, 19, value=0, node="b")
    new = [scanned(20, node="c"), problem(20, 30, kind=kind, cause="other", node="c")]
    check(tmp_path, [*old, waiting, *new], {alert: (first, 32), UNKNOWN: (11, 19)})


def test_a_job_that_misses_both_deadlines_pages_once(tmp_path):
    late = problem(0, 10, kind="overdue", cause="finish_within")
    silent = problem(5, 20, kind="overdue", cause="must_succeed_within")
    check(tmp_path, [scanned(), late, silent], {OVERDUE: (0, 22)})


def undone(first, last, *, count, failed_minute, **labels):
    job = {"tocsin_namespace": "pay", "tocsin_job": "pay/close", **labels}
    return [
        problem(first, last, kind="undone", cause="undone", **labels),
        series("job_undone_count", first, last, value=count, **job),
        series("job_undone_time_seconds", first, last, value=60 * failed_minute + 1, **job),
    ]


def undone_page(count, url, since, again=None):
    labels = {"job": "tocsin", "tocsin_namespace": "pay", "tocsin_job": "pay/close"}
    labels |= {"kind": "undone", "severity": "warning"}
    labels["since"] = f"1970-01-01 {since // 60:02}:{since % 60:02}:01 +0000 UTC"
    summary = "has undone work"
    if again is not None:
        labels["again"] = f"1970-01-01 {again:02}:00:00 +0000 UTC"
        summary = "got more undone work"
    annotations = {
        "summary": f"pay/close {summary} ({count} on its list)",
        "description": f'"{_advice.listing("pay/")}" shows the work and why it is undone. '
        f'"{_advice.repair("pay/close")}" finishes it, and repeats no success. '
        "Read its plan first: a stuck attempt may already have had its effect.",
        "dashboard": f"{url}/?namespace=pay#undone",
    }
    return {"exp_labels": labels, "exp_annotations": annotations}


def check_pages(folder, phases):
    """Each phase has another leader. Between two phases, there is none.

    A phase has its first and last minute, the job's count, the minute of its newest failure, and
    the alerts' `since` as a minute and `again` as an hour. With a count of 0, nothing may fire.
    """
    inputs, expected = [], {}
    for first, last, count, failed_minute, since, again in phases:
        node, url, pages = f"n{first}", f"https://n{first}", []
        inputs += [series("dashboard_info", first, last, url=url, node=node)]
        inputs += [scanned(first, last, node=node)]
        if count:
            inputs += undone(first, last, count=count, failed_minute=failed_minute, node=node)
            pages += [undone_page(count, url, since)]
            pages += [undone_page(count, url, since, again)] if again else []
        # An alert outlasts its problem by two minutes.
        expected |= dict.fromkeys(range(first if count else first + 2, last + 1), pages)
    for (_, last, *_), (first, *_) in pairwise(phases):
        expected |= dict.fromkeys(range(last + 1, first), expected[last])
    checks = [
        {"alertname": "TocsinJobUndone", "eval_time": f"{minute}m", "exp_alerts": pages}
        for minute, pages in expected.items()
    ]
    run_test(folder, inputs, alert_rule_test=checks)


def test_undone_work_pages_with_its_count_and_again_only_for_a_new_failure(tmp_path):
    phases = [
        (0, 4, 1, 0, 0, None),
        (5, 59, 3, 5, 0, None),
        (60, 69, 3, 5, 0, 1),  # The failures of minute 5 have waited for the hour to end.
        (70, 75, 2, 0, 0, 1),  # The newest failure was repaired.
        (80, 89, 3, 80, 0, 1),
        (90, 178, 2, 0, 0, 1),  # So was this one, before it was due for a page.
        (179, 185, 2, 179, 0, 2),  # After a quiet hour, a failure pages at once.
        (186, 191, 0, None, None, None),
        (192, 195, 1, 191, 191, None),  # So does one after the list was empty.
    ]
    check_pages(tmp_path, phases)


def test_a_job_that_keeps_failing_pages_once_an_hour_whatever_the_clock_and_the_leader(tmp_path):
    """It begins to fail two minutes before a full hour."""
    again_by_minute = [None] * 60 + [1] * 60 + [2] * 60 + [3] * 5
    phases = [
        (minute, minute, minute, minute, 58, again)
        for minute, again in enumerate(again_by_minute, start=58)
        if minute not in range(90, 100)
    ]
    check_pages(tmp_path, phases)


def test_a_worker_that_restarts_pages_nobody_even_before_an_election(tmp_path):
    check(tmp_path, [scanned(0, 5), problem(4, 5), scanned(9, node="b")], {})


def test_an_alert_outlasts_the_outage_of_its_shard(tmp_path):
    shard = [scanned(0, 5, shard=1), problem(0, 5, shard=1), scanned(20, shard=1, node="b")]
    check(tmp_path, TWO_SHARDS + shard, {BLOCKED: (2, 21), UNKNOWN: (11, 19)})


def test_an_alert_follows_a_move_and_ends_after_the_old_shard_is_removed(tmp_path):
    old = [series("shard_active", 0, 10, id=1), scanned(0, 10, shard=1), problem(0, 5, shard=1)]
    check(tmp_path, [*old, scanned(shard=0), problem(7, 20, shard=0)], {BLOCKED: (2, 22)})


@pytest.mark.parametrize(("namespace", "last"), [("pay", 22), ("other", 7)])
def test_a_job_that_may_have_been_omitted_does_not_resolve(tmp_path, namespace, last):
    omitted = series("omitted_jobs", 6, 20, tocsin_namespace=namespace, kind="blocked")
    firing = {BLOCKED: (2, last), "TocsinJobsOmitted": (8, 22)}
    check(tmp_path, [scanned(), problem(0, 5), omitted], firing)


@pytest.mark.parametrize(
    "inputs", [TWO_SHARDS, [series("raft_is_leader")]], ids=["shard not scraped", "setting off"]
)
def test_an_incomplete_set_up_is_reported(tmp_path, inputs):
    check(tmp_path, inputs, {UNKNOWN: (5, MINUTES)})


def test_a_cluster_that_is_gone_is_forgotten_after_a_day(tmp_path):
    firing = {BLOCKED: (2, 1_440), UNKNOWN: (11, 1_440)}
    check(tmp_path, [scanned(0, 5), problem(0, 5)], firing, minutes=[1_440, 1_460], every="4m")


@pytest.mark.parametrize(
    ("namespace", "receiver"), [("pay", "pay-oncall"), ("data", "data"), ("payroll", "platform")]
)
def test_a_label_routes_only_within_its_namespace(namespace, receiver):
    command = block("operations/paging.md", "amtool").replace("=pay ", f"={namespace} ")
    assert run(*shlex.split(command), cwd=ROOT).stdout.split() == [receiver]


@pytest.mark.parametrize(
    ("alert", "receiver"),
    [
        ("TocsinRunsFailed", "nobody"),
        ("TocsinRunsWaiting", "nobody"),
        ("TocsinJobAlert", "nobody"),
        ("TocsinJobHeldUp", "nobody"),
        ("TocsinNoLeader", "platform"),
        (UNKNOWN, "platform"),
    ],
)
def test_totals_of_the_teams_problems_do_not_page_the_platform(alert, receiver):
    command = block("operations/paging.md", "amtool").partition("tocsin_namespace")[0]
    assert run(*shlex.split(command), f"alertname={alert}", cwd=ROOT).stdout.split() == [receiver]


@pytest.mark.parametrize("team", ["billing", "platform", "007"])
def test_the_route_that_onboarding_prints_reaches_only_its_team(tmp_path, team):
    added = yaml.safe_load(route_advice(team).partition("\n")[2])
    config = yaml.safe_load((ROOT / "deploy/prometheus/alertmanager.yml").read_text())
    assert added["route"]["routes"][0]["group_by"] == config["route"]["group_by"]
    config["route"]["routes"] += added["route"]["routes"]
    config["receivers"] += added["receivers"]
    (file := tmp_path / "alertmanager.yml").write_text(yaml.safe_dump(config))
    for namespace, receiver in (team, f"team-{team}"), (f"{team}2", "platform"):
        words = f"config routes test --config.file={file} tocsin_namespace={namespace}"
        assert run("amtool", *words.split()).stdout.split() == [receiver]
