"""The archives of three nodes wait for a backlog, on virtual time."""

import asyncio
import re
from pathlib import Path

import pytest

from tests.features.test_archived_runs import ON, exported, job, listed, ran, settings
from tests.support.async_waiting import until
from tocsin import Cron, Job, Queue, QueueKind, RateLimit, Worker
from tocsin.cli.doctor import _archive as doctor
from tocsin.testing import Cluster
from tocsin.v1 import log_pb2, log_pb2_grpc
from tocsin_node.archive import archive, backlog, feed, postponed, writing
from tocsin_node.archive.records import Unavailable
from tocsin_node.embedded import cluster as embedded
from tocsin_node.service.history import reading

__all__ = ["settings"]

ALERTS = Path(__file__).parents[2] / "deploy/prometheus/alerts.yml"
HERD = 3 * backlog.LATE_RUNS_MIN
SLOTS = HERD // 10


@pytest.fixture
async def cluster(monkeypatch, settings):
    parse = embedded.parse
    monkeypatch.setattr(embedded, "parse", lambda text, **more: parse(text + settings, **more))
    monkeypatch.setattr(backlog, "CALM_MS", 100_000)  # Real time also passes between advances.

    async def work(context, text="done"):
        return text

    async def sleep(context):
        await found.sleep(86_400)

    worker = Worker()
    worker.add_handler("work", work)
    worker.add_handler("sleep", sleep)
    async with Cluster.embedded(3, now="2026-11-01T12:00:00Z", patience=60) as found:
        await found.serve(worker)
        await found.client.create_job(job("red/a"))
        # While a run is leased, advancing the clock also advances the nodes' timers.
        await found.client.create_job(Job(name="idle/sleeper", handler="sleep"))
        await ran(found, "idle/sleeper")
        yield found


@pytest.fixture
def endless(monkeypatch):
    """Every run that ends belongs to a backlog, which never calms down."""

    def note(self, state, elapsed_ms):
        self.until_ms = 10**15

    monkeypatch.setattr(backlog.Backlog, "note", note)


def archives(cluster):
    return [server.group.archive for server in cluster._embedded._servers.values()]


async def written(cluster):
    """The names of the runs in each node's file, in the order of writing."""
    found = []
    for each in archives(cluster):
        assert await cluster._embedded.call(each.flush(60))
        query = each.query("SELECT name FROM runs ORDER BY rowid", [], 60)
        found.append([name for (name,) in (await cluster._embedded.call(query)).rows])
    return found


async def complaints(cluster):
    """The alarms and gaps of all nodes."""

    async def collect(each):
        return [*each._alarms(), *(await each.coverage("")).gaps]

    found = [await cluster._embedded.call(collect(each)) for each in archives(cluster)]
    return [complaint for of_node in found for complaint in of_node]


async def serve_slowly(cluster, slots):
    """Starts a worker whose runs take 0.1 s."""

    async def slow(context):
        await cluster.sleep(0.1)

    worker = Worker(queues=["slow"], slots=slots)
    worker.add_handler("slow", slow)
    await cluster.serve(worker)


def locate_log(stubs):
    return log_pb2_grpc.LogServiceStub(stubs.channel).LocateLog


def slow_job(name, **fields):
    return Job(name=name, handler="slow", queue="slow", keep_runs=1_000, **fields)


@pytest.mark.slow
async def test_every_node_waits_for_a_herd_and_then_writes_it_in_name_order(cluster, monkeypatch):
    monkeypatch.setattr(feed, "BATCH_BYTES", 2_000)
    monkeypatch.setattr(postponed, "SORTED_AT_ONCE", 7)
    jobs, daily = [f"t{number % 7}/j{number}" for number in range(HERD)], Cron("5 0 12 * * *")
    await cluster.client.apply_jobs(slow_job(name, schedules=[daily]) for name in jobs)
    await serve_slowly(cluster, SLOTS)
    await cluster.advance(10)
    assert (await cluster.client.cluster_status()).active_run_count == 1
    early = await written(cluster)
    assert all(len(each) < HERD / 2 for each in early)
    await cluster.advance(backlog.CALM_MS / 1_000)
    for first, whole in zip(early, await written(cluster), strict=True):
        assert sorted(name.rpartition("/")[0] for name in whole) == sorted(jobs)
        assert whole[len(first) :] == sorted(whole[len(first) :])
    assert not await complaints(cluster)


@pytest.mark.parametrize(
    "cause", ["slots", "nothing", "no worker", "queue", "namespace", "rate", "job", "key"]
)
async def test_only_runs_that_lack_a_free_slot_are_a_reason_to_wait(cluster, monkeypatch, cause):
    monkeypatch.setattr(backlog, "LATE_RUNS_MIN", 20)
    client, count, few = cluster.client, 60, 6
    fields = {
        "job": {"max_concurrent_runs": few},
        "key": {"concurrency_key": "k", "max_concurrent_per_key": few},
    }
    await client.create_job(slow_job("red/b", overlap_policy="ALLOW", **fields.get(cause, {})))
    limits = {
        "queue": Queue(name="slow", max_concurrent_runs=few),
        "namespace": Queue(name="red", kind=QueueKind.NAMESPACE, max_concurrent_runs=few),
        "rate": Queue(name="slow", rate_limit=RateLimit(count, burst=few)),
    }
    if cause in limits:
        await client.set_queue(limits[cause])
    if cause != "no worker":
        await serve_slowly(cluster, few if cause == "slots" else count)
    assert not (await client.trigger_many(["red/b"] * count)).refused
    await cluster.advance(2)
    assert (await client.cluster_status()).active_run_count == 1 + count * (cause == "no worker")
    name = await ran(cluster)
    assert [name in each for each in await written(cluster)] == [cause != "slots"] * 3


@pytest.mark.slow
async def test_a_few_late_runs_are_no_reason_to_wait(cluster):
    await cluster.client.create_job(slow_job("red/b", overlap_policy="ALLOW"))
    await serve_slowly(cluster, SLOTS // 4)
    await cluster.client.trigger_many(["red/b"] * (HERD // 2))
    await cluster.advance(3)
    assert [len(each) for each in await written(cluster)] == [HERD // 2] * 3


@pytest.mark.usefixtures("endless")
async def test_reads_do_not_notice_the_wait_and_do_not_end_it(cluster):
    client, reaches = cluster.client, []
    first = await client.trigger("red/a", key="order-1", args={"text": "first"})
    await cluster.advance(2)
    assert await written(cluster) == [[]] * 3
    newest = await ran(cluster)
    assert (await first.wait()).result == b'"first"'
    assert (await client.get_by_key("red/a", "order-1", with_archived=True)).name == first.name
    assert await listed(cluster, "red/a", on_reach=reaches.append) == [newest, first.name]
    assert await listed(cluster, "", "key=order-1", on_reach=reaches.append) == [first.name]
    assert {(each.since_time, each.problem) for each in reaches} == {(None, "")}

    token = (await first.wait()).attempts[0].fencing_token
    for is_write in False, True:
        request = log_pb2.LocateLogRequest(run=first.name, fencing_token=token, write=is_write)
        assert (await client._pool.call(locate_log, request, within=9)).key

    await client.apply_job(job("red/a", description="edited"))
    assert [each.kind async for each in client.job_history("red/a")] == ["updated", "created"]
    await cluster.advance(2)
    assert [each.description for each in await client.jobs_as_of("red", cluster.now)] == ["edited"]
    assert await written(cluster) == [[first.name]] * 3


@pytest.mark.usefixtures("endless")
@pytest.mark.parametrize("settings", [ON + "\nlimits: {run_retention: 5s}"])
async def test_a_run_that_memory_keeps_without_its_output_is_archived_with_it(cluster):
    name = await ran(cluster, key="order-1", text="whole")
    await cluster.advance(10)
    await cluster.client.apply_job(job("red/other"))
    assert (await cluster.client.get_run(name, with_archived=False)).erased
    assert (await cluster.client.get_run(name, with_archived=True)).result == b'"whole"'
    assert (await cluster.client.get_by_key("red/a", "order-1", with_archived=True)).name == name


@pytest.mark.usefixtures("endless")
async def test_evicting_the_postponed_runs_at_once_does_not_overflow_the_buffer(
    cluster, monkeypatch
):
    await cluster.client.apply_job(job("red/a", keep_runs=100))
    monkeypatch.setattr(feed, "BUFFER_BYTES", 15_000)
    names = [await ran(cluster) for _ in range(30)]
    await written(cluster)
    for each in archives(cluster):
        await cluster._embedded.call(each._changing.acquire())
    await cluster.client.delete_job("red/a", keep_archived_runs=True)
    await cluster.client.apply_job(job("red/other"))
    for each in archives(cluster):
        assert each._feed.size_bytes > feed.BUFFER_BYTES
        assert not each._feed.has_overflowed
        cluster._embedded.loop.call_soon_threadsafe(each._changing.release)
    assert [sorted(each) for each in await written(cluster)] == [sorted(names)] * 3


@pytest.mark.usefixtures("endless")
async def test_exports_and_counts_of_losses_end_the_wait(cluster):
    await cluster.client.apply_job(job("red/a", keep_runs=100))
    names = [await ran(cluster) for _ in range(3)]
    assert (await exported(cluster, "red"))[0] == names
    await ran(cluster)
    losses = (await cluster.client.count_losses(["red/a"]))["red/a"]
    assert (losses.archived_run_count, losses.is_lower_bound) == (4, False)


@pytest.mark.usefixtures("endless")
async def test_an_export_outlasts_a_long_catch_up_and_says_how_far_the_archive_reaches(
    cluster, monkeypatch
):
    await cluster.client.apply_job(job("red/a", keep_runs=100))
    names, reaches = [await ran(cluster) for _ in range(3)], []
    sort, flush = postponed.in_name_order, archive.Archive.flush_all
    monkeypatch.setattr(archive.Archive, "flush_all", lambda self, _: flush(self, 0.05))
    monkeypatch.setattr(reading, "REQUIRED_WITHIN_S", 60)

    async def slow_sort(*arguments):
        while len(reaches) < 3:
            await asyncio.sleep(0.01)
        return await sort(*arguments)

    monkeypatch.setattr(archive, "in_name_order", slow_sort)
    export = cluster.client.export_runs("red", with_archived=True, on_reach=reaches.append)
    pages = [page async for page in export]
    assert [run.name for page in pages for run in page.runs] == names
    assert not any(page.gap for page in pages)
    assert "is complete up to 2026-11-01T12:00:01" in reaches[0].problem
    assert not reaches[-1].problem


@pytest.mark.usefixtures("endless")
@pytest.mark.slow
async def test_a_steady_overload_is_written_in_time_without_an_alarm_or_alert(cluster):
    (alert_s,) = re.findall(r"tocsin_archive_lag_seconds > (\d+)", ALERTS.read_text())
    await cluster.client.apply_job(job("red/a", keep_runs=1_000))
    names, lags_ms = [], []
    for _ in range(60):
        names.append(await ran(cluster))
        await cluster.advance(9)
        lags_ms += [each.status().lag_ms for each in archives(cluster)]
        assert not await complaints(cluster)
    assert 200_000 < max(lags_ms) < 1_000 * min(int(alert_s), doctor.LAG_WARNING.total_seconds())
    assert all(set(names[:35]) <= set(each) for each in await written(cluster))


@pytest.mark.usefixtures("endless")
async def test_the_wait_ends_at_its_limit_on_memory(cluster, monkeypatch):
    monkeypatch.setattr(postponed, "WAIT_BYTES_MAX", 30_000)
    monkeypatch.setattr(postponed, "ROUND_BYTES", 10_000)
    await cluster.client.apply_job(job("red/a", keep_runs=1_000))
    names, unwritten = [], []
    for count in range(1, 20):
        names.append(await ran(cluster, text="x" * 2_000))
        unwritten += [count - len(each) for each in await written(cluster)]
    assert 4 <= max(unwritten) <= 30_000 // 4_000  # for each run's input and output
    assert all(set(names[:10]) <= set(each) for each in await written(cluster))


@pytest.mark.usefixtures("endless")
@pytest.mark.slow
async def test_a_failure_to_write_the_postponed_runs_raises_the_alarm(cluster, monkeypatch):
    def fail(*_):
        raise Unavailable("a planned failure")

    name = await ran(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(writing, "_add_runs", fail)
        await cluster.advance(postponed.WAIT_MS_MAX / 1_000)
        assert sum("a planned failure" in each for each in await complaints(cluster)) == 3
    await cluster.advance(5)
    assert await written(cluster) == [[name]] * 3
    assert not await complaints(cluster)


@pytest.mark.usefixtures("endless")
async def test_a_file_that_is_lost_during_the_wait_claims_no_run_that_it_lacks(cluster):
    names, first = [await ran(cluster) for _ in range(3)], archives(cluster)[0]
    assert set((await written(cluster))[0]) == set(names[:2])

    async def lose_file():
        first._prompt._database.close()

    await cluster._embedded.call(lose_file())
    await cluster.client.apply_job(job("red/other"))
    await cluster.advance(10)
    assert (await written(cluster))[0] == names[2:]
    assert (await cluster._embedded.call(first.coverage("red"))).runs_since_ms


@pytest.mark.usefixtures("endless")
async def test_an_overflow_ends_the_wait_and_is_reported_at_once(cluster, monkeypatch):
    first, names = archives(cluster)[0], [await ran(cluster)]
    await written(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(archive.Archive, "_write_round", lambda *_: asyncio.sleep(1))
        await cluster._embedded.call(first._changing.acquire())
        await cluster.client.apply_job(job("red/other"))
        first._feed.has_overflowed = True
        names += [await ran(cluster) for _ in range(2)]
        cluster._embedded.loop.call_soon_threadsafe(first._changing.release)
        await cluster.advance(5)
        assert (await written(cluster))[0] == []
        assert (await cluster._embedded.call(first.coverage("red"))).gaps
    await cluster.advance(10)
    assert set((await written(cluster))[0]) == {names[0], names[2]}


@pytest.mark.usefixtures("endless")
async def test_a_replay_does_not_write_again_what_the_file_has(cluster, monkeypatch):
    names = [await ran(cluster)]
    await cluster.client.apply_job(job("red/other"))
    leader = cluster._embedded._leader().group.archive
    database, add, added = leader._prompt._database, writing._add_runs, []
    for each in archives(cluster):
        assert await cluster._embedded.call(each.flush_all(60))
    monkeypatch.setattr(database, "close", lambda: None)
    monkeypatch.setattr(embedded, "Database", lambda: database)
    monkeypatch.setattr(writing, "_add_runs", lambda *given: added.append(add(*given)))
    await cluster.start_node(await cluster.kill_leader())
    restarted = archives(cluster)[-1]
    await until(lambda: restarted.has_postponed_runs)
    assert await cluster._embedded.call(restarted.flush_all(60))
    assert (added, await written(cluster)) == ([], [names] * 3)
    monkeypatch.undo()
