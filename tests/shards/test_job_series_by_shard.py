"""Each shard exports the jobs that it owns, if the cluster file asks for that."""

from unittest.mock import Mock

from tests.support.api import until
from tests.support.shards import sharded

SETTINGS = "metrics: {jobs: true, job_labels: [example.com/owner]}"


async def test_a_series_moves_with_its_namespace(tmp_path, monkeypatch):
    monkeypatch.setattr("tocsin_node.service.problems.scan.RECENT_MS", 0)
    async with sharded(tmp_path, more=SETTINGS) as cluster, cluster.client() as client:

        async def exported(shard):
            named, *_ = await (await cluster.leader(shard))._services.job_series.compute()
            return [each.labels for each in named.samples]

        async def is_only_on(shard):
            return await exported(shard) == [expected] and await exported(1 - shard) == []

        expected = {
            "tocsin_namespace": "pay",
            "tocsin_job": "pay/close",
            "kind": "blocked",
            "cause": "no_worker",
            "label_example_com_owner": "ledger",
        }
        await cluster.place("pay", 1)
        labels = {"example.com/owner": "ledger", "customer": "private"}
        await client.apply_job("pay/close", handler="close", labels=labels)
        await client.trigger("pay/close")
        await until(lambda: is_only_on(1))
        await client.move_namespaces(["pay"], to=0)
        await until(lambda: is_only_on(0))


async def test_no_shard_names_jobs_without_the_setting(tmp_path):
    async with sharded(tmp_path) as cluster:
        metrics = Mock()
        for server in cluster.servers():
            server._services.job_series.export(metrics)
        assert metrics.mock_calls == []
