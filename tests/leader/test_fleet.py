"""What worker sessions share: confirmation rounds, timers and writes."""

import asyncio

import pytest

from tests.support.leader import JOB, ROUND_S, Node, WorkerStream, freeze, virtual
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core.model import After, Overlap, RunState
from tocsin_node.core.rules.resources import splitting
from tocsin_node.leader import ticker
from tocsin_node.leader.dispatch import dispatcher, picking
from tocsin_node.runtime.gathering import REFILL_MS
from tocsin_node.service.workers import stream
from tocsin_node.service.workers.admission import OPENING_MAX

APPLIED, FENCED = worker_pb2.COMPLETION_OUTCOME_APPLIED, worker_pb2.COMPLETION_OUTCOME_FENCED


async def greeted(node, count):
    workers = [node.worker(worker_id=f"w{number}") for number in range(count)]
    for start in range(0, count, OPENING_MAX):
        await asyncio.gather(*(worker.greet() for worker in workers[start : start + OPENING_MAX]))
    return workers


@virtual
async def test_the_heartbeats_of_a_large_fleet_share_few_rounds():
    async with Node() as node:
        workers = await greeted(node, 400)
        before = node.engine.rounds
        for worker in workers:
            worker.beat()
            await asyncio.sleep(0.002)
        for worker in workers:
            assert (await worker.next("heartbeat_ack", within_s=0.1)).seq == 1
        assert node.engine.rounds - before <= 21


@virtual
async def test_keepalives_continue_as_sessions_come_and_go_and_no_task_remains():
    async with Node() as node:
        tasks = asyncio.all_tasks()
        for _ in range(2):
            gone, stuck, idle = await greeted(node, 3)
            await gone.close()
            stuck.context.reads.clear()
            for _ in range(5):
                before = idle.context.count
                await asyncio.sleep(1)
                assert idle.context.count > before
            idle.beat()
            await stuck.close()
            await idle.close()
            await asyncio.sleep(2 * ROUND_S)  # a round in progress outlives its sessions
            assert asyncio.all_tasks() == tasks


@pytest.mark.parametrize(("busy_s", "writes"), [(0.3, 1), (0.85, 2)])
def test_an_acknowledgement_waits_a_limited_time_for_a_busy_dispatcher(monkeypatch, busy_s, writes):
    monkeypatch.setattr(WorkerStream, "reads_groups", True)

    @virtual
    async def scenario():
        async with Node() as node:
            await node.create(overlap=Overlap.ALLOW)
            await node.trigger()
            second = await node.trigger()
            worker = node.worker(slots=1)
            await worker.greet()
            (first,) = await worker.take()
            before, dispatch = worker.context.count, node.dispatcher._pass

            async def busy():
                await asyncio.sleep(busy_s)
                await dispatch()

            monkeypatch.setattr(node.dispatcher, "_pass", busy)
            worker.credit(1)
            assert await worker.succeed(first.lease) == APPLIED
            assert await worker.take_runs(1) == [second]
            assert worker.context.count - before == writes

    scenario()


async def holding(node, count):
    await node.create(overlap=Overlap.ALLOW)
    workers = await greeted(node, count)
    for _ in workers:
        await node.trigger()
    return workers, [(await worker.take())[0].lease for worker in workers]


@pytest.mark.parametrize(
    ("fault", "size", "entries"), [("", 10, 1), ("", 16_380, 2), ("refused", 10, 4)]
)
def test_simultaneous_reports_are_merged_and_each_gets_its_own_answer(fault, size, entries):
    @virtual
    async def scenario():
        async with Node() as node:
            workers, leases = await holding(node, 4)
            leases[1].fencing_token += 100
            results, before = [b"", b"stale", b"c" * size, b"d" * size], len(node.engine.log)
            node.engine.faults.append(fault)
            outcomes = await asyncio.gather(*map(WorkerStream.succeed, workers, leases, results))
            assert outcomes == [APPLIED, FENCED, APPLIED, APPLIED]
            assert [node.run(lease.run).result for lease in leases] == [b"", b"", *results[2:]]
            assert len(node.engine.log) - before == entries

    scenario()


@virtual
async def test_a_session_that_ends_does_not_take_merged_reports_with_it():
    async with Node() as node:
        workers, leases = await holding(node, 2)
        report = worker_pb2.Completions.Item(lease=leases[0], result=b"")
        workers[0].send(completions=worker_pb2.Completions(seq=1, items=[report]))
        workers[0].finish()
        assert await workers[1].succeed(leases[1]) == APPLIED
        assert workers[0].call.done()
        assert len(node.runs_in(RunState.SUCCEEDED)) == 2


@virtual
async def test_a_report_does_not_wait_for_the_dependants_of_another_workers_run(monkeypatch):
    monkeypatch.setattr(splitting, "PART_RUNS", 5)
    async with Node() as node:
        workers, leases = await holding(node, 3)
        for number in range(10):
            await node.create(f"default/d{number}", handler="none", after=(After(JOB),))
        await node.create("other/job", handler="other")
        await node.trigger("other/job")
        workers.append(node.worker(worker_id="other", handlers=["other"]))
        await workers[3].greet()
        leases.append((await workers[3].take())[0].lease)
        await asyncio.gather(*map(WorkerStream.succeed, workers, leases))
        assert node.run(leases[3].run).end_index < node.run(leases[1].run).end_index


@virtual
async def test_heartbeat_answers_do_not_queue_behind_incoming_frames(monkeypatch):
    async with Node() as node:
        workers = await greeted(node, 20)
        # Each turn in the shared slice comes after the frames of all other sessions.
        monkeypatch.setattr(node.service.time_slice, "admit", lambda **_: asyncio.sleep(0.1))
        for worker in workers:
            worker.beat()
        acks = await asyncio.gather(*(w.next("heartbeat_ack", within_s=0.3) for w in workers))
        assert [ack.seq for ack in acks] == [1] * 20


@pytest.mark.parametrize(("jobs", "first_frame"), [(8, 1), (100, 4)])
def test_due_jobs_count_as_backlog_before_they_fire(monkeypatch, jobs, first_frame):
    monkeypatch.setattr(picking, "BACKLOG_MIN", 50)
    monkeypatch.setattr(dispatcher, "AHEAD_MAX", 0)
    monkeypatch.setattr(ticker, "BATCH_MAX", 4)
    monkeypatch.setattr(ticker, "BATCHES_IN_FLIGHT_MAX", 1)

    @virtual
    async def scenario():
        async with Node() as node:
            workers = await greeted(node, 10)
            await asyncio.gather(*(node.create(f"a/j{n}", every_s=10) for n in range(jobs)))
            assert len(await workers[0].take()) == first_frame

    scenario()


@virtual
async def test_assignments_to_many_workers_are_sent_in_slices(monkeypatch):
    async with Node() as node:
        await node.create(overlap=Overlap.ALLOW)
        for _ in range(150):
            await node.trigger()
        workers = [node.worker(worker_id=f"w{number}", slots=1) for number in range(100)]
        put, this_turn, counts = stream.put_assignments, [], []

        def slow_put(*arguments, **options):
            freeze(0.002)
            this_turn.append(None)
            counts.append(len(this_turn))
            asyncio.get_running_loop().call_soon(this_turn.clear)
            return put(*arguments, **options)

        monkeypatch.setattr(stream, "put_assignments", slow_put)
        await asyncio.gather(*(worker.greet() for worker in workers))
        await asyncio.sleep(1)
        assert len(counts) == len(node.state.leases) == 100
        assert max(counts) <= 11


@pytest.mark.parametrize("is_merged", [True, False])
@pytest.mark.parametrize("waiting", ["a/other", JOB])
@virtual
async def test_a_report_is_proposed_with_the_grant_that_refills_its_slot(
    waiting, is_merged, monkeypatch
):
    """A waiting run of the same job cannot be granted before the report, which must not hang."""
    if not is_merged:
        monkeypatch.setattr("tocsin_node.service.workers._merging.SMALL_RUNS", 0)
    async with Node() as node:
        await node.create(overlap=Overlap.QUEUE_ALL)
        await node.create("a/other")
        worker = node.worker(slots=1)
        await worker.greet()
        await node.trigger()
        (item,) = await worker.take()
        await node.trigger(waiting)
        await asyncio.sleep(0.1)
        sent_ms, before = node.replica.clock.now_ms(), len(node.engine.log)
        successes = {"runs": [item.lease.run], "fencing_tokens": [item.lease.fencing_token]}
        credit = {"slots": 1, "seen_assign_seq": worker.seen}
        worker.send(completions={"seq": 1, "successes": successes, "credit": credit})
        await asyncio.sleep(0.1)
    stamps, entries, _ = zip(*node.engine.log[before:], strict=True)
    kinds = [type(command) for commands in entries for command in commands]
    if waiting == JOB:
        assert kinds == [c.Complete, c.Grant]
        assert stamps[-1] <= sent_ms + REFILL_MS
    else:
        assert kinds == [c.Grant, c.Complete]
        assert stamps == (sent_ms, sent_ms)
