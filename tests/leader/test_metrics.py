"""What is counted, and by whom."""

import asyncio
import re
import urllib.error
import urllib.request

import msgspec
import pytest

from tests.docs.pages import ROOT
from tests.support.leader import JOB, Node, until, virtual
from tocsin.v1 import run_pb2, worker_pb2
from tocsin_node.core.model import Overlap, RunState
from tocsin_node.core.snapshot import capture
from tocsin_node.monitoring import expiry
from tocsin_node.monitoring.metrics import QUEUES_MAX, Load, Metrics
from tocsin_node.replica import Changes
from tocsin_node.runtime.ports import free_ports
from tocsin_node.service._pages import Slices
from tocsin_node.service.problems.series import JobSeries
from tocsin_node.service.problems.service import Problems
from tocsin_node.service.usage.metrics import UsageMetrics
from tocsin_node.service.usage.service import UsageService
from tocsin_node.service.workers.service import WorkerService


def metrics(node: Node, address: str = "127.0.0.1:1") -> Metrics:
    return Metrics(node.replica, address=address, load=lambda: Load(0, 0, 0, None))


def value(measured: Metrics, name: str, **labels: str) -> float:
    return measured.registry.get_sample_value(name, labels) or 0.0


@virtual
async def test_each_end_of_a_run_is_counted_once_by_queue_and_outcome() -> None:
    async with Node() as node:
        measured = metrics(node)
        measured._replica.subscribe(measured._on_changes)
        await node.create(queue="nightly")
        await node.trigger()
        worker = node.worker(queues=["nightly"])
        await worker.greet()
        (item,) = await worker.take()
        ended = {"queue": "nightly", "outcome": "succeeded"}
        assert value(measured, "tocsin_runs_total", **ended) == 0
        await worker.succeed(item.lease)
        assert value(measured, "tocsin_runs_total", **ended) == 1
        stale = worker_pb2.Lease(run=item.lease.run, attempt=1, fencing_token=1)
        late = run_pb2.AttemptError(kind="late", message="")
        await worker.report(worker_pb2.Completions.Item(lease=stale, error=late))
        assert value(measured, "tocsin_runs_total", **ended) == 1
        assert value(measured, "tocsin_fenced_total") == 1
        assert value(measured, "tocsin_queue_wait_seconds_count", queue="nightly") == 1
        assert value(measured, "tocsin_run_duration_seconds_count", queue="nightly") == 1


@virtual
async def test_a_run_is_counted_even_if_the_entry_that_ends_it_evicts_it() -> None:
    async with Node() as node:
        measured = metrics(node)
        measured._replica.subscribe(measured._on_changes)
        await node.create(overlap=Overlap.ALLOW)
        count = node.state.limits.runs_per_job + 10
        for _ in range(count):
            await node.trigger()
        worker = node.worker(slots=count)
        await worker.greet()
        items = []
        while len(items) < count:
            items += await worker.take()
        await worker.report(
            *(worker_pb2.Completions.Item(lease=each.lease, result=b"") for each in items)
        )
        assert len(node.state.runs) < count
        assert value(measured, "tocsin_runs_total", queue="default", outcome="succeeded") == count
        assert value(measured, "tocsin_run_duration_seconds_count", queue="default") == count


@virtual
async def test_an_expired_lease_and_a_late_fire_are_measured() -> None:
    async with Node() as node:
        measured = metrics(node)
        measured._replica.subscribe(measured._on_changes)
        await node.create(every_s=2, lease_duration_ms=1_000)
        await until(
            lambda: value(measured, "tocsin_fire_delay_seconds_count", queue="default") == 1
        )
        assert value(measured, "tocsin_fire_delay_seconds_sum", queue="default") < 1
        worker = node.worker()
        await worker.greet()
        (item,) = await worker.take()
        await worker.heartbeat(item.lease)
        worker.fall_silent()
        await until(lambda: not node.runs_in(RunState.LEASED))
        assert value(measured, "tocsin_lease_expired_total") == 1


@virtual
async def test_runs_that_one_entry_leaves_alike_are_each_counted_in_their_queues() -> None:
    async with Node() as node:
        measured = metrics(node)
        measured._replica.subscribe(measured._on_changes)
        for number in range(6):
            queue = "odd" if number % 2 else "even"
            await node.create(f"default/job-{number}", every_s=2, queue=queue)
        name = "tocsin_fire_delay_seconds"
        await until(lambda: len(node.state.waiting) == 6)
        for queue in ("odd", "even"):
            assert value(measured, f"{name}_count", queue=queue) == 3
            assert value(measured, f"{name}_bucket", queue=queue, le="+Inf") == 3
            sum_s = value(measured, f"{name}_sum", queue=queue)
            assert value(measured, f"{name}_bucket", queue=queue, le="1.0") == 3
            assert 0 <= sum_s < 3


@virtual
async def test_a_follower_counts_nothing_so_that_sums_over_nodes_are_right() -> None:
    async with Node() as node:
        measured = metrics(node)
        measured._replica.subscribe(measured._on_changes)
        await node.create()
        run = await node.trigger()
        node.engine.is_serving = False
        node.replica.apply(node.state.index + 1, node.replica.clock.now_ms(), [])
        measured._on_changes(Changes(node.state, node.state.index, (run,), ()))
        assert value(measured, "tocsin_runs_total", queue="default", outcome="succeeded") == 0
        assert JOB in node.state.jobs


@virtual
async def test_queues_beyond_a_hundred_are_counted_together() -> None:
    measured = metrics(Node())
    labels = {measured._label(f"q{number}") for number in range(QUEUES_MAX + 50)}
    assert len(labels) == QUEUES_MAX + 1
    assert "other" in labels
    assert measured._label("q0") == "q0"
    assert len(measured._queues) == QUEUES_MAX, "names beyond the hundred are kept"


async def test_gauges_are_refreshed_after_a_member_is_removed():
    node = Node()
    engine, measured = node.engine, metrics(node)
    engine.commit_index = engine.applied_index = 7
    engine.members.committed = msgspec.structs.replace(engine.members.committed, removed=("n9",))
    measured.refresh()  # prometheus-client before 0.22 raises for the missing label
    assert value(measured, "tocsin_raft_commit_index") == 7


async def test_a_failed_refresh_is_logged_once_and_tried_again(monkeypatch, caplog):
    measured, calls = metrics(Node()), []

    def refresh():
        calls.append(1)
        raise KeyError("n9") if len(calls) < 4 else asyncio.CancelledError

    monkeypatch.setattr(measured, "refresh", refresh)
    monkeypatch.setattr("tocsin_node.monitoring.metrics.REFRESH_S", 0)
    with pytest.raises(asyncio.CancelledError):
        await measured._refresh_often()
    assert caplog.text.count("KeyError: 'n9'") == 1
    caplog.clear()  # the error was expected


@pytest.mark.parametrize("leads", [True, False])
async def test_gauges_are_served_under_metrics(
    leads: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node()
    now_ms = node.replica.clock.now_ms()
    monkeypatch.setattr(node.replica.clock, "now_ms", lambda: now_ms)
    node.engine.is_serving = leads
    for name in ("commit_index", "applied_index"):
        setattr(node.engine, name, 7)
    node.engine.subscribe = lambda callback: None  # type: ignore[attr-defined]
    (port,) = free_ports(1)
    load = Load(workers=2, slots=8, busy=3, oldest_due_time_ms=now_ms - 1500)
    measured = Metrics(node.replica, address=f"127.0.0.1:{port}", load=lambda: load)
    measured.start()
    try:
        measured.refresh()

        def fetch() -> str:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as page:
                text: str = page.read().decode()
                return text

        def answer_elsewhere() -> int:
            try:
                with urllib.request.urlopen(f"http://127.0.0.1:{port}/other", timeout=30) as page:
                    return int(page.status)
            except urllib.error.HTTPError as error:
                with error:
                    return error.code

        text = await asyncio.to_thread(fetch)
        assert await asyncio.to_thread(answer_elsewhere) == 404
    finally:
        await measured.stop()
    assert f"tocsin_raft_is_leader {float(leads)}" in text
    assert f"tocsin_workers {2.0 if leads else 0.0}" in text
    assert f'tocsin_slots{{state="free"}} {5.0 if leads else 0.0}' in text
    assert "tocsin_raft_commit_index 7.0" in text
    assert "tocsin_clock_known 1.0" in text
    assert f"tocsin_oldest_due_age_seconds {1.5 if leads else 0.0}" in text


@virtual
async def test_the_pages_name_exactly_what_is_measured() -> None:
    async with Node() as node:
        slices = Slices(node.replica.clock)
        service = UsageService(node.replica, slices, node.dispatcher.sessions.awaits_slot)
        usage = UsageMetrics(service, slices)
        families = [*metrics(node).registry.collect(), *await usage.of_queues()]
        families += await usage.of_namespaces()
        workers = WorkerService(node.replica, node.dispatcher, node.leases)
        families += await workers.admission.metrics()
        families += await expiry.series(node.replica)
        problems = Problems(node.replica, slices, node.dispatcher.serving, lambda: None)
        families += await problems.series()
        families += await JobSeries(node.replica, slices, node.dispatcher, lambda: None).compute()
        measured = {each.name + "_total" * (each.type == "counter") for each in families}
    for page in ("operations/monitoring", "operations/paging", "guide/notifications"):
        text = (ROOT / "docs" / f"{page}.md").read_text()
        named = set(re.findall(r"`(tocsin_[a-z_]+)", text))
        assert named
        assert named <= measured, named - measured
        if page == "operations/monitoring":
            assert named == measured, measured - named


@pytest.mark.parametrize("source", ["startup", "log", "snapshot"])
async def test_series_start_at_zero_once_a_queue_is_known(source):
    async with Node() as node:
        observed = Node() if source == "snapshot" else node
        observed.engine.subscribe = lambda callback: None
        measured = metrics(observed)
        if source != "startup":
            measured.watch()
        await node.create(queue="nightly")
        if source == "startup":
            measured.watch()
        if source == "snapshot":
            observed.engine.is_serving = False
            observed.replica.restore(capture(node.state).chunks())()
        sample = measured.registry.get_sample_value
        for outcome in ("succeeded", "failed", "cancelled"):
            assert sample("tocsin_runs_total", {"queue": "nightly", "outcome": outcome}) == 0
        for name in ("fire_delay", "queue_wait", "run_duration"):
            assert sample(f"tocsin_{name}_seconds_count", {"queue": "nightly"}) == 0
