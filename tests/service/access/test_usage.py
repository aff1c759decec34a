"""Usage and demand on a secured cluster: quotas, shared limits, and who sees what."""

import asyncio
import urllib.request
from dataclasses import replace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.access import secured
from tests.support.api import config, create, free_address, running
from tests.support.two_shards import AWAY
from tocsin.v1 import job_pb2, usage_pb2
from tocsin_node.monitoring import leader_series
from tocsin_node.service.usage import metrics, service


async def usage_of(user, **fields):
    return {each.name: each for each in (await user.call("ListUsage", **fields)).namespaces}


@pytest.mark.parametrize("ranked_per_call", [0, 100])
async def test_a_team_sees_only_its_own_namespaces_and_runs(teams, monkeypatch, ranked_per_call):
    monkeypatch.setattr(service, "RANKED_PER_CALL_MAX", ranked_per_call)
    await teams.policy("red", ["shared"], max_jobs=5, max_priority=3)
    await teams.policy("blue", ["shared", "private"])
    for name, queue in {"red/a": "shared", "blue/a": "shared", "blue/b": "private"}.items():
        await teams.root.create(name, queue=queue)
        await teams.root.trigger(name)
    red, monitor = await teams.user("viewer:red"), await teams.user("monitor")
    listed = await red.call("ListUsage")
    (own,) = listed.namespaces
    jobs = own.resources[0]
    assert (listed.total_size, own.name, own.max_priority) == (1, "red", 3)
    assert (jobs.used, jobs.quota) == (1, 5)
    assert not any(each.HasField("cluster_used") for each in own.resources)
    assert await usage_of(red, query="blue") == {}
    assert (await usage_of(monitor, parent="red"))["red"].resources[0].cluster_used == 3
    for user, ready in [
        (red, {"shared": 1}),
        (await teams.user("worker:shared"), {"shared": 2}),
        (monitor, {"private": 1, "shared": 2}),
    ]:
        assert {q.name: q.ready_count for q in (await user.call("ListDemand")).queues} == ready
    first = await monitor.call("ListDemand", page_size=1)
    second = await monitor.call("ListDemand", page_size=1, page_token=first.next_page_token)
    assert [q.name for q in (*first.queues, *second.queues)] == ["private", "shared"]


async def test_namespaces_at_a_limit_come_first_and_are_those_that_are_rejected(tmp_path):
    async with secured(config(tmp_path, secured=True, more="limits: {jobs: 50}")) as teams:
        for name, (count, quota) in {
            "fine": (1, 0),
            "near": (4, 5),
            "quota": (2, 2),
            "large": (33, 0),
        }.items():
            await teams.policy(name, [name], max_jobs=quota)
            for number in range(count):
                await teams.root.create(f"{name}/j{number}")
        found = await usage_of(teams.root)
        assert [(name, *each.problems) for name, each in found.items()] == [
            ("quota", "jobs: 2 of 2"),
            ("near", "jobs: 4 of 5"),
            ("large", "jobs: the cluster is nearly full"),
            ("fine",),
            ("blue",),
            ("red",),
        ]
        for number in range(10):
            await teams.root.create(f"large/more{number}")
        found = await usage_of(teams.root)
        full = [
            name for name, each in found.items() if each.status == usage_pb2.USAGE_STATUS_AT_LIMIT
        ]
        assert full == ["quota", "large"]
        for name in found:
            job = {"name": f"{name}/next", "handler": "h", "queue": name}
            if name in full:
                error = await teams.root.error("CreateJob", job=job)
                assert error.reason == "QUOTA_EXCEEDED"
            else:
                await teams.root.call("CreateJob", job=job)


@pytest.mark.parametrize("namespaces", [False, True])
async def test_the_leader_exports_demand_and_on_request_usage(tmp_path, monkeypatch, namespaces):
    monkeypatch.setattr(leader_series, "CHECK_S", 0.01)
    monkeypatch.setattr(metrics, "QUEUES_EVERY_S", 0.02)
    monkeypatch.setattr(metrics, "NAMESPACES_EVERY_S", 0.02)
    settings = config(tmp_path, more="metrics: {namespaces: true}" if namespaces else "")
    node = settings.nodes[0].model_copy(update={"http_address": free_address()})

    def scrape(address):
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=10) as response:
            families = text_string_to_metric_families(response.read().decode())
        samples = (sample for family in families for sample in family.samples)
        return {(each.name, *label_values(each)): each.value for each in samples}

    def label_values(sample):
        return sorted(value for _, value in sample.labels.items() - {("shard", str(AWAY))})

    expected = {
        ("tocsin_queue_upcoming", "15m", "mail"): 1,
        ("tocsin_queue_upcoming_peak", "15m", "mail"): 1,
        ("tocsin_queue_upcoming", "5m", "mail"): 0,
        ("tocsin_queue_demand", "mail", "ready"): 0,
        ("tocsin_queue_deferred_runs", "mail"): 1,
        **({("tocsin_namespace_usage", "jobs", "red"): 1} if namespaces else {}),
    }
    async with running(replace(settings, nodes=(node,))) as cluster, asyncio.timeout(30):
        schedules = [{"every": {"seconds": 600}}]
        await create(cluster.stubs["n1"], "red/a", queue="mail", schedules=schedules)
        later = job_pb2.TriggerJobLaterRequest(
            name="red/a", request_id="later", delay={"seconds": 7200}
        )
        await cluster.stubs["n1"].jobs.TriggerJobLater(later)
        found = {}
        while not expected.items() <= found.items():
            found = await asyncio.to_thread(scrape, cluster.servers["n1"].node.http_address)
    assert any(name.startswith("tocsin_namespace_") for name, *_ in found) == namespaces
