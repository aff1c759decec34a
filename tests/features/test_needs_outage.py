"""Time without a cluster, and the review after a restore, count against no `needs_timeout`.

`report` has waited since 00:50 for `ingest`, which no worker takes, and may wait for two hours.
"""

import asyncio
from datetime import timedelta

import pytest

from tests.support.recovery_site import at, running
from tocsin._safe_mode import SAFE_MODE_QUEUE
from tocsin.testing import Cluster
from tocsin_node.core.rules.recovery import outages

RUN = "report/20270301T005000Z"


def define(client):
    client.apply_job("ingest", handler="work", cron="45 0 * * *", queue="inputs")
    client.apply_job(
        "report",
        handler="work",
        cron="50 0 * * *",
        needs=["ingest"],
        needs_timeout=timedelta(hours=2),
    )


@pytest.fixture
def site():
    with running() as found:
        define(found.client)
        found.advance(at(1, 20))
        found.client.apply_job("last-entry", handler="work")
        yield found


def assert_fails_at(site, time):
    site.advance(time - timedelta(minutes=1))
    assert site.client.get_run(RUN).state == "PENDING"
    site.advance(time + timedelta(minutes=1))
    assert site.client.get_run(RUN).state == "FAILED"


def test_outages_do_not_count(site):
    site.restart(at(2, 20))
    site.restart(at(6, 20))
    assert_fails_at(site, at(7, 50))


def test_a_restore_without_a_review_does_not_count(site):
    site.restore(at(5, 20), suffix="")
    assert_fails_at(site, at(6, 50))


@pytest.mark.parametrize("suffix", ["-paused", "-safe-paused"])
def test_the_review_does_not_count_even_with_an_outage(site, suffix):
    site.restore(at(5, 20), suffix)
    site.advance(at(8))
    site.restart(at(9))
    site.advance(at(12))
    site("cluster resume --yes")
    assert_fails_at(site, at(13, 30))


@pytest.mark.parametrize("queue", ["default", "inputs"])
def test_the_review_lasts_until_the_queues_of_the_run_and_its_input_are_resumed(site, queue):
    site.restore(at(5, 20))
    site.client.resume_queue(queue)
    site.advance(at(12))
    site("cluster resume --yes")
    assert_fails_at(site, at(13, 30))


def test_a_failover_does_not_extend_the_timeout():
    with Cluster.embedded(now=at(0, 30), nodes=3) as cluster, cluster.sync_client() as client:
        define(client)
        asyncio.run(cluster.advance(at(2, 40)))
        asyncio.run(cluster.kill_leader())
        asyncio.run(cluster.advance(at(2, 51)))
        assert client.get_run(RUN).state == "FAILED"


def test_the_rules_know_the_queue_of_safe_mode():
    assert outages.SAFE_MODE[1] == SAFE_MODE_QUEUE
