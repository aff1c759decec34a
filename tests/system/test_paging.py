"""Three teams are paged through real nodes, workers, Prometheus and Alertmanager."""

import time

import pytest
import yaml

from tests.docs.pages import block
from tests.support.cluster import PATIENCE_S, ProcessCluster
from tests.support.paging import HOUR_S, WAIT_S, paging
from tests.support.waiting import until
from tocsin import Client
from tocsin_node.runtime.ports import free_ports
from tocsin_node.verify.scratch import Scratch

# A node that allows a first run 8 seconds instead of 4 hours, and looks twice a second.
HASTY_NODE = """
import runpy
from tocsin_node.core import allowances
from tocsin_node.service.problems import scan as problems, series
allowances.FLOOR_MS = problems.RECENT_MS = 1_000
series.EVERY_S = series.EVERY_S_MAX = 0.5
runpy.run_module("tocsin_node", run_name="__main__")
"""
SETTINGS = "leases: {default: 5m}\nraft: {segment: 4MiB, disk_reserve: 1MiB}\n"
OWNER = 'pay",tocsin_namespace="pay"} \\n {{ é }}'
PROBLEMS = [
    ("data", "TocsinJobBlocked", "data/extract"),
    ("pay-oncall", "TocsinJobUndone", "pay/close"),
    ("shop", "TocsinJobBlocked", "shop/stock"),
]


@pytest.fixture
def scratch(tmp_path):
    settings = SETTINGS + block("operations/paging.md", "job_labels")
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], settings)
    yield scratch
    scratch.stop()


@pytest.fixture
def pager(scratch):
    config = yaml.safe_load(scratch.config.read_text())
    for node, port in zip(config["nodes"], free_ports(3), strict=True):
        node["http"] = f"127.0.0.1:{port}"
    scratch.config.write_text(yaml.safe_dump(config))
    with paging(scratch.folder, [node["http"] for node in config["nodes"]]) as pager:
        yield pager


@pytest.fixture
def client(scratch, pager):
    for node in scratch.node_ids:
        start_node(scratch, node)
    ProcessCluster(scratch).until_listening(*scratch.node_ids)
    with Client(scratch.config, timeout=PATIENCE_S) as client:
        yield client


def start_node(scratch, node):
    scratch.start(node, ["-c", HASTY_NODE, "--node", node, "-c", str(scratch.config)])


def start_worker(scratch, queue):
    command = ["-m", "tocsin", "-c", str(scratch.config), "worker", "shell"]
    scratch.start(queue, [*command, "--queue", queue, "--slots", "4"])


def delivered(pager, status):
    """Everything that teams received, and anything about a team that the platform received."""
    return sorted(
        (receiver, alert["labels"]["alertname"], alert["labels"].get("tocsin_job"))
        for receiver, alert in pager.pages
        if alert["status"] == status
        if receiver != "platform" or "tocsin_namespace" in alert["labels"]
    )


def until_lasting(pager, expression):
    """Waits until an expression has held for long enough that any page would have been sent."""
    seconds = WAIT_S + 3
    query = f"count_over_time(({expression})[{seconds}s:1s]) >= {seconds}"
    until(lambda: pager.query(query), query)


def test_each_team_gets_its_own_page_once_until_the_fix(scratch, pager, client):
    fixed = scratch.folder / "fixed"
    start_worker(scratch, "default")
    start_worker(scratch, "shop")
    client.apply_job(
        "data/extract",
        command=f"until [ -e {fixed} ]; do sleep 0.5; done",
        labels={"owner": OWNER, "severity": "page", "customer": "private"},
    )
    client.apply_job(
        "pay/close",
        command=f"test -e {fixed}",
        max_attempts=1,
        finish_within="1h",
        labels={"severity": "page"},
    )
    client.apply_job("pay/healthy", command="true", finish_within="1h")
    client.apply_job("shop/stock", command="true", queue="shop", finish_within="1h")
    until(lambda: len(list(client.list_workers())) == 2)
    client.trigger("data/extract")
    failed = client.trigger("pay/close")
    for name in "pay/healthy", "shop/stock":
        client.trigger(name).wait(timeout=PATIENCE_S, check=True)
    scratch.kill("shop")
    until(lambda: len(list(client.list_workers())) == 1)
    client.trigger("shop/stock")

    until(lambda: len(delivered(pager, "firing")) >= 3, logs=lambda: str(pager.pages))
    assert delivered(pager, "firing") == PROBLEMS
    assert dict(pager.pages)["data"]["labels"] == {
        "alertname": "TocsinJobBlocked",
        "job": "tocsin",
        "severity": "warning",
        "tocsin_namespace": "data",
        "tocsin_job": "data/extract",
        "kind": "blocked",
        "label_owner": OWNER,
        "label_severity": "page",
    }

    # Without a quorum, this failover lasts longer than the rules' `keep_firing_for`.
    leader = until(lambda: client.cluster_status().leader_id)
    follower = next(node for node in scratch.node_ids if node != leader)
    scratch.kill(follower)
    scratch.kill(leader)
    until_lasting(pager, "absent(tocsin_job_needs_attention)")
    start_node(scratch, follower)
    until_lasting(pager, "tocsin_job_scan_complete == 1")
    assert (delivered(pager, "firing"), delivered(pager, "resolved")) == (PROBLEMS, [])
    platform = {alert["labels"]["alertname"] for to, alert in pager.pages if to == "platform"}
    assert "TocsinNodeDown" in platform

    fixed.touch()
    client.retry_runs([failed.name])
    start_worker(scratch, "shop")
    until(lambda: len(delivered(pager, "resolved")) >= 3, logs=lambda: str(pager.pages))
    assert (delivered(pager, "firing"), delivered(pager, "resolved")) == (PROBLEMS, PROBLEMS)
    assert pager.query("tocsin_job_needs_attention") == []


def test_a_job_that_keeps_failing_opens_one_incident_an_hour(scratch, pager, client):
    start_worker(scratch, "default")
    until(lambda: list(client.list_workers()))
    for job in "pay/receipt", "pay/bill":
        client.apply_job(job, command="false", max_attempts=1, overlap="allow")
    began_s = time.monotonic()

    def incident_count(job):
        summaries = (each.summary for each in pager.incidents.copy().values())
        return sum("TocsinJobUndone" in each and job in each for each in summaries)

    def fail_until(job, count):
        def has_paged():
            client.trigger("pay/receipt").wait(timeout=PATIENCE_S)
            assert incident_count("pay/receipt") <= 1 + (time.monotonic() - began_s) // HOUR_S
            return incident_count(job) >= count

        until(has_paged, f"incident {count} of {job}")

    fail_until("pay/receipt", 1)
    client.trigger("pay/bill")
    fail_until("pay/bill", 1)
    client.transfer_leadership()
    fail_until("pay/receipt", 3)
    assert incident_count("pay/bill") == 1
