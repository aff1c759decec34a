"""A failure opens an incident in a pager that merges events by key, and a dismissal closes it.

PagerDuty's `dedup_key` and Opsgenie's alias are both the hash of Alertmanager's group key.
"""

import pytest
import yaml

from tests.support.cluster import PATIENCE_S, ProcessCluster
from tests.support.paging import paging
from tests.support.waiting import until
from tests.system.test_paging import SETTINGS, start_node, start_worker, until_lasting
from tocsin import Client
from tocsin_node.runtime.ports import free_ports
from tocsin_node.verify.scratch import Scratch


@pytest.fixture
def scratch(tmp_path):
    scratch = Scratch(tmp_path, ["n1"], SETTINGS + "metrics: {jobs: true}\n")
    yield scratch
    scratch.stop()


@pytest.fixture
def pager(scratch):
    config, (port,) = yaml.safe_load(scratch.config.read_text()), free_ports(1)
    config["nodes"][0]["http"] = target = f"127.0.0.1:{port}"
    scratch.config.write_text(yaml.safe_dump(config))
    # The site's own interval must not delay the paging rules.
    with paging(scratch.folder, [target], evaluation_interval="1h") as pager:
        yield pager


@pytest.fixture
def client(scratch, pager):
    start_node(scratch, "n1")
    ProcessCluster(scratch).until_listening("n1")
    start_worker(scratch, "default")
    with Client(scratch.config, timeout=PATIENCE_S) as client:
        until(lambda: list(client.list_workers()))  # Otherwise the first job pages as blocked.
        yield client


def test_a_later_failure_gets_a_new_key_and_a_dismissal_ends_its_page(pager, client):
    keys = []

    def fail(job):
        run = client.trigger(job).wait(timeout=PATIENCE_S)
        (key,) = until(lambda: pager.incidents.keys() - set(keys), f"an incident for {run.name}")
        assert job in pager.incidents[key].summary
        until(lambda: any(each.startswith(f"{job} has undone") for each in pager.opsgenie_titles))
        keys.append(key)
        return run.name

    def open_keys():
        return {key for key, incident in pager.incidents.copy().items() if incident.is_open}

    for job in "pay/old", "pay/bill":
        client.apply_job(job, command="false", max_attempts=1)
    fail("pay/old")
    failed = fail("pay/bill")
    fail("pay/old")
    old, bill, old_again = keys
    assert open_keys() == {old, bill, old_again}

    client.dismiss("pay/bill", run=failed)
    until(lambda: open_keys() == {old, old_again})
    fail("pay/bill")

    for job in "pay/old", "pay/bill":
        client.dismiss(job)
    until(lambda: not open_keys())
    until_lasting(pager, 'absent(ALERTS{tocsin_namespace="pay"})')
    assert (list(pager.incidents), open_keys()) == (keys, set())
