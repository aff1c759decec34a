"""The work of one log entry, which blocks every node, is bounded whatever the size of a list.

The tests count Python calls, so the machine's load does not change their results.
"""

import asyncio
import sys
from collections import Counter
from contextlib import contextmanager
from datetime import UTC
from unittest.mock import patch

import pytest

from tests.support.bounds import lowered
from tocsin import AsyncClient, Permanent, Trigger, Worker
from tocsin.testing import Cluster
from tocsin.v1 import job_pb2
from tocsin_node import replica
from tocsin_node.core import machine
from tocsin_node.core.command import CancelRuns, Complete, RequestKey
from tocsin_node.core.rules.by_request import dismissing
from tocsin_node.core.rules.resources import eviction, splitting
from tocsin_node.planning import undone as reader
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
        events = Counter()
        # cProfile would also count the calls of other threads, such as the worker's.
        sys.setprofile(lambda frame, event, argument: events.update([event]))
        try:
            return apply_payloads(*arguments)
        finally:
            sys.setprofile(None)
            counts.append(events["call"])

    with patch.object(replica, "apply_payloads", counted):
        yield counts


class Closed(Permanent):
    pass


def failing_worker(calls, slots):
    worker = Worker(slots=slots, capture_logging=False)

    @worker.handler(name="post")
    async def post(ctx, account: str = ""):
        calls.append(account or ctx.nominal_time)
        if account or calls.count(ctx.nominal_time) == 1:
            raise Permanent("the bank is down")

    return worker


async def test_failed_times_and_their_repair_take_entries_of_bounded_work(monkeypatch):
    monkeypatch.setattr(splitting, "RUNS_PER_FULL_LIST", 0)  # Both sizes get equally full entries.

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


async def test_an_entry_ends_fewer_runs_once_their_list_is_full(monkeypatch):
    counts, apply_entry = [], machine.apply_entry

    def counted(state, index, stamp_ms, commands):
        counts.append(sum(isinstance(each, Complete) for each in commands))
        return apply_entry(state, index, stamp_ms, commands)

    monkeypatch.setattr(machine, "apply_entry", counted)
    with lowered({"rules.undone_work.undone.ENTRIES_MAX": 4}):
        async with Cluster.embedded(patience=600) as cluster:
            client = AsyncClient(cluster._pool(), timeout=600)
            policies = {"latest_only": False, "overlap": "allow", "lease": "10m"}
            await client.apply_job("post", handler="post", cron="* * * * *", **policies)
            await cluster.serve(failing_worker([], slots=200))
            await cluster.advance("10m")
            await client.pause_queue("default")
            await cluster.advance("120m")
            counts.clear()
            await client.resume_queue("default")
            await cluster.advance("1s")
    assert (sum(counts), max(counts)) == (120, 13)


@pytest.mark.parametrize("page_size", [1, 7])
async def test_a_page_unfolds_only_its_own_times(page_size):
    calls = []
    with lowered({"rules.undone_work.undone.ENTRIES_MAX": 4}):
        async with Cluster.embedded(patience=600) as cluster:
            client = AsyncClient(cluster._pool(), timeout=600)
            policies = {"latest_only": False, "overlap": "allow"}
            await client.apply_job("post", handler="post", cron="* * * * *", **policies)
            worker = Worker(capture_logging=False)

            @worker.handler(name="post")
            async def post(ctx):
                calls.append(ctx.nominal_time)
                # The times of two entries alternate, because their kinds of error differ.
                raise (Closed if len(calls) % 2 else Permanent)("the bank is down")

            await cluster.serve(worker)
            await cluster.advance("120m")
            request = job_pb2.ListUndoneRequest(parent="default/post", page_size=page_size)
            pages = client._pages(lambda stubs: stubs.jobs.ListUndone, request)
            with patch.object(reader, "at_time", wraps=reader.at_time) as at_time:
                rows = [work async for page in pages for work in page.work]

    assert [row.nominal_time.ToDatetime(UTC) for row in rows] == calls
    assert len({row.reason for row in rows}) == 2
    page_count = len(rows) // page_size + 1
    assert len(rows) / 2 < at_time.call_count <= page_count * (page_size + 3)


async def test_a_dismissal_does_not_search_for_the_repairs_that_end_meanwhile(monkeypatch):
    async with Cluster.embedded(patience=600) as cluster:
        client, calls = AsyncClient(cluster._pool(), timeout=600), []
        policies = {"latest_only": False, "overlap": "allow"}
        await client.apply_job("post", handler="post", cron="* * * * *", **policies)
        worker = Worker(slots=1, capture_logging=False)

        @worker.handler(name="post")
        async def post(ctx):
            calls.append(ctx.nominal_time)
            raise Permanent("the bank is down")

        await cluster.serve(worker)
        await cluster.advance("20m")
        await client.pause_job("post")
        await client.repair_undone("default/post")
        unfinished = _dismissals.Dismissals._unfinished

        async def then_all_end(self, *arguments):
            found = await unfinished(self, *arguments)
            assert len(found) == 20
            for name in found:
                await self._replica.execute(CancelRuns(RequestKey("", b""), (name,), ""))
            return found

        monkeypatch.setattr(_dismissals.Dismissals, "_unfinished", then_all_end)
        with patch.object(
            dismissing, "_stop_other_runs", wraps=dismissing._stop_other_runs
        ) as scan:
            assert (await client.dismiss("post")).dismissed_count == 20
        assert scan.call_count == 0
        assert await client.list_undone("default/post") == []
        await client.resume_job("post")
        await cluster.advance("1s")
        assert len(calls) == 20


async def test_the_failures_of_many_workers_are_proposed_together_within_a_bound(monkeypatch):
    in_flight, counts = [], []
    propose = replica.Replica._propose

    async def slowly(self, batch, *arguments):
        """Whatever is in flight at one time can share a log entry."""
        failures = [one for one in batch if isinstance(one, Complete)]
        in_flight.extend(failures)
        counts.append(len(in_flight))
        await asyncio.sleep(0.01)
        results = await propose(self, batch, *arguments)
        for one in failures:
            in_flight.remove(one)
        return results

    async with Cluster.embedded(patience=600) as cluster:
        client, calls = AsyncClient(cluster._pool(), timeout=600), []
        await client.apply_job("post", handler="post", overlap="allow", params={"account": {}})
        for _ in range(12):
            await cluster.serve(failing_worker(calls, slots=5))
        monkeypatch.setattr(replica.Replica, "_propose", slowly)
        await client.trigger_many([Trigger("post", params={"account": "a"})] * 60)
        await cluster.advance("5s")
        assert len(await client.list_undone("default/post")) == 60
    assert 5 < max(counts) <= splitting.PART_RUNS // splitting.RUNS_PER_LISTED_END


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


@pytest.mark.parametrize("has_end", [False, True])
async def test_a_dismissal_in_batches_takes_the_dropped_runs_unless_it_has_a_period(
    has_end, monkeypatch
):
    monkeypatch.setattr(_dismissals, "HOLDERS_AT_ONCE", 2)
    monkeypatch.setattr(eviction, "_extra_bytes_max", lambda state: 0)
    async with Cluster.embedded() as cluster:
        client, calls = AsyncClient(cluster._pool()), []
        job = {"params": {"account": {}}, "concurrency_key": "a-{{param.account}}", "keep_runs": 1}
        await cluster.serve(failing_worker(calls, slots=1))
        for overlap in "allow", "in_order":
            await client.apply_job("post", handler="post", overlap=overlap, **job)
            await client.trigger_many([Trigger("post", params={"account": each}) for each in "abc"])
            await cluster.advance("1s")
        rows = await client.list_undone("default/post")
        assert sum(row.holds_key for row in rows) == 3
        (dropped,) = (row for row in rows if row.kind == "dropped")

        to_time = cluster.now if has_end else None
        planned = await client.dismiss("post", to_time=to_time, validate_only=True)
        done = await client.dismiss("post", to_time=to_time)
        left = [(row.kind, row.count) for row in await client.list_undone("default/post")]
        assert left == ([("dropped", dropped.count)] if has_end else [])
        assert done.dismissed_count == planned.dismissed_count == len(rows) - has_end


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
