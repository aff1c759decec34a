"""The work of one log entry, which blocks every node, is bounded whatever the size of a list.

The tests count Python calls, so the machine's load does not change their results.
"""

import cProfile
import pstats
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from tocsin import AsyncClient, Permanent, Trigger, Worker
from tocsin.testing import Cluster
from tocsin_node import replica
from tocsin_node.service.jobs import _dismissals
from tocsin_node.service.problems import undone

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _quiet_workers(caplog):
    caplog.set_level("CRITICAL", "tocsin.worker")


@contextmanager
def calls_of_entries():
    counts, apply_payloads = [], replica.apply_payloads

    def counted(*arguments):
        with cProfile.Profile(builtins=False) as profile:
            results = apply_payloads(*arguments)
        counts.append(pstats.Stats(profile).total_calls)
        return results

    with patch.object(replica, "apply_payloads", counted):
        yield counts


def failing_worker(calls, slots):
    worker = Worker(slots=slots, capture_logging=False)

    @worker.handler(name="post")
    async def post(ctx, account: str = ""):
        calls.append(account or ctx.nominal_time)
        if account or calls.count(ctx.nominal_time) == 1:
            raise Permanent("the bank is down")

    return worker


async def test_failed_times_and_their_repair_take_entries_of_bounded_work():
    async def most_calls(count):
        calls = []
        async with Cluster.embedded(patience=600) as cluster:
            client = AsyncClient(cluster._pool(), timeout=600)
            policies = {"latest_only": False, "overlap": "allow", "lease": "10m"}
            await client.apply_job("post", handler="post", cron="* * * * *", **policies)
            await cluster.advance(f"{count}m")
            with calls_of_entries() as counts:
                await cluster.serve(failing_worker(calls, slots=200))
                await cluster.advance("1s")
                assert len(await client.list_undone("default/post")) == count
                await client.repair_undone("default/post")
                await cluster.advance("10s")
            assert len(calls) == 2 * count
            assert await client.list_undone("default/post") == []
            return max(counts)

    assert await most_calls(900) < 1.5 * await most_calls(300)


async def held_keys(cluster, count):
    """Leaves each account with a failed run that holds its key, and the first with a later run."""
    client, calls = AsyncClient(cluster._pool(), timeout=600), []
    order = {"params": {"account": {}}, "concurrency_key": "a-{{param.account}}"}
    await client.apply_job("post", handler="post", lease="10m", overlap="in_order", **order)
    accounts = [*range(count), 0]
    await client.trigger_many([Trigger("post", params={"account": str(n)}) for n in accounts])
    await cluster.serve(failing_worker(calls, slots=200))
    await cluster.advance("1s")
    assert len(calls) == count
    return client, calls


@pytest.mark.parametrize("has_start", [False, True])
async def test_a_dismissal_frees_held_keys_in_entries_of_bounded_work(has_start, monkeypatch):
    monkeypatch.setattr(_dismissals, "HOLDERS_AT_ONCE", 20)

    async def most_calls(count):
        async with Cluster.embedded(patience=600) as cluster:
            client, calls = await held_keys(cluster, count)
            with calls_of_entries() as counts:
                await client.dismiss("post", from_time=cluster.now if has_start else None)
                await cluster.advance("1m")
            # A period with a start selects no triggered run. The later run's failure is new.
            assert calls[count:] == ([] if has_start else ["0"])
            assert len(await client.list_undone("default/post")) == (count if has_start else 1)
            return max(counts)

    assert await most_calls(300) < 1.5 * await most_calls(50)


def release(*, has_remind):
    worker = Worker(app="shop")

    @worker.job
    def other(): ...

    if has_remind:

        @worker.job
        def remind(customer: int): ...

    return worker


async def test_the_waiting_runs_of_a_removed_job_beyond_a_bound_are_one_row(monkeypatch):
    monkeypatch.setattr(undone, "WAITING_ROWS_MAX", 5)
    async with Cluster.embedded() as cluster:
        client = AsyncClient(cluster._pool())
        await release(has_remind=True).sync_async(client)
        delays = ["30d"] * 20 + ["1m"] * 3
        timers = [Trigger("remind", args={"customer": 1}, delay=delay) for delay in delays]
        await client.trigger_many(timers)
        await release(has_remind=False).sync_async(client)
        await cluster.serve(release(has_remind=False))
        await cluster.advance("5m")

        rows = await client.list_undone("default/remind")
        assert sorted((bool(row.run), row.quiet, row.count) for row in rows) == [
            (False, True, 18),
            *[(True, False, 1)] * 3,
            *[(True, True, 1)] * 2,
        ]
        assert len(await client.list_undone("default/remind", skip_quiet=True)) == 3

        await cluster.advance("30d")
        rows = await client.list_undone("default/remind")
        assert [(row.quiet, row.count) for row in rows if not row.run] == [(False, 18)]
        await client.dismiss("remind")
        assert await client.list_undone("default/") == []
